"""Diverting the tasks that a block of code sends, so that they commit with something else."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Diversion:
    """Where tasks go instead of the cluster."""

    #: Takes a queue's topic, and the other arguments of `publish`.
    publish: Callable[..., object]
    #: Whether it creates missing topics later, so that a task for a named queue needs no node now.
    is_offline: bool


current_diversion: Final[ContextVar[Diversion | None]] = ContextVar("diversion", default=None)


@contextmanager
def diverted(diversion: Diversion) -> Iterator[None]:
    """Divert the tasks that this thread or asyncio task sends."""
    token = current_diversion.set(diversion)
    try:
        yield
    finally:
        current_diversion.reset(token)


def is_offline() -> bool:
    """Tell whether this thread's tasks must be accepted without a node."""
    diversion = current_diversion.get()
    return diversion is not None and diversion.is_offline
