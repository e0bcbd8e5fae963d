"""Diverting the tasks that a block of code sends, so that they commit with something else."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from chronosdb.contrib.celery.continuation import is_continuation


@dataclass(frozen=True, slots=True)
class Diversion:
    """Where tasks go instead of the cluster."""

    #: Takes a queue's topic, and the other arguments of `publish`.
    publish: Callable[..., object]
    #: Whether it creates missing topics later, so that a task for a named queue needs no node now.
    #: `publish` then also takes the queue's `layout`.
    is_offline: bool
    #: If so, this takes the same arguments for a task that still has to be routed.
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
    """Return where this thread's next task goes. A running task's continuation is never diverted.

    A retry, for one, is sent and then raised, which rolls back the transaction around it.
    """
    diversion = _current.get()
    return None if diversion is None or is_continuation() else diversion


def is_offline() -> bool:
    """Tell whether this thread's tasks must be accepted without a node."""
    diversion = current_diversion()
    return diversion is not None and diversion.is_offline
