"""Makes a full garbage collection whenever the heap has grown by a share since the last one.

A node hardly ever makes one otherwise (`gc_tuning.py`). This bounds the cost of a reference cycle
that nobody knows of, for example in a library. A heap that has stopped growing is never collected.

The measure is what the allocators have handed out, and not resident memory. That rarely shrinks
after a collection, so a limit that followed it would rise with each one.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import sys
import time
from typing import Final

import trio

logger = logging.getLogger(__name__)

#: The growth that causes a collection: this share of the heap, and at least this many bytes.
_GROWTH: Final = 0.25
_GROWTH_BYTES: Final = 16 * 2**20
#: Python's own allocator reports only the number of its blocks. This is their usual mean size.
_BLOCK_BYTES: Final = 96
_EVERY_S: Final = 1.0
#: Measuring walks the allocators' lists. It may take this share of a core.
_CPU_SHARE: Final = 0.001


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            *("arena", "ordblks", "smblks", "hblks", "hblkhd"),
            *("usmblks", "fsmblks", "uordblks", "fordblks", "keepcost"),
        )
    )


class HeapWatch:
    """Bounds the garbage of the process."""

    def __init__(self) -> None:
        self._malloc_info = getattr(ctypes.CDLL(None), "mallinfo2", None)
        if self._malloc_info is not None:
            self._malloc_info.restype = _MallocInfo
        self._live_bytes = self._heap_bytes()

    async def run(self) -> None:
        """Watch the heap until cancelled."""
        while True:
            began_s = time.thread_time()
            nbytes = self._heap_bytes()
            cost_s = time.thread_time() - began_s
            if nbytes - self._live_bytes > max(_GROWTH * self._live_bytes, _GROWTH_BYTES):
                self._collect(nbytes)
            await trio.sleep(max(_EVERY_S, cost_s / _CPU_SHARE))

    def _collect(self, nbytes: int) -> None:
        began_s = trio.current_time()
        objects = gc.collect()
        pause_ms = 1000 * (trio.current_time() - began_s)
        self._live_bytes = self._heap_bytes()
        logger.info(
            "a full garbage collection took %d ms and freed %d objects; %d of %d MiB remain",
            pause_ms,
            objects,
            self._live_bytes >> 20,
            nbytes >> 20,
        )

    def _heap_bytes(self) -> int:
        """Estimate the bytes in use. Without glibc, a large object counts as a small one."""
        nbytes = sys.getallocatedblocks() * _BLOCK_BYTES
        if self._malloc_info is not None:
            info = self._malloc_info()
            nbytes += info.uordblks + info.hblkhd
        return nbytes
