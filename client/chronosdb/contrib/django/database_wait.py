"""The option `wait_for_databases`: a task waits, without using an attempt, while one is down."""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Final

from django.db import InterfaceError, OperationalError, close_old_connections

from chronosdb.client import RetryLater
from chronosdb.client.sync import SyncDelivery
from chronosdb.contrib.django.databases import why_unreachable

_log: Final = logging.getLogger("chronosdb.worker")

#: The pauses after a database has not answered. Then the task returns to its queue.
_WAITS_S: Final = (0, 0.1, 0.2, 0.5, 1, 1, 1, 1)
#: Settles the race between the end of a call's wait, which sets it running, and its timeout.
_START: Final = ContextVar[Future[None] | None]("chronosdb.django.start", default=None)


def wait_for_databases(aliases: Iterable[str], event: SyncDelivery) -> None:
    """Return once the databases answer, or raise RetryLater."""
    start = _START.get()
    for wait_s in _WAITS_S:
        reason = why_unreachable(aliases)
        if reason is None and (start is None or start.set_running_or_notify_cancel()):
            return
        if reason is None or (start and start.cancelled()) or event.wait_for_stop(wait_s):
            break
    reason = reason or "the databases have answered only after the timeout"
    _log.warning("task %r waits: %r", event.message_id, reason)
    raise RetryLater(0, reason, counts=False)


def excuse_outage(aliases: Collection[str], error: BaseException) -> None:
    """Raise RetryLater if a task has failed because one of the databases went down under it."""
    if aliases and isinstance(error, OperationalError | InterfaceError):
        close_old_connections()  # A task that has only broken its own connection has failed.
        if reason := why_unreachable(aliases):
            raise RetryLater(0, reason, counts=False) from error


async def excuse_waiting(_job: object, call_next: Callable[[], Awaitable[object]]) -> object:
    """Middleware that does not count a timeout if the task was still waiting for a database."""
    start: Future[None] = Future()
    _START.set(start)
    try:
        return await call_next()
    except TimeoutError:
        if start.cancel():
            reason = "a database has not answered within the timeout"
            raise RetryLater(0, reason, counts=False) from None
        raise
