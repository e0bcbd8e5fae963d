"""A clock that leaps to the next deadline as soon as nobody has anything to do.

What trio's MockClock does with `autojump_threshold=0`, in half as many turns of trio's loop: that one waits a
turn to see whether anything comes from outside, and here nothing does. Not for `wait_all_tasks_blocked`.
"""

from __future__ import annotations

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
        #: What is to be called, and when: the soonest first, and of one time in the order of asking.
        self._calls: list[tuple[float, int, Callable[[], object]]] = []

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Asked when no task can run, until when they all wait: then it is that late."""
        next_s = min(deadline, self._calls[0][0]) if self._calls else deadline
        if next_s == inf:
            return _LONG_S  # trio itself, as it begins and ends
        self._now_s = max(self._now_s, next_s)
        while self._calls and self._calls[0][0] <= self._now_s:
            heappop(self._calls)[2]()
        return 0

    def call_at(self, time_s: float, function: Callable[[], object]) -> None:
        """Once all tasks wait at this time or later: a tenth of the cost of a deadline for a task."""
        heappush(self._calls, (time_s, next(self._numbers), function))


def call_at(time_s: float, function: Callable[[], object]) -> None:
    """See `LeapingClock.call_at`: of the clock that runs here."""
    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, LeapingClock)
    clock.call_at(time_s, function)


async def sleep(seconds: float) -> None:
    """As `trio.sleep`, cheaper."""
    over = trio.Event()
    call_at(trio.current_time() + seconds, over.set)
    await over.wait()
