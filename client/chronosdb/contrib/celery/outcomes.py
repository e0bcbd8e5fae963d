"""Reports how a Celery worker's tasks have ended.

Celery acks a task whether it has succeeded or not. But every pool tells the worker's main process,
through methods of the task's `Request`. So we wrap those, and note the ending on the task's lease.
A late ack then carries it. After an early one, it is reported by itself.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from celery import exceptions

from chronosdb.client import ErrorTrace, error_trace
from chronosdb.contrib.celery.internals import exception_of, intercept, is_worker_stopping
from chronosdb.contrib.celery.leases import RECEIVED, SUCCEEDED, Ending, Lease

log: Final = logging.getLogger("chronosdb.celery")

_RETRY: Final = "the task was sent again"


class _Watcher:
    """The wrappers of one request. They refer to it weakly, so that it needs no garbage collection."""

    __slots__ = ("_has_details", "_lease", "_request")

    def __init__(self, request: Any, lease: Lease, *, has_details: bool) -> None:
        self._request = weakref.ref(request)
        self._lease = lease
        self._has_details = has_details

    def on_failure(self, info: Any, *arguments: Any, **options: Any) -> Any:
        """Note a task's exception, which may also ask for a retry."""
        try:
            ending = _ending(info, has_details=self._has_details)
        except Exception:
            log.exception("cannot describe the failure of task %r", self._lease.event.message_id)
            ending = Ending("failed")
        return self._end(ending, "on_failure", info, *arguments, **options)

    def on_timeout(self, soft: bool, timeout: float) -> Any:
        """Note that a task has reached its hard time limit. The soft one raises in the task."""
        error = error_trace(exceptions.TimeLimitExceeded, None)
        ending = Ending(
            "failed", f"the task reached its time limit of {timeout} s", error, "timed_out"
        )
        return self._end(None if soft else ending, "on_timeout", soft, timeout)

    def _end(self, ending: Ending | None, method: str, *arguments: Any, **options: Any) -> Any:
        """Call the request's own method, which may settle the task, and then report if it was acked."""
        if (request := self._request()) is None:
            return None
        lease = self._lease
        if ending is not None:
            lease.ending = lease.ending or ending
            if ending.repeats_as == "worker_lost":
                vars(request)["send_event"] = partial(_note_event, lease, request.send_event)
        try:
            return getattr(type(request), method)(request, *arguments, **options)
        finally:
            vars(request).pop("send_event", None)
            if lease.is_acked:
                lease.report()


def watch(request: Any, lease: Lease, *, has_details: bool) -> None:
    """Have a received task's ending reported. With `has_details`, that includes its traceback."""
    watcher = _Watcher(request, lease, has_details=has_details)
    vars(request).update(on_failure=watcher.on_failure, on_timeout=watcher.on_timeout)
    if not request.task.acks_late and lease.event.has_history:
        intercept(request, "on_success", partial(_on_success, request, lease))


def on_revoked(request: Any, expired: bool = False, **_: Any) -> None:
    """Note that Celery has discarded or terminated a task. It acks such a task too."""
    if (lease := RECEIVED.get(request.id)) is not None:
        lease.ending = Ending(
            "failed", "the task had expired" if expired else "the task was revoked"
        )
        if lease.is_acked:
            lease.report()


def _on_success(request: Any, lease: Lease, *arguments: Any) -> None:
    """Report the end of a task that was acked early. Celery passes a failure on to `on_failure`."""
    request.on_success(*arguments)
    lease.ending = lease.ending or SUCCEEDED
    if lease.is_acked:
        lease.report()


def _note_event(lease: Lease, send: Callable[..., None], kind: str, **fields: Any) -> None:
    """Note if Celery finds that a task whose process has died had succeeded, or retries it."""
    if kind == "task-succeeded":
        lease.ending = SUCCEEDED
    elif kind == "task-retried" and lease.ending is not None:
        lease.ending = lease.ending._replace(ended_as="retried")
    send(kind, **fields)


def _ending(info: Any, *, has_details: bool) -> Ending:
    """Describe billiard's `ExceptionInfo`. Without details, no text of the task's is kept."""
    error = exception_of(info)
    if isinstance(error, exceptions.Ignore):
        return SUCCEEDED

    def described(kind: type[BaseException], cause: BaseException) -> tuple[str, ErrorTrace]:
        trace = error_trace(kind, info.tb, str(info.traceback) if has_details else "")
        return f"{trace.error_type}: {cause}" if has_details else trace.error_type, trace

    if isinstance(error, exceptions.Retry):
        if isinstance(error.exc, BaseException):
            return Ending("retried", *described(type(error.exc), error.exc))
        return Ending("retried", _RETRY)
    ending = Ending("failed", *described(info.type, error))
    if isinstance(error, exceptions.TimeLimitExceeded):
        return ending._replace(repeats_as="timed_out")
    if isinstance(error, exceptions.WorkerLostError | SystemExit | KeyboardInterrupt):
        return ending._replace(repeats_as="interrupted" if is_worker_stopping() else "worker_lost")
    return ending
