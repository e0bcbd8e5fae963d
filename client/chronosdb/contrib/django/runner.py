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

from chronosdb.client import AuthError, ChronosError, LeaseLost, Reject, RetryLater, Seams
from chronosdb.client.sync import SyncDelivery
from chronosdb.contrib.django import records, spans
from chronosdb.contrib.django.backend import ChronosBackend, TaskAbandoned, why_abandoned
from chronosdb.contrib.django.frameworks import framework_of
from chronosdb.contrib.django.recurring import DECLARED_BY
from chronosdb.contrib.django.topics import GROUP, occurrence_id

_log: Final = logging.getLogger("chronosdb.worker")

#: How many of the client's timeouts a finished task waits for a node to take its result.
_SAVE_ATTEMPTS: Final = 60
#: The header of a *watch*, with the id of the event that it watches. A task that expires or becomes a
#: dead letter is not delivered again, so its watch is what lets a worker report the end.
_WATCHES: Final = "django_watches"
_WATCH_MIN_S: Final = 5.0
_WATCH_MAX_S: Final = 300.0
#: A new release's schedule runs while old workers still serve its queue. Its occurrences therefore wait
#: at least this long for a worker that has their task, and are offered at this interval.
_DEPLOY_S: Final = 300.0
_OFFER_S: Final = 2.0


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
        if _WATCHES in event.meta:
            with _fresh_connections(), _waiting_out_outages():
                self._report_if_abandoned(event)
            return
        result_id = self._result_id(event)
        with self._alone(result_id), _fresh_connections():
            with _waiting_out_outages():
                result = self._start(event, result_id)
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
            reason = f"cannot load the task: {type(error).__name__}: {error}"
            if isinstance(error, ImportError) and self._may_wait_for_deploy(event):
                raise RetryLater(_OFFER_S, reason, counts=False) from error
            raise Reject(reason) from error
        if result.is_finished:
            return None
        if result.status == "RUNNING":  # A worker has crashed.
            self._watch(result, event.message_id)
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

    def _may_wait_for_deploy(self, event: SyncDelivery) -> bool:
        """Tell whether to offer a task that cannot be imported to the other workers once more."""
        least_s = _DEPLOY_S if DECLARED_BY in event.meta else 0
        return (event.attempt - 1) * _OFFER_S < max(least_s, self._backend.config.unknown_task_wait)

    def _run(self, result: Any, event: SyncDelivery) -> None:
        task = result.task
        framework = framework_of(result.task)
        sender = type(self._backend)
        context = [framework.base.TaskContext(task_result=result)] if task.takes_context else []
        spans.describe(task.module_path)
        has_returned = False
        try:
            framework.signals.task_started.send(sender, task_result=result)
            # Copies, because the task may change its arguments, and the result keeps them.
            args, kwargs = framework.normalize_json([result.args, result.kwargs])
            value = task.call(*context, *args, **kwargs)
            has_returned = True
            value = framework.normalize_json(value)
            records.update(
                result, status="SUCCESSFUL", finished_at=timezone.now(), _return_value=value
            )
            payload = records.encode(result)
        except BaseException as error:  # noqa: BLE001 - even SystemExit fails only this task
            records.fail(result, error)
            spans.describe(task.module_path, error)
            if not has_returned and (delay_s := self._retry_delay_s(result, event)) is not None:
                self._retry(result, event, error, delay_s)
                return
            self._finish(result.id, records.encode(result), event)
            # Inside this block, because receivers read `sys.exc_info()`.
            framework.signals.task_finished.send_robust(sender, task_result=result)
        else:
            self._finish(result.id, payload, event)
            framework.signals.task_finished.send_robust(sender, task_result=result)

    def _retry_delay_s(self, result: Any, event: SyncDelivery) -> float | None:
        """Return the wait for the next attempt, or None if there is none or the task expires first."""
        config = self._backend.config
        if len(result.errors) >= config.max_attempts:
            return None
        delay_s = config.retry_delay_s(len(result.errors), Seams().unit())
        retry_ms = Seams().now_ms() + delay_s * 1000
        return delay_s if event.expires_ts is None or retry_ms < event.expires_ts else None

    def _retry(
        self, result: Any, event: SyncDelivery, error: BaseException, delay_s: float
    ) -> None:
        """Save a failed attempt, and have the task delivered again after its backoff."""
        failures = len(result.errors)
        config = self._backend.config
        _log.warning(
            "task %r (%s) failed in attempt %d of %d, and runs again in %.3g s",
            result.id,
            result.task.module_path,
            failures,
            config.max_attempts,
            delay_s,
            exc_info=error,
        )
        records.update(result, status="READY", finished_at=None)
        self._save_patiently(result.id, records.encode(result))
        if event.expires_ts is not None:
            with _waiting_out_outages():
                self._watch(result, event.message_id)
        # The result counts the attempts. The topic's `max_attempts` is left for crashes.
        with suppress(LeaseLost):  # It is delivered again at once.
            event.nack(delay_s, counts=False, error=error)

    def _watch(self, result: Any, message_id: str) -> None:
        """Have some worker look at a task again, after as long as its last attempt has lasted."""
        age_s = (timezone.now() - result.last_attempted_at).total_seconds()
        with suppress(AuthError):  # A worker that may only consume cannot.
            self._topics.publish(
                self._topic_of(result),
                payload=result.id,
                message_id=f"{result.id}/watch",
                meta={_WATCHES: message_id},
                after=min(max(age_s, _WATCH_MIN_S), _WATCH_MAX_S),
                replace=True,
            )

    def _topic_of(self, result: Any) -> str:
        return self._topics.of(result.task.queue_name, result.task.priority)

    def _report_if_abandoned(self, watch: SyncDelivery) -> None:
        """Finish a task that no worker will get again, or go on watching an unfinished one."""
        result_id = watch.payload.decode()
        message_id = str(watch.meta[_WATCHES])
        if (saved := self._topics.saved_result(result_id)) is None:
            return
        result = records.decode(saved, result_id, self._backend.alias)
        story = self._topics.db.story(self._topic_of(result), message_id)
        if result.is_finished or story is None:
            return
        outcome = story.of(GROUP)
        # The result of a task that was just acked is still on its way.
        is_alive = outcome is not None and outcome.state in {"running", "acked"}
        if is_alive or (reason := why_abandoned(story)) is None:
            self._watch(result, message_id)
            return
        try:
            raise TaskAbandoned(reason)  # noqa: TRY301 - receivers read `sys.exc_info()`
        except TaskAbandoned as error:
            records.fail(result, error)
            self._finish(result_id, records.encode(result), watch)
            signals = framework_of(result.task).signals
            signals.task_finished.send_robust(type(self._backend), task_result=result)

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
def _waiting_out_outages() -> Iterator[None]:
    """Have the event delivered again after an outage, which is no fault of the task."""
    try:
        yield
    except ChronosError as error:
        if error.retryable:
            raise RetryLater(1, str(error), counts=False) from error
        raise


@contextmanager
def _fresh_connections() -> Iterator[None]:
    """Treat this thread's SQL connections as Django does around a request."""
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()
