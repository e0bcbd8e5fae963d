"""`ChronosBackend`: enqueueing tasks and reading their results."""

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.utils import timezone

from chronosdb.client import NotFound, Story
from chronosdb.contrib import outbox
from chronosdb.contrib.django import databases, records, recurring
from chronosdb.contrib.django.config import SCHEDULES, Config
from chronosdb.contrib.django.frameworks import (
    FRAMEWORKS,
    ResultDoesNotExist,
    framework_of,
    project_framework,
    task_factory,
)
from chronosdb.contrib.django.topics import GROUP, is_result_id, new_result_id, shared_topics
from chronosdb.contrib.outbox.sql import DIALECTS, adapt
from chronosdb.contrib.outbox.table import Table

_BaseTaskBackend: Final[Any] = FRAMEWORKS[0].backend_class
_log: Final = logging.getLogger("chronosdb.django")
#: By process id: the task that has caused the warning about transactions.
_warned_of: Final[dict[int, str]] = {}


class TaskAbandoned(Exception):
    """The error in the result of a task that was cancelled, dead-lettered or refused."""


class ChronosBackend(_BaseTaskBackend):  # type: ignore[misc]
    """A back end whose tasks and results are events. It connects on first use."""

    task_class: Any
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        if type(self).task_class is _BaseTaskBackend.task_class:  # A subclass may have its own.
            self.task_class = task_factory()
        self.config = Config.of(alias, self.options)
        self.schedules: Mapping[str, Any] = self.options.get(SCHEDULES, {})
        self.topics = shared_topics(self.config)

    def validate_task(self, task: Any) -> None:
        """Check a task by the rules, and with the exceptions, of its own framework."""
        framework_of(task).backend_class.validate_task(self, task)

    def check(self, **_options: Any) -> Iterator[checks.CheckMessage]:
        """Check the settings, without connecting to anything."""
        if not apps.is_installed("chronosdb.contrib.django"):
            yield checks.Warning(
                "manage.py has no chronos_worker command, and migrate creates no outbox table.",
                hint="Add 'chronosdb.contrib.django' to INSTALLED_APPS.",
                id="chronosdb.W001",
            )
        if self.config.outbox and connections[self.config.database].vendor not in DIALECTS:
            yield checks.Error(
                f"The outbox of TASKS[{self.alias!r}] needs PostgreSQL or SQLite.",
                hint="Use the option 'on_commit' instead.",
                id="chronosdb.E001",
            )
        for other in self.sharing_outbox():
            if (other.config.server, other.config.token) != (self.config.server, self.config.token):
                yield checks.Warning(
                    f"TASKS[{self.alias!r}] and TASKS[{other.alias!r}] share one outbox table, so"
                    " either worker sends the tasks of both to its own server, as its own user.",
                    hint="Give them the same 'server' and 'token', or each its own 'database'.",
                    id="chronosdb.W002",
                )
        for queue in sorted(self.config.layouts.queues - self.queues) if self.queues else ():
            yield checks.Warning(
                f"'fair' or 'partitions' of TASKS[{self.alias!r}] names the unknown queue {queue!r}.",
                hint="Use a name from QUEUES. A queue keeps the layout with which it was created.",
                id="chronosdb.W004",
            )
        try:
            self.config.key_function()
            recurring.declared(self)
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), id="chronosdb.E002")
        else:
            for text in recurring.mismatched_arguments(self):
                yield checks.Warning(text, hint="Correct 'args' or 'kwargs'.", id="chronosdb.W003")

    def sharing_outbox(self) -> list[ChronosBackend]:
        """Return the back ends that use this one's outbox table, itself included."""
        return [
            other
            for other in (project_framework().backends.all() if self.config.outbox else ())
            if isinstance(other, ChronosBackend)
            and other.config.outbox_database == self.config.database
        ]

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Store a task, or with the option `on_commit` or `outbox`, do so if SQL commits.

        Raises:
            TypeError, ValueError: the arguments are not JSON, or are too large.
            ChronosError: no node has confirmed the task.
        """
        self.validate_task(task)
        framework = framework_of(task)
        topic = self.topics.of(task.queue_name, task.priority)
        result = records.ready(task, new_result_id(topic), args, kwargs, self.alias)
        records.update(result, enqueued_at=timezone.now())
        due = task.run_after
        if due is not None and timezone.is_naive(due):  # USE_TZ is off.
            due = timezone.make_aware(due, timezone.get_default_timezone())
        event: dict[str, Any] = {
            "payload": records.encode(result),
            "message_id": result.id,
            "at": due,
            "meta": {"task": task.module_path},
        }
        if key_of := self.config.key_function():
            key = key_of(task, args, kwargs)
            event["key"] = None if key is None else str(key) or None
        announce = partial(framework.signals.task_enqueued.send, type(self), task_result=result)
        if self.config.outbox:
            event["meta"] |= self.topics.creation_header(task.queue_name)
            outbox.publish(connections[self.config.database], topic, **event)
            self._after_commit(announce)
        elif self.config.on_commit:
            self._after_commit(partial(self.topics.publish, topic, **event))
            self._after_commit(announce)
        else:
            self._warn_if_early(result)
            self.topics.publish(topic, **event)
            announce()
        return result

    def _warn_if_early(self, result: Any) -> None:
        """Log once that tasks do not wait for a commit, unless the project has chosen that."""
        if {"outbox", "on_commit"} & self.options.keys() or not databases.is_in_transaction():
            return
        if _warned_of.setdefault(os.getpid(), result.id) == result.id:
            _log.warning(
                "%s was enqueued inside a transaction, so it can run before the commit, or despite"
                " a rollback. In TASKS[%r]['OPTIONS'], set 'outbox': True and run migrate, or set"
                " 'on_commit': True. To keep this behavior, set 'on_commit': False",
                result.task.module_path,
                self.alias,
            )

    def _after_commit(self, function: partial[Any]) -> None:
        transaction.on_commit(function, using=self.config.database)

    def get_result(self, result_id: str) -> Any:
        """Return a task's current state, or raise TaskResultDoesNotExist."""
        if is_result_id(result_id):
            result = self._from_node(result_id)
            if result is None and self.config.outbox:
                # The relay may move the row between two of these reads.
                result = self._from_outbox(result_id) or self._from_node(result_id)
            if result is not None:
                return result
        raise ResultDoesNotExist(result_id)

    def erase(self, key: object) -> None:
        """Erase the tasks, dead letters and results of a key that the option `key` has returned."""
        self.topics.erase(str(key))

    def _from_node(self, result_id: str) -> Any:
        """Return a task's result from the cluster, or None if the cluster does not know the task.

        A saved result that is finished stands. Otherwise the task's event tells whether it can
        still run, or has been abandoned.
        """
        saved = self.topics.saved_result(result_id)
        result = records.decode(saved, result_id, self.alias) if saved else None
        if result is not None and result.is_finished:
            return result
        story = self._story(result_id)
        if story is None:
            return result
        outcome = story.of(GROUP)
        event = story.event.payload
        if outcome is not None and outcome.state == "acked":
            return self._saved(result_id, event)  # It has just finished, or its result has expired.
        result = result or records.decode(saved or event, result_id, self.alias, event)
        if result is not None and (reason := why_abandoned(story)):
            if (latest := self._saved(result_id)) is not None and latest.is_finished:
                return latest  # It has just failed.
            records.fail(result, TaskAbandoned(reason))
        return result

    def _saved(self, result_id: str, event: bytes = b"") -> Any:
        payload = self.topics.saved_result(result_id)
        return None if payload is None else records.decode(payload, result_id, self.alias, event)

    def _story(self, result_id: str) -> Story | None:
        for topic in self.topics.holding(result_id, self.queues):
            with suppress(NotFound):
                if story := self.topics.db.story(topic, result_id):
                    return story
        return None

    def _from_outbox(self, result_id: str) -> Any:
        """Return the result of a task that is still in the outbox table, or None if it is not."""
        found = Table(adapt(connections[self.config.database])).find(result_id)
        if found is None:
            return None
        payload, error = found
        result = records.decode(payload, result_id, self.alias)
        if error is not None:
            records.fail(result, TaskAbandoned(f"the task is parked in the outbox: {error}"))
        return result


def why_abandoned(story: Story) -> str | None:
    """Return the reason why no worker will run a task, or None if one still may."""
    outcome = story.of(GROUP)
    if story.event.state == "cancelled" or story.withdrawn:
        return "the task was cancelled"
    if outcome is None or outcome.state in {"waiting", "running", "retrying"}:
        return None
    if outcome.state == "dead":
        return ": ".join(["the task is a dead letter", *(f.reason for f in outcome.failures[-1:])])
    return f"the task was {outcome.state}"
