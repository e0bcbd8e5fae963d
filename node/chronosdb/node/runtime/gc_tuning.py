"""Garbage collector and allocator tuning for a node's large, long-lived heap.

With a thousand partitions a full collection takes a third of a second, during which nothing runs
and no heartbeat is sent. Whatever comes and goes must therefore leave no reference cycle behind;
tests/growth checks that.
"""

from __future__ import annotations

import ctypes
import gc
import weakref
from collections.abc import Callable
from typing import Final, ParamSpec

P = ParamSpec("P")

#: Allocations per young collection, then younger collections per older one. Cached records
#: survive, so the first two numbers set the usual pause: a few milliseconds.
_THRESHOLDS: Final = (1000, 2, 1500)
#: The event loop's busy time between calls of `collect_young`.
YOUNG_EVERY_S: Final = 0.1
#: Those calls count towards a full collection, which must stay as rare: after 1,000 busy seconds.
_THRESHOLDS_WITH_CALLS: Final = (*_THRESHOLDS[:2], 10_000)
#: The parameter number in glibc's malloc.h.
_M_ARENA_MAX: Final = -8


def collect_rarely() -> None:
    """Raise the garbage collection thresholds for the whole process."""
    gc.set_threshold(*_THRESHOLDS)


def collect_young() -> None:
    """Collect the young generations before they grow large, in a process that collects rarely.

    Python counts allocations minus deallocations. A steady load frees as many objects as it creates,
    so the new ones pile up unnoticed: with a thousand partitions, for a pause of 20 ms or more.
    """
    if gc.get_threshold()[0] == _THRESHOLDS[0]:
        gc.set_threshold(*_THRESHOLDS_WITH_CALLS)
        gc.collect(1)


def share_one_arena() -> None:
    """Make all threads allocate from one glibc arena. Call this before threads start.

    Otherwise, every thread that once built an index file or a checkpoint keeps that memory. The GIL
    already serializes most allocations.
    """
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_ARENA_MAX, 1)


def freeze_heap() -> None:
    """Exclude all existing objects from garbage collection."""
    gc.freeze()


def weakly(method: Callable[P, None]) -> Callable[P, None]:
    """Wrap a bound method so that it forms no cycle. Once its object is freed, calls do nothing."""
    reference = weakref.WeakMethod(method)

    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        if (alive := reference()) is not None:
            alive(*args, **kwargs)

    return call
