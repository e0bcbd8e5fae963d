"""Collects old garbage whenever the heap has grown by a share since the last time.

A node hardly ever does so otherwise (`gc_tuning.py`). This bounds the cost of a reference cycle
that nobody knows of, for example in a library. A heap that has stopped growing is never collected.

The measure is what the allocators have handed out, and not resident memory. That rarely shrinks
after a collection, so a limit that followed it would rise with each one.

Scanning the objects of a thousand partitions would hold up heartbeats for most of a lease. The
survivors of a slow collection are therefore frozen, and later ones skip them. Frozen objects can
become garbage too, so all are scanned again if the heap has doubled in spite of the collections.
"""

import ctypes
import gc
import logging
import sys
import time
from typing import Final, NamedTuple

import trio

logger = logging.getLogger(__name__)

#: The growth that causes a collection: this share of the heap, and at least this many bytes.
_GROWTH: Final = 0.25
_GROWTH_BYTES: Final = 16 * 2**20
#: So does this number of further objects, which keeps each collection short.
_GROWTH_BLOCKS: Final = 100_000
#: The CPU time from which a collection counts as slow. A busy node takes several times as long as
#: the pause to catch up.
_SLOW_S: Final = 0.005
#: The least growth for which frozen objects are scanned.
_UNFREEZE_BYTES: Final = 512 * 2**20
#: Python's own allocator reports only the number of its blocks. This is their usual mean size.
_BLOCK_BYTES: Final = 96
_EVERY_S: Final = 1.0
#: Measuring walks the allocators' lists. It may take this share of a core.
_CPU_SHARE: Final = 0.003


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            *("arena", "ordblks", "smblks", "hblks", "hblkhd"),
            *("usmblks", "fsmblks", "uordblks", "fordblks", "keepcost"),
        )
    )


class _Heap(NamedTuple):
    nbytes: int
    blocks: int


class HeapWatch:
    """Bounds the garbage of the process."""

    def __init__(self) -> None:
        self._malloc_info = getattr(ctypes.CDLL(None), "mallinfo2", None)
        if self._malloc_info is not None:
            self._malloc_info.restype = _MallocInfo
        #: The heap after the last collection, and after the last that included frozen objects.
        self._live = self._all_live = self._measure()

    async def run(self) -> None:
        """Watch the heap until cancelled."""
        while True:
            began_s = time.thread_time()
            heap = self._measure()
            cost_s = time.thread_time() - began_s
            live = self._live
            if (
                heap.nbytes - live.nbytes > max(_GROWTH * live.nbytes, _GROWTH_BYTES)
                or heap.blocks - live.blocks > _GROWTH_BLOCKS
            ):
                self._collect(heap)
            await trio.sleep(max(_EVERY_S, cost_s / _CPU_SHARE))

    def _collect(self, before: _Heap) -> None:
        began_s = trio.current_time()
        began_cpu_s = time.thread_time()
        objects = gc.collect()
        is_slow = time.thread_time() - began_cpu_s >= _SLOW_S
        self._live = self._measure()
        if is_slow:
            known = self._all_live.nbytes
            if self._live.nbytes - known > max(known, _UNFREEZE_BYTES):
                gc.unfreeze()
                objects += gc.collect()
                self._live = self._all_live = self._measure()
            gc.freeze()
        logger.info(
            "a garbage collection took %d ms and freed %d objects; %d of %d MiB remain",
            1000 * (trio.current_time() - began_s),
            objects,
            self._live.nbytes >> 20,
            before.nbytes >> 20,
        )

    def _measure(self) -> _Heap:
        """Estimate the memory in use. Without glibc, a large object counts as a small one."""
        blocks = sys.getallocatedblocks()
        nbytes = blocks * _BLOCK_BYTES
        if self._malloc_info is not None:
            info = self._malloc_info()
            nbytes += info.uordblks + info.hblkhd
        return _Heap(nbytes, blocks)
