"""The handler that runs a task in a worker's thread and stores its result."""

from __future__ import annotations

import datetime as dt
import logging
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, Final

from django.db import close_old_connections, reset_queries
from django.utils import timezone

from chronosdb.client import ChronosError, LeaseLost, Reject, RetryLater, Seams
from chronosdb.client.sync import SyncDelivery
from chronosdb.contrib.django import records, spans
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.frameworks import framework_of
from chronosdb.contrib.django.recurring import DECLARED_BY
from chronosdb.contrib.django.topics import occurrence_id

_log: Final = logging.getLogger("chronosdb.worker")

#: How many of the client's timeouts a finished task waits for a node to take its result.
_SAVE_ATTEMPTS: Final = 60


class Runner:
    """Runs the tasks of one back end. An exception uses one of a task's `max_attempts`."""

    def __init__(self, backend: ChronosBackend, worker_id: str) -> None:
        self._backend = backend
        self._topics = backend.topics
        self._worker_id = worker_id
        self._running: dict[str, Future[None]] = {}

    @property
    def busy(self) -> bool:
        """Whether a task is running."""
        return bool(self._running)

    def run_task(self, event: SyncDelivery) -> None:
        """Run the task of an event, unless it has finished before."""
        result_id = self._result_id(event)
        with self._alone(result_id), _fresh_connections():
            try:
                result = self._start(event, result_id)
            except ChronosError as error:
                if error.retryable:  # An outage is no fault of the task.
                    raise RetryLater(1, str(error), counts=False) from error
                raise
            if result is not None:
                self._run(result, event)

    def _result_id(self, event: SyncDelivery) -> str:
        if DECLARED_BY not in event.meta:
            return event.message_id
        return occurrence_id(event.message_id)

    @contextmanager
    def _alone(self, result_id: str) -> Iterator[None]:
        """Wait for an earlier delivery of the task, which a reconnect has left running here."""
        mine: Future[None] = Future()
        while (earlier := self._running.setdefault(result_id, mine)) is not mine:
            earlier.result()
        try:
            yield
        finally:
            del self._running[result_id]
            mine.set_result(None)

    def _start(self, event: SyncDelivery, result_id: str) -> Any:
        """Save and return the result as running, or return None if the task has finished."""
        saved = self._topics.saved_result(result_id)
        try:
            result = records.decode(saved or event.payload, result_id, self._backend.alias)
        except Exception as error:
            raise Reject(f"cannot load the task: {type(error).__name__}: {error}") from error
        if result.is_finished:
            return None
        now = timezone.now()
        if result.enqueued_at is None:  # It is an occurrence of a schedule.
            due = dt.datetime.fromtimestamp(event.schedule_ts / 1000, now.tzinfo)
            records.update(result, enqueued_at=due)
        result.worker_ids.append(self._worker_id)
        records.update(
            result, status="RUNNING", started_at=result.started_at or now, last_attempted_at=now
        )
        self._topics.save_result(result.id, records.encode(result))
        return result

    def _run(self, result: Any, event: SyncDelivery) -> None:
        task, framework, sender = result.task, framework_of(result.task), type(self._backend)
        context = [framework.base.TaskContext(task_result=result)] if task.takes_context else []
        spans.describe(task.module_path)
        try:
            framework.signals.task_started.send(sender, task_result=result)
            # Copies, because the task may change its arguments, and the result keeps them.
            args, kwargs = framework.normalize_json([result.args, result.kwargs])
            value = framework.normalize_json(task.call(*context, *args, **kwargs))
            records.update(
                result, status="SUCCESSFUL", finished_at=timezone.now(), _return_value=value
            )
            payload = records.encode(result)
        except BaseException as error:  # noqa: BLE001 - even SystemExit fails only this task
            records.fail(result, error)
            spans.describe(task.module_path, error)
            if len(result.errors) < self._backend.config.max_attempts:
                self._retry(result, event, error)
                return
            self._finish(result.id, records.encode(result), event)
            # Inside this block, because receivers read `sys.exc_info()`.
            framework.signals.task_finished.send_robust(sender, task_result=result)
        else:
            self._finish(result.id, payload, event)
            framework.signals.task_finished.send_robust(sender, task_result=result)

    def _retry(self, result: Any, event: SyncDelivery, error: BaseException) -> None:
        """Save a failed attempt, and have the task delivered again after its backoff."""
        failures, config = len(result.errors), self._backend.config
        delay_s = config.retry_delay_s(failures, Seams().unit())
        _log.warning(
            "task %r (%s) failed in attempt %d of %d, and runs again in %.3g s",
            *(result.id, result.task.module_path, failures, config.max_attempts, delay_s),
            exc_info=error,
        )
        records.update(result, status="READY", finished_at=None)
        self._save_patiently(result.id, records.encode(result))
        # The result counts the attempts. The topic's `max_attempts` is left for crashes.
        with suppress(LeaseLost):  # It is delivered again at once.
            event.nack(delay_s, counts=False, error=error)

    def _finish(self, result_id: str, payload: bytes, event: SyncDelivery) -> None:
        """Save the final result together with the ack.

        If that fails, as it does after a reconnect, save the result alone. The next delivery then
        finds it and runs nothing.
        """
        try:
            with event.transaction() as tx:
                tx.publish(self._topics.results, payload, message_id=result_id, replace=True)
        except ChronosError as error:
            _log.warning("task %r has finished, but was not acked: %r", result_id, error)
            self._save_patiently(result_id, payload)

    def _save_patiently(self, result_id: str, payload: bytes) -> None:
        for attempts_left in reversed(range(_SAVE_ATTEMPTS)):
            try:
                self._topics.save_result(result_id, payload)
            except ChronosError as error:
                if not (error.retryable and attempts_left):
                    raise
            else:
                return


@contextmanager
def _fresh_connections() -> Iterator[None]:
    """Treat this thread's SQL connections as Django does around a request."""
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()
