"""Reports how a Celery worker's tasks have ended (guarantee I45).

Celery acks a task whether it has succeeded or not. But its pools tell the worker's main process,
through methods of the task's `Request`. So we wrap those, and note the ending on the task's lease.
A late ack then carries it. After an early one, it is reported by itself. The first ending counts,
except for a cancellation: in a soft shutdown, Celery reads its children's results only after that.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from celery import exceptions

from chronosdb.client import ErrorTrace, error_trace
from chronosdb.contrib.celery.causes import traceback_of_cause
from chronosdb.contrib.celery.internals import (
    exception_info_class,
    exception_of,
    is_killed_greenlet,
    is_worker_stopping,
)
from chronosdb.contrib.celery.leases import (
    CANCELLED,
    RECEIVED,
    SUCCEEDED,
    Ending,
    Lease,
    ReleaseReason,
)

log: Final = logging.getLogger("chronosdb.celery")

_TERMINATED: Final = Ending("terminated", "the task was terminated", repeats_as="interrupted")
#: Nobody has asked for this end, and the task does not run again after an early ack.
_ABORTED: Final = Ending(
    "failed", "the worker aborted the task, as it does in a cold shutdown", None, "interrupted"
)
_EXCEPTION_INFO: Final = exception_info_class()
_WRAPPED: Final = ("on_success", "on_failure", "on_timeout", "send_event")


class _Watcher:
    """The wrappers of one request. They are removed at its end, which breaks their cycle."""

    __slots__ = ("_has_details", "_is_failing", "_lease", "_request")

    def __init__(self, request: Any, lease: Lease, *, has_details: bool) -> None:
        self._request = request
        self._lease = lease
        self._has_details = has_details
        self._is_failing = False

    def on_success(self, result: Any, **options: Any) -> Any:
        """Note what the pool has got from Celery's tracer, which can be a failure too."""
        if isinstance(result, _EXCEPTION_INFO):
            # The task has raised a BaseException in this process. Celery's method cannot take that.
            return self.on_failure(result)
        if result[0]:
            ending = self._describe(result[1])
        else:
            ending = _TERMINATED if is_killed_greenlet(result) else SUCCEEDED
        if self._lease.ending is _ABORTED and ending.repeats_as != "interrupted":
            self._lease.ending = ending
        return self._end(ending, "on_success", result, **options)

    def on_failure(self, info: Any, *arguments: Any, **options: Any) -> Any:
        """Note a task's exception, which may also ask for a retry."""
        self._is_failing = self._lease.ending is None
        return self._end(self._describe(info), "on_failure", info, *arguments, **options)

    def on_timeout(self, soft: bool, timeout: float) -> Any:
        """Note that a task has reached its hard time limit. The soft one raises in the task."""
        if soft:
            return type(self._request).on_timeout(self._request, soft, timeout)
        error = error_trace(exceptions.TimeLimitExceeded, None)
        reason = f"the task reached its time limit of {timeout} s"
        return self._end(Ending("failed", reason, error, "timed_out"), "on_timeout", soft, timeout)

    def send_event(self, kind: str, **fields: Any) -> None:
        """Note what Celery announces. It does so before it writes to the result backend."""
        lease = self._lease
        if kind == "task-revoked":
            lease.end(_revocation(**fields))
        elif kind == "task-cancelled":
            lease.ending = lease.ending or _ABORTED
            if lease.is_acked:
                CANCELLED.append(lease)
        elif self._is_failing and lease.ending is not None:
            # A task whose process has died may turn out to have succeeded, or be retried.
            if kind == "task-succeeded":
                lease.ending = SUCCEEDED
            elif kind == "task-retried":
                lease.ending = lease.ending._replace(ended_as="retried")
        type(self._request).send_event(self._request, kind, **fields)

    def run(
        self, trace: Callable[..., Any], blocks: bool, /, *arguments: Any, **options: Any
    ) -> Any:
        """Call Celery's tracer. It raises if it cannot store a failure in the result backend.

        Only the prefork pool then tells the request. In the solo pool, the exception ends the
        consumer, which returns an unacked message. The others would keep it for good.
        """
        try:
            return trace(*arguments, **options)
        except Exception:
            info = _EXCEPTION_INFO()
            if blocks:
                self._lease.end(self._describe(info))
            else:
                self.on_failure(info, return_ok=True)
            raise

    def _describe(self, info: Any) -> Ending:
        try:
            return _ending(info, has_details=self._has_details)
        except Exception:
            log.exception("cannot describe the failure of task %r", self._lease.event.message_id)
            return Ending("failed")

    def _end(self, ending: Ending, method: str, *arguments: Any, **options: Any) -> Any:
        """Call the request's own method, which may settle the task, and then report if it was acked."""
        request = self._request
        lease = self._lease
        lease.ending = lease.ending or ending
        try:
            return getattr(type(request), method)(request, *arguments, **options)
        finally:
            self._is_failing = False
            for name in _WRAPPED:
                vars(request).pop(name, None)
            lease.end(ending)


def watch(request: Any, lease: Lease, *, has_details: bool) -> None:
    """Have a received task's ending reported. With `has_details`, that includes its traceback."""
    watcher = _Watcher(request, lease, has_details=has_details)
    vars(request).update({name: getattr(watcher, name) for name in _WRAPPED})
    if RECEIVED.get(request.id) is lease:
        del RECEIVED[request.id]


def watch_pool(pool: Any, *, blocks: bool) -> None:
    """Have the exceptions noted that escape from the tasks of a pool that runs them in this process."""
    if getattr(pool.on_apply, "func", None) is not _on_apply:
        pool.on_apply = partial(_on_apply, pool.on_apply, blocks)


def _on_apply(
    apply: Callable[..., Any], blocks: bool, target: Any, *arguments: Any, **options: Any
) -> Any:
    if isinstance(watcher := getattr(options.get("callback"), "__self__", None), _Watcher):
        target = partial(watcher.run, target, blocks)
    return apply(target, *arguments, **options)


def on_revoked(request: Any, **fields: Any) -> None:
    """Note that Celery has discarded a task at its arrival, before it could be watched."""
    if (lease := RECEIVED.get(request.id)) is not None:
        lease.end(_revocation(**fields))


def _revocation(*, terminated: bool = False, expired: bool = False, **_: Any) -> Ending:
    if terminated:
        return _TERMINATED
    if expired:
        return Ending("expired", "the task had expired")
    return Ending("cancelled", "the task was revoked")


def _ending(info: Any, *, has_details: bool) -> Ending:
    """Describe billiard's `ExceptionInfo`. Without details, no text of the task's is kept."""
    error = exception_of(info)
    if isinstance(error, exceptions.Ignore):
        return Ending("ignored")
    if isinstance(error, exceptions.Terminated):
        return _TERMINATED

    def described(kind: type[BaseException], cause: object, tb: Any) -> tuple[str, ErrorTrace]:
        trace = error_trace(kind, tb, str(info.traceback) if has_details else "")
        return f"{trace.error_type}: {cause}" if has_details else trace.error_type, trace

    if isinstance(error, exceptions.Retry):
        if isinstance(error.exc, BaseException):
            tb = traceback_of_cause(str(info.traceback), type(error.exc)) or info.tb
            return Ending("retried", *described(type(error.exc), error.exc, tb))
        return Ending("retried", "the task was sent again")
    return Ending("failed", *described(info.type, error, info.tb), _why_repeated(error))


def _why_repeated(error: BaseException) -> ReleaseReason:
    if isinstance(error, exceptions.TimeLimitExceeded):
        return "timed_out"
    if isinstance(error, exceptions.WorkerLostError | SystemExit | KeyboardInterrupt):
        return "interrupted" if is_worker_stopping() else "worker_lost"
    return "nacked"
