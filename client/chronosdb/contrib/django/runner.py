"""The handler that runs a task in a worker's thread and stores its result."""

import datetime as dt
import logging
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Final

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.core.cache import caches
from django.urls import get_script_prefix, set_script_prefix
from django.utils import timezone

from chronosdb.client import (
    AuthError,
    ChronosError,
    ErrorTrace,
    LeaseLost,
    NotFound,
    Reject,
    RetryLater,
    Seams,
)
from chronosdb.client.sync import SyncDelivery
from chronosdb.contrib.django import databases, logs, records, telemetry
from chronosdb.contrib.django.backend import ChronosBackend, TaskAbandoned, why_abandoned
from chronosdb.contrib.django.cancelling import CANCELLER, Interrupted, Stopped
from chronosdb.contrib.django.current import RUNNING
from chronosdb.contrib.django.database_wait import excuse_outage, wait_for_databases
from chronosdb.contrib.django.frameworks import NotATask, framework_of
from chronosdb.contrib.django.recurring import DECLARED_BY
from chronosdb.contrib.django.stop_signal import StopSignal
from chronosdb.contrib.django.topics import GROUP, occurrence_id

_log: Final = logging.getLogger("chronosdb.worker")

#: How many times to try saving a result. Each try can last for the client's timeout.
_SAVE_ATTEMPTS: Final = 60
#: The header of a *watch*: an event that asks a worker to check on a task later. Its value is the
#: id of the task's event. A task that expires or becomes a dead letter is not delivered again, so
#: without a watch no worker would mark its result as failed.
_WATCHES: Final = "django_watches"
_WATCH_MIN_S: Final = 5.0
_WATCH_MAX_S: Final = 300.0
#: During a deployment, old workers get a new release's tasks, and offer them to the others. The
#: pause between two offers grows by a second each time, up to this.
_OFFER_MAX_S: Final = 30


class Runner:
    """Runs the tasks of one back end. An exception uses one of a task's `max_attempts`."""

    def __init__(self, backend: ChronosBackend, worker_id: str) -> None:
        self._backend = backend
        self._topics = backend.topics
        self._worker_id = worker_id
        self._running: dict[str, Future[None]] = {}
        self.stop_signal = StopSignal()
        #: Django sets it for the main thread, and for each request of a web server's thread.
        self._script_prefix = get_script_prefix()

    @property
    def busy(self) -> bool:
        """Whether a task is running."""
        return bool(self._running)

    def run_task(self, event: SyncDelivery) -> None:
        """Run the task of an event, unless it has finished before."""
        set_script_prefix(self._script_prefix)
        if _WATCHES in event.meta:
            with self._fresh_connections(), _waiting_out_outages():
                self._report_if_abandoned(event)
            return
        result_id = self._result_id(event)
        if result_id != event.message_id:  # Repeats are logged under the event's id.
            _log.info("task %r is the event %r", result_id, event.message_id)
        with self._alone(result_id), self._with_databases(event):
            with _waiting_out_outages():
                saved = self._topics.saved_event(result_id)
                # A result that was stored without a key stays so. With one, its next state could
                # go to another partition, and readers would find the earlier one.
                key = event.key if saved is None else saved.key
                result = self._start(event, result_id, key, saved.payload if saved else None)
            if result is not None:
                self._run(result, key, event)

    def _fresh_connections(self) -> AbstractContextManager[None]:
        return databases.fresh_connections()

    @contextmanager
    def _with_databases(self, event: SyncDelivery) -> Iterator[None]:
        """Run a block with fresh connections, once the databases answer."""
        aliases = self._backend.config.wait_for_databases
        with self._fresh_connections():
            wait_for_databases(aliases, event)
            yield
            databases.probe_ahead(aliases)

    def _result_id(self, event: SyncDelivery) -> str:
        if DECLARED_BY not in event.meta:
            return event.message_id
        return occurrence_id(event.message_id)

    @contextmanager
    def _alone(self, result_id: str) -> Iterator[None]:
        """Run a block as this process's only run of a task, after waiting for any earlier run.

        After a reconnect, a task can be delivered again while it is still running here.
        """
        mine: Future[None] = Future()
        while (earlier := self._running.setdefault(result_id, mine)) is not mine:
            earlier.result()
        try:
            yield
        finally:
            del self._running[result_id]
            mine.set_result(None)

    def _start(
        self, event: SyncDelivery, result_id: str, key: bytes | None, saved: bytes | None
    ) -> Any:
        """Save the task's result as RUNNING and return it, or return None if it has finished.

        A task that cannot be loaded becomes a dead letter, unless it may wait for a deployment.
        """
        try:
            dead_ts = records.dead_ts_of(saved) if saved else None
            if saved and records.is_run_again(saved, event.schedule_ts):
                saved = None  # It starts anew.
            result = records.decode(
                saved or event.payload, result_id, self._backend.alias, event.payload
            )
        except Exception as error:
            reason = f"cannot load the task: {type(error).__name__}: {error}"
            if isinstance(error, ImportError | NotATask) and (
                pause_s := self._deploy_pause_s(event)
            ):
                raise RetryLater(pause_s, reason, counts=False) from error
            logs.print_if_hidden(_log, logging.WARNING, f"task {result_id!r}: {reason}")
            raise Reject(reason) from error
        if result.is_finished:
            if event.schedule_ts == dead_ts:  # Its worker could save only the result.
                event.dead_letter(result.errors[-1].traceback)
            elif result.status == "FAILED":
                last = result.errors[-1]
                name = last.exception_class_path.removeprefix("builtins.")
                event.report("failed", error=ErrorTrace(name, "", last.traceback))
            return None
        # An earlier attempt has crashed. Further crashes may make the task a dead letter, so watch
        # it.
        if result.status == "RUNNING":
            self._watch(result, event.message_id)
        now = timezone.now()
        if result.enqueued_at is None:  # It is an occurrence of a schedule.
            due = dt.datetime.fromtimestamp(event.schedule_ts / 1000, now.tzinfo)
            records.update(result, enqueued_at=due)
        result.worker_ids.append(self._worker_id)
        records.update(
            result, status="RUNNING", started_at=result.started_at or now, last_attempted_at=now
        )
        self._topics.save_result(result.id, key, self._unfinished(result, event))
        return result

    def _unfinished(self, result: Any, event: SyncDelivery) -> bytes:
        """Encode an unfinished result. An occurrence's id would not lead a reader to its event."""
        is_lean = self._backend.config.lean_results and result.id == event.message_id
        return records.encode(result, is_lean=is_lean)

    def _deploy_pause_s(self, event: SyncDelivery) -> int | None:
        """Return the seconds until an unknown task is offered again, or None if its wait is over."""
        waited_s = sum(min(attempt, _OFFER_MAX_S) for attempt in range(1, event.attempt))
        may_wait = waited_s < self._backend.config.unknown_task_wait
        return min(event.attempt, _OFFER_MAX_S) if may_wait else None

    def _run(self, result: Any, key: bytes | None, event: SyncDelivery) -> None:
        """Call a task and send its signals. Then save its result, or have it retried."""
        task = result.task
        framework = framework_of(result.task)
        sender = type(self._backend)
        context = [framework.base.TaskContext(task_result=result)] if task.takes_context else []
        telemetry.describe(task.module_path)
        has_returned = False
        RUNNING.set(event)
        try:
            framework.signals.task_started.send(sender, task_result=result)
            # Copies, because the task may change its arguments, and the result keeps them.
            args, kwargs = framework.normalize_json([result.args, result.kwargs])
            value = _call(task, [*context, *args], kwargs)
            has_returned = True
            if event.has_seen_stop:
                raise TaskAbandoned("the task was stopped")  # noqa: TRY301 - it fails the result
            value = framework.normalize_json(value)
            records.update(
                result, status="SUCCESSFUL", finished_at=timezone.now(), _return_value=value
            )
            payload = records.encode(result)
        except Interrupted:
            raise  # As after a crash, the result stays RUNNING until the task is repeated.
        except BaseException as error:  # noqa: BLE001 - even SystemExit fails only this task
            if not has_returned and self.stop_signal.may_have_broken_task():
                _log.warning(
                    "task %r failed during the shutdown, and runs again", result.id, exc_info=error
                )
                event.release()
                return
            if not has_returned:
                excuse_outage(self._backend.config.wait_for_databases, error)
            records.fail(result, error)
            telemetry.describe(task.module_path, error)
            if not has_returned and (delay_s := self._retry_delay_s(result, event)) is not None:
                self._retry(result, key, event, error, delay_s)
                return
            self._finish_failed(result, key, event, error)
            self._announce_failure(result)
        else:
            self._finish(result.id, key, payload, event)
            framework.signals.task_finished.send_robust(sender, task_result=result)

    def _finish_failed(
        self, result: Any, key: bytes | None, event: SyncDelivery, error: BaseException
    ) -> None:
        """Save a failed result, and end its event with the error in its story.

        The result comes first, so that no further delivery runs the task.
        """
        is_dead = self._backend.config.dead_letters and not event.is_stopping
        payload = records.encode(result, event.schedule_ts, is_dead=is_dead)
        self._save_patiently(result.id, key, payload)
        if event.has_seen_stop:
            return
        try:
            if is_dead:
                event.dead_letter(error=error)
            else:
                event.report("failed", error=error)
        except ChronosError as refusal:
            _log.warning("the story of task %r may lack its error: %r", result.id, refusal)
            if is_dead and not event.settled:
                event.release()  # Otherwise the worker would ack it.

    def _announce_failure(self, result: Any) -> None:
        """Send `task_finished`. Call this in an `except` block: receivers read `sys.exc_info()`."""
        framework = framework_of(result.task)
        framework.signals.task_finished.send_robust(type(self._backend), task_result=result)
        text = f"Task id={result.id} path={result.task.module_path} state=FAILED"
        logs.print_if_hidden(framework.logger, logging.ERROR, text)

    def _retry_delay_s(self, result: Any, event: SyncDelivery) -> float | None:
        """Return the seconds until the next attempt.

        Return None if the task has used all its attempts, is stopped, or would expire first.
        """
        config = self._backend.config
        if len(result.errors) >= config.max_attempts or event.stop_requested:
            return None
        delay_s = config.retry_delay_s(len(result.errors), Seams().unit())
        retry_ms = Seams().now_ms() + delay_s * 1000
        return delay_s if event.expires_ts is None or retry_ms < event.expires_ts else None

    def _retry(
        self,
        result: Any,
        key: bytes | None,
        event: SyncDelivery,
        error: BaseException,
        delay_s: float,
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
        self._save_patiently(result.id, key, self._unfinished(result, event))
        if event.expires_ts is not None:
            with _waiting_out_outages():
                self._watch(result, event.message_id)
        # The saved result counts the failed attempts, so this nack does not count. The topic's
        # `max_attempts` then limits only crashes.
        # Without the lease, the task is delivered again at once.
        with suppress(LeaseLost):
            event.nack(delay_s, counts=False, error=error)

    def _watch(self, result: Any, message_id: str) -> None:
        """Publish a watch, so that some worker checks on the task later.

        The delay is the time since the task's last attempt began, within limits, so that the checks
        become less frequent.
        """
        age_s = (timezone.now() - result.last_attempted_at).total_seconds()
        # A worker that may only consume cannot publish a watch.
        with suppress(AuthError):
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
        """Fail a watched task if no worker will get it again, or else keep watching it."""
        result_id = watch.payload.decode()
        message_id = str(watch.meta[_WATCHES])
        if (stored := self._topics.saved_event(result_id)) is None:
            return
        saved = stored.payload
        story = self._topics.db.story(self._topics.of(*records.queue_of(saved)), message_id)
        if story is None:
            return
        result = records.decode(saved, result_id, self._backend.alias, story.event.payload)
        if result is None or result.is_finished:
            return
        outcome = story.of(GROUP)
        # If the task was just acked, its result is still on its way to the results topic.
        is_alive = outcome is not None and outcome.state in {"running", "acked"}
        has_changed = self._topics.saved_result(result_id) != saved
        if is_alive or has_changed or (reason := why_abandoned(story)) is None:
            self._watch(result, message_id)
            return
        try:
            raise TaskAbandoned(reason)  # noqa: TRY301 - receivers read `sys.exc_info()`
        except TaskAbandoned as error:
            records.fail(result, error)
            telemetry.describe(result.task.module_path, error)
            is_dead = self._backend.config.dead_letters
            payload = records.encode(result, watch.schedule_ts, is_dead=is_dead)
            self._finish(result_id, stored.key, payload, watch)
            self._announce_failure(result)

    def _finish(
        self, result_id: str, key: bytes | None, payload: bytes, event: SyncDelivery
    ) -> None:
        """Save the final result together with the ack.

        If that fails, as it does after a reconnect, save the result alone. The next delivery then
        finds it and runs nothing.
        """
        # A stopping task that has not asked is still acked. A transaction stores its payload twice.
        if event.is_stopping or self._backend.config.lean_results:
            self._save_patiently(result_id, key, payload)
            return
        try:
            with event.transaction() as tx:
                tx.publish(
                    self._topics.results, payload, message_id=result_id, key=key, replace=True
                )
        except ChronosError as error:
            _log.warning("task %r has finished, but was not acked: %r", result_id, error)
            self._save_patiently(result_id, key, payload)

    def _save_patiently(self, result_id: str, key: bytes | None, payload: bytes) -> None:
        """Save a result, and keep trying through an outage of up to `_SAVE_ATTEMPTS` timeouts."""
        for attempts_left in reversed(range(_SAVE_ATTEMPTS)):
            try:
                if key is None or not self._is_erased(result_id, key, payload):
                    self._topics.save_result(result_id, key, payload)
            except ChronosError as error:
                if not (error.retryable and attempts_left):
                    raise
            else:
                return

    def _is_erased(self, result_id: str, key: bytes, payload: bytes) -> bool:
        """Tell whether a running task's result and event are both gone. A save would undo that."""
        with suppress(NotFound):
            return not (
                self._topics.saved_event(result_id)
                or self._topics.db.get(
                    self._topics.of(*records.queue_of(payload)), result_id, key=key
                )
            )
        return False


def _call(task: Any, args: list[Any], kwargs: dict[str, Any]) -> object:
    """Do as `task.call`, but so that an `async def` task can be cancelled."""
    if is_async := iscoroutinefunction(task.func):
        # Otherwise each of its asyncio tasks would create caches, which the thread never sees.
        with suppress(Exception):  # A cache with bad settings fails only the tasks that use it.
            caches.all()
    if (canceller := CANCELLER.get()) is None or not is_async:
        return task.call(*args, **kwargs)
    try:
        return async_to_sync(canceller.run)(lambda: task.acall(*args, **kwargs))
    except Stopped as error:
        raise TaskAbandoned("the task was stopped") from error.__cause__


@contextmanager
def _waiting_out_outages() -> Iterator[None]:
    """Turn a retryable error into an uncounted retry: an outage is not the task's fault."""
    try:
        yield
    except ChronosError as error:
        if error.retryable:
            raise RetryLater(1, str(error), counts=False) from error
        raise
