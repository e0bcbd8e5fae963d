"""Wakes the event loop when a deadline passes, and not up to a millisecond later.

The loop waits in epoll, which counts in whole milliseconds and rounds up. A file that becomes readable
in between ends that wait, and then trio looks at its deadlines; nobody else need be told.
"""

from __future__ import annotations

import ctypes
import os
import struct
from heapq import heappop, heappush
from math import ceil
from typing import Any, Final

import trio

#: Deadlines so close together ring once.
_TICKS_PER_S: Final = 10_000
_CLOCK_MONOTONIC: Final = 1
#: The C library: Python has its own names for this from 3.13 on. The calls return at once, so they keep the GIL.
_libc: Final[Any] = ctypes.PyDLL(None, use_errno=True)


class Alarm:
    """A timer of the kernel's, set to the first of some deadlines in the near future."""

    def __init__(self) -> None:
        #: None: nobody runs it, and deadlines are kept as well as trio does.
        self._fd: int | None = None
        #: A heap of times in ticks. Invariant: each once, and the timer is set to the first.
        self._ticks: list[int] = []
        self._known: set[int] = set()

    def ring_at(self, time_s: float) -> None:
        """Wake the loop at this time of trio's clock."""
        tick = ceil(time_s * _TICKS_PER_S)
        if self._fd is None or tick in self._known:
            return
        self._known.add(tick)
        heappush(self._ticks, tick)
        if self._ticks[0] == tick:
            self._set(self._fd)

    async def run(self) -> None:
        """Ring, for ever."""
        fd = _libc.timerfd_create(_CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
        if fd < 0:
            raise OSError(ctypes.get_errno(), "cannot have a timer of the system")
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
        """To the first deadline; to none if there is none. It is not readable until then."""
        left_ns = 0
        if self._ticks:
            left_s = self._ticks[0] / _TICKS_PER_S - trio.current_time()
            left_ns = max(1, ceil(left_s * 1e9))
        interval_and_first = struct.pack("4q", 0, 0, *divmod(left_ns, 1_000_000_000))
        _libc.timerfd_settime(fd, 0, interval_and_first, None)
