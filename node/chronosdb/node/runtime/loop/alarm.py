"""Sub-millisecond wakeups for the driver, since epoll rounds its timeout up to milliseconds."""

import ctypes
import os
import struct
from math import ceil, inf
from typing import Final, final

from chronosdb.node.runtime.loop.poller import Poller

_CLOCK_MONOTONIC: Final = 1
_TIMES: Final = struct.Struct("4q")


@final
class Alarm:
    """A kernel timer (timerfd) that ends the poller's wait."""

    def __init__(self, poller: Poller) -> None:
        #: Python wraps timerfd only from 3.13 on. The calls never block, so they keep the GIL.
        self._libc = ctypes.PyDLL(None, use_errno=True)
        self._fd = self._libc.timerfd_create(_CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), "cannot create a kernel timer (timerfd_create)")
        #: When the alarm rings, on the monotonic clock.
        self.due_s = inf
        poller.add(self._fd, self._rang, edge_triggered=True)

    def set(self, due_s: float, now_s: float) -> None:
        """Set the alarm for `due_s`, which must be after `now_s`, replacing any earlier setting."""
        self.due_s = due_s
        first = divmod(ceil((due_s - now_s) * 1e9), 1_000_000_000)
        self._libc.timerfd_settime(self._fd, 0, _TIMES.pack(0, 0, *first), None)

    def close(self) -> None:
        """Delete the timer."""
        os.close(self._fd)

    def _rang(self) -> bool:
        self.due_s = inf
        return True
