"""A virtual clock that jumps to the next deadline as soon as all tasks are waiting.

It needs half the loop iterations of trio's `MockClock(autojump_threshold=0)`, because it does not
wait for external I/O. It does not support `wait_all_tasks_blocked`.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Final, final

import trio

_LONG_S: Final = 3600.0


@final
class LeapingClock(trio.abc.Clock):
    """Virtual time, in seconds from 0."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._numbers = count()
        #: A heap of callbacks, ordered by time and then by insertion.
        self._calls: list[tuple[float, int, Callable[[], object]]] = []

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance to the next deadline or callback. Trio calls this when no task can run."""
        next_s = min(deadline, self._calls[0][0]) if self._calls else deadline
        if next_s == inf:
            return _LONG_S  # Happens only while trio starts up and shuts down.
        self._now_s = max(self._now_s, next_s)
        while self._calls and self._calls[0][0] <= self._now_s:
            heappop(self._calls)[2]()
        return 0

    def call_at(self, time_s: float, function: Callable[[], object]) -> None:
        """Schedule a callback in virtual time, at a tenth of the cost of a trio deadline."""
        heappush(self._calls, (time_s, next(self._numbers), function))


def call_at(time_s: float, function: Callable[[], object]) -> None:
    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, LeapingClock)
    clock.call_at(time_s, function)


async def sleep(seconds: float) -> None:
    """Sleep like `trio.sleep`, but with a cheaper clock callback."""
    over = trio.Event()
    call_at(trio.current_time() + seconds, over.set)
    await over.wait()
