"""Garbage collector and allocator tuning for a node's large, long-lived heap.

With a thousand partitions a full collection takes a third of a second, during which nothing runs
and no heartbeat is sent. We therefore make full collections rare. In return, objects that come and
go, such as connections and partitions, must leave no reference cycle behind; the tests check
that, and `heap_watch.py` bounds the cost of one that is missed.
"""

import ctypes
import gc
import weakref
from collections.abc import Callable
from typing import Final

#: The arguments of `gc.set_threshold`: allocations per young collection, and then collections of
#: each generation per collection of the next. Cached records survive the young collections, so the
#: first two numbers set the usual pause, which is a few milliseconds.
_THRESHOLDS: Final = (1000, 2, 1500)
#: The event loop's busy time between calls of `collect_young`, without and with a backlog.
_YOUNG_EVERY_S: Final = 0.1
_BACKLOG_YOUNG_EVERY_S: Final = 0.4
#: The thresholds while `collect_young` is in use. Its calls count towards a full collection, so the
#: last threshold is higher, to keep those as rare: one per 1,000 busy seconds.
_THRESHOLDS_WITH_CALLS: Final = (*_THRESHOLDS[:2], 10_000)
#: The thresholds while work waits at a gate. The first exceeds the objects of a round of requests.
_THRESHOLDS_WITH_BACKLOG: Final = (20_000, *_THRESHOLDS_WITH_CALLS[1:])
#: The parameter number in glibc's malloc.h.
_M_ARENA_MAX: Final = -8


def collect_rarely() -> None:
    """Raise the garbage collection thresholds for the whole process."""
    gc.set_threshold(*_THRESHOLDS)


def collect_young() -> float:
    """Collect the two young generations after `collect_rarely`, and return when to do so again.

    Python starts a collection when allocations minus deallocations reach a threshold. A steady load
    frees as many objects as it creates, so the young generation grows without triggering one. With
    a thousand partitions, the collection that comes at last would take 20 ms or more.
    """
    if gc.get_threshold()[0] == _THRESHOLDS[0]:
        gc.set_threshold(*_THRESHOLDS_WITH_CALLS)
    if gc.get_threshold()[1:] == _THRESHOLDS_WITH_CALLS[1:]:
        gc.collect(1)
    is_backlogged = gc.get_threshold() == _THRESHOLDS_WITH_BACKLOG
    return _BACKLOG_YOUNG_EVERY_S if is_backlogged else _YOUNG_EVERY_S


def set_backlogged(*, is_backlogged: bool) -> None:
    """Collect the young generations less often during a backlog, if `collect_young` is in use.

    A backlog begins many requests at once. Their objects would trigger several collections in each
    round, and survive them, although all are freed at the round's end.
    """
    if gc.get_threshold()[1:] == _THRESHOLDS_WITH_CALLS[1:]:
        gc.set_threshold(*(_THRESHOLDS_WITH_BACKLOG if is_backlogged else _THRESHOLDS_WITH_CALLS))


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


def weakly[**P, T](method: Callable[P, T]) -> Callable[P, T | None]:
    """Wrap a bound method so that it forms no cycle. Once its object is freed, calls do nothing."""
    reference = weakref.WeakMethod(method)

    def call(*args: P.args, **kwargs: P.kwargs) -> T | None:
        return None if (alive := reference()) is None else alive(*args, **kwargs)

    return call


def drop_frames(error: BaseException | None) -> None:
    """Remove the traceback of a handled error, and the errors that led to it.

    A traceback refers to the frames that the error has passed. If one of them also holds the error,
    as in a future or a list of results, that is a cycle with all of the request's data in it.
    """
    while error is not None:
        error.__traceback__ = None
        for inner in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
            drop_frames(inner)
        error.__context__, error = None, error.__context__
