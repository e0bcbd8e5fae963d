"""`ChronosBackend`: enqueueing tasks and reading their results."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils import timezone

from chronosdb.client import NotFound, Story
from chronosdb.contrib import outbox
from chronosdb.contrib.django import committing, records, recurring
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
_NO_TABLE: Final = (
    "the database %r has no outbox table, so a task is lost if its process or the node fails right"
    " after the commit: run `manage.py migrate`, or set the option 'outbox' to False"
)
_TOO_EARLY: Final = (
    "%s is sent at once, because Django reports no commit while autocommit is off: begin the"
    " transaction with atomic(), or use the outbox"
)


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
                hint="Delete the option 'outbox'.",
                id="chronosdb.E001",
            )
        for other in self.sharing_outbox():
            if not self._connects_like(other):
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

    @property
    def outbox_database(self) -> str | None:
        """The alias of the SQL database whose outbox this back end uses, if it uses one.

        By default it does if the database suits a relay, and any worker's relay would do.
        """
        uses = self.config.outbox
        if uses is None:
            uses = committing.suits_relay(connections[self.config.database]) and all(
                self._connects_like(one)
                for one in self._on_database()
                if one.config.outbox is not False
            )
        return self.config.database if uses else None

    def sharing_outbox(self) -> list[ChronosBackend]:
        """Return the back ends that use this one's outbox table, itself included."""
        others = self._on_database() if self.outbox_database else ()
        return [one for one in others if one.outbox_database]

    def _on_database(self) -> list[ChronosBackend]:
        return [
            one
            for one in project_framework().backends.all()
            if isinstance(one, ChronosBackend) and one.config.database == self.config.database
        ]

    def _connects_like(self, other: ChronosBackend) -> bool:
        return (other.config.server, other.config.token) == (self.config.server, self.config.token)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Store a task, or inside a SQL transaction, do so if that commits.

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
        self._send(task.queue_name, topic, event, announce)
        return result

    def _send(
        self, queue: str, topic: str, event: dict[str, Any], announce: Callable[[], object]
    ) -> None:
        """Store a task's event and announce it, or have this thread's transaction do so."""
        connection = committing.open_transaction(self.config.database)
        send: Callable[[], object] = partial(self.topics.publish, topic, **event)
        is_stored = False
        if self.config.outbox or self._has_outbox(connection):
            event["meta"] |= self.topics.creation_header(queue)
            own = connections[self.config.database]
            send = partial(outbox.publish, own, topic, **event)
            if is_stored := connection is own:
                send()
        finish = committing.AfterCommit(*([announce] if is_stored else [send, announce]))
        if connection is not None and committing.reports_commit(connection):
            connection.on_commit(finish)
            return
        if connection is not None and not is_stored:
            _warn_once(_TOO_EARLY, event["meta"]["task"])
        finish()

    def _has_outbox(self, connection: Any) -> bool:
        """Tell whether there is a transaction, and it can write a task to the outbox."""
        if connection is None or connection.alias != self.outbox_database:
            return False
        if not (exists := committing.has_outbox_table(connection)):
            _warn_once(_NO_TABLE, connection.alias)
        return exists

    def get_result(self, result_id: str) -> Any:
        """Return a task's current state, or raise TaskResultDoesNotExist."""
        if is_result_id(result_id):
            result = self._from_node(result_id)
            if result is None and self.outbox_database is not None:
                # The relay may move the row between two of these reads.
                result = self._from_outbox(result_id) or self._from_node(result_id)
            if result is not None:
                return result
        raise ResultDoesNotExist(result_id)

    def erase(self, key: object) -> None:
        """Erase the tasks, dead letters and results of a key that the option `key` has returned."""
        self.topics.erase(str(key))  # Earlier settings may have had the option.
        if self.config.key is None:
            raise ImproperlyConfigured(
                f"tasks without a key cannot be erased: give TASKS[{self.alias!r}] the option 'key'"
            )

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
        table = Table(adapt(connections[self.config.database]))
        found = table.find(result_id) if self.config.outbox or table.exists() else None
        if found is None:
            return None
        payload, error = found
        result = records.decode(payload, result_id, self.alias)
        if error is not None:
            records.fail(result, TaskAbandoned(f"the task is parked in the outbox: {error}"))
        return result


@cache
def _warn_once(text: str, subject: str) -> None:
    _log.warning(text, subject)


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
