"""Keeps a call to another thread on the caller's CPU, while the caller blocks for it.

Linux wakes a thread on an idle CPU if it can. That CPU has to be woken first and has cold caches,
while the CPU that was just used goes idle. On a virtual machine, the two hand-overs of a call can
then take longer than an fsync. So the thread that goes to sleep confines the other one to its own
CPU, and the woken thread frees itself again at once.

Only speed depends on this, so it does nothing where the system refuses it.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Iterable
from functools import cache
from typing import Final, final

_THIS_THREAD: Final = 0


@final
class SameCpu:
    """The two hand-overs of one call. The caller creates it just before it wakes the worker."""

    __slots__ = ("_caller_id", "_cpus", "_lock")

    def __init__(self, worker_id: int) -> None:
        #: None once the caller no longer blocks. Guarded by `_lock`.
        self._caller_id: int | None = threading.get_native_id()
        self._lock = threading.Lock()
        try:
            # Read for each call, because an operator may change it at any time.
            self._cpus = os.sched_getaffinity(_THIS_THREAD)
        except OSError:
            self._cpus, self._caller_id = set(), None
        else:
            _confine(worker_id, (_libc().sched_getcpu(),))

    def worker_began(self) -> None:
        """Free the worker, so that it can go on wherever there is room after its I/O."""
        _confine(_THIS_THREAD, self._cpus)

    def worker_ends(self) -> None:
        """Have the caller wake on the worker's CPU, unless it has stopped waiting."""
        with self._lock:
            if self._caller_id is not None:
                _confine(self._caller_id, (_libc().sched_getcpu(),))

    def caller_resumed(self) -> None:
        """Free the caller for good, whether or not the call has ended."""
        with self._lock:
            self._caller_id = None
        _confine(_THIS_THREAD, self._cpus)


@cache
def _libc() -> ctypes.PyDLL:
    """Load libc on first use, because `chronosdb.testing` imports this module on any system."""
    return ctypes.PyDLL(None)  # `sched_getcpu` never blocks, so it keeps the GIL.


def _confine(thread_id: int, cpus: Iterable[int]) -> None:
    try:
        os.sched_setaffinity(thread_id, cpus)
    except (OSError, ValueError):  # ValueError: `sched_getcpu` failed.
        return
