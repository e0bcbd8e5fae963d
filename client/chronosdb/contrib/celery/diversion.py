"""Diverting the tasks that a block of code sends, so that they commit with something else."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from chronosdb.contrib.celery.continuation import is_continuation


@dataclass(frozen=True, slots=True)
class Diversion:
    """Where tasks go instead of the cluster."""

    #: Called instead of `SyncClient.publish`, with a queue's topic and the other arguments.
    publish: Callable[..., object]
    #: Whether missing topics are created later, so that sending a task to a named queue needs no
    #: node now. `publish` is then also given the queue's `layout`.
    is_offline: bool
    #: For an offline diversion: called like `publish` for a task that the relay must still route.
    publish_unrouted: Callable[..., object] | None = None


_current: Final[ContextVar[Diversion | None]] = ContextVar("diversion", default=None)


@contextmanager
def diverted(diversion: Diversion) -> Iterator[None]:
    """Divert the tasks that this thread or asyncio task sends."""
    token = _current.set(diversion)
    try:
        yield
    finally:
        _current.reset(token)


def current_diversion() -> Diversion | None:
    """Return the diversion of the task that this thread is sending, or None.

    The continuation of a running task is never diverted. A retry, for example, is sent and then
    raised as an exception, which would roll back the transaction that holds it.
    """
    diversion = _current.get()
    return None if diversion is None or is_continuation() else diversion


def is_offline() -> bool:
    """Tell whether this thread's tasks must be accepted without a node."""
    diversion = current_diversion()
    return diversion is not None and diversion.is_offline
