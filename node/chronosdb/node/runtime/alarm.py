"""Sub-millisecond wakeups for the event loop.

Trio waits in epoll, which rounds timeouts up to whole milliseconds. A timerfd that becomes readable
ends that wait on time, and trio then checks its own deadlines.
"""

from __future__ import annotations

import ctypes
import os
import struct
from heapq import heappop, heappush
from math import ceil
from typing import Final

import trio

#: Deadlines within one tick share a wakeup.
_TICKS_PER_S: Final = 10_000
_CLOCK_MONOTONIC: Final = 1


class Alarm:
    """A kernel timer that wakes the event loop at the earliest of a set of deadlines."""

    def __init__(self) -> None:
        #: Python wraps timerfd only from 3.13 on. The calls never block, so they keep the GIL.
        self._libc = ctypes.PyDLL(None, use_errno=True)
        #: None unless `run` is active; deadlines then have trio's ordinary precision.
        self._fd: int | None = None
        #: A heap of distinct deadlines in ticks. Invariant: the timer is set to the earliest.
        self._ticks: list[int] = []
        self._known: set[int] = set()

    def ring_at(self, time_s: float) -> None:
        """Wake the event loop at `time_s` on trio's clock."""
        tick = ceil(time_s * _TICKS_PER_S)
        if self._fd is None or tick in self._known:
            return
        self._known.add(tick)
        heappush(self._ticks, tick)
        if self._ticks[0] == tick:
            self._set(self._fd)

    async def run(self) -> None:
        """Wait for the kernel timer and rearm it each time it expires, until cancelled."""
        fd = self._libc.timerfd_create(_CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
        if fd < 0:
            raise OSError(ctypes.get_errno(), "cannot create a kernel timer (timerfd_create)")
        self._fd = fd
        try:
            while True:
                await trio.lowlevel.wait_readable(fd)
                now = trio.current_time() * _TICKS_PER_S
                while self._ticks and self._ticks[0] <= now:
                    self._known.discard(heappop(self._ticks))
                self._set(fd)
        finally:
            self._fd = None
            self._ticks.clear()
            self._known.clear()
            os.close(fd)

    def _set(self, fd: int) -> None:
        """Set the kernel timer to the earliest deadline, or turn it off if there is none.

        Either way, the timer's file descriptor stops being readable until the timer next expires.
        """
        left_ns = 0
        if self._ticks:
            left_s = self._ticks[0] / _TICKS_PER_S - trio.current_time()
            left_ns = max(1, ceil(left_s * 1e9))
        interval_and_first = struct.pack("4q", 0, 0, *divmod(left_ns, 1_000_000_000))
        self._libc.timerfd_settime(fd, 0, interval_and_first, None)
