"""Sub-millisecond wakeups for the event loop.

Trio waits in epoll, which rounds timeouts up to whole milliseconds, and each of its deadlines costs
a cancel scope. A timerfd that the poller watches is more precise and cheaper.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable
from math import ceil, inf
from typing import Final

import trio

from chronosdb.node.runtime.poller import current_poller

_CLOCK_MONOTONIC: Final = 1
_TIMES: Final = struct.Struct("4q")


class Alarm:
    """A kernel timer that is set to the earliest of the deadlines given to it."""

    def __init__(self) -> None:
        #: Python wraps timerfd only from 3.13 on. The calls never block, so they keep the GIL.
        self._libc = ctypes.PyDLL(None, use_errno=True)
        self._fd = -1
        #: Whether `run` is active. Otherwise the alarm never rings.
        self.is_running = False
        self._due_s = inf

    def ring_at(self, time_s: float) -> None:
        """Ring at `time_s` on trio's clock, or earlier."""
        if time_s < self._due_s:
            self._set(time_s)

    async def run(self, ring: Callable[[float], float]) -> None:
        """Call `ring` with the time at each expiry, until cancelled; it returns the next deadline."""
        fd = self._libc.timerfd_create(_CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
        if fd < 0:
            raise OSError(ctypes.get_errno(), "cannot create a kernel timer (timerfd_create)")

        def on_readable() -> bool:
            self._set(ring(trio.current_time()))
            return True

        self._fd, self.is_running, poller = fd, True, current_poller()
        try:
            await poller.watch(fd, on_readable)
        finally:
            self.is_running, self._due_s = False, inf
            ring(inf)
            poller.forget(fd)
            os.close(fd)

    def _set(self, time_s: float) -> None:
        """Set the kernel timer, or turn it off. Either way, it stops being readable."""
        self._due_s, left_ns = time_s, 0
        if time_s != inf:
            left_ns = max(1, ceil((time_s - trio.current_time()) * 1e9))
        interval_and_first = _TIMES.pack(0, 0, *divmod(left_ns, 1_000_000_000))
        self._libc.timerfd_settime(self._fd, 0, interval_and_first, None)
