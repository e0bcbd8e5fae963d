"""The rule for a try beside one that is still unanswered (I42). TypeScript has it in `tries.ts`.

A client cannot tell a frozen node from a busy one. An extra try may get past the first, and only
burdens the second. So it waits for longer than answers have lately taken, and draws on a budget.
"""

import math
from collections.abc import Callable, Hashable
from functools import lru_cache
from typing import Final

import anyio

from chronosdb.client.runtime.seams import monotonic_ms

BUDGET: Final = 4
_DELAY_MIN_S: Final = 0.5
#: An older response time says nothing about the present.
_RECENT_S: Final = 10.0


class ResponseTimes:
    """Estimates how long an answer takes. The estimate rises at once, and falls by halves."""

    def __init__(self, now_s: Callable[[], float] = anyio.current_time) -> None:
        self._now_s = now_s
        self._estimate_s = 0.0
        self._noted_s = -math.inf

    @property
    def recent_s(self) -> float:
        """The estimate, or 0 without a recent answer."""
        return self._estimate_s if self._now_s() < self._noted_s + _RECENT_S else 0.0

    def note(self, took_s: float) -> None:
        """Count an answer, or a part of one."""
        self._estimate_s = max(took_s, (self.recent_s + took_s) / 2)
        self._noted_s = self._now_s()


@lru_cache(64)
def shared_times(_addresses: Hashable) -> ResponseTimes:
    """Return the estimate for all of this process's clients of some addresses, in any thread."""
    return ResponseTimes(lambda: monotonic_ms() / 1000)


class ExtraTries:
    """The budget for reaching one destination. Its owner takes a new one after a success."""

    def __init__(self, times: ResponseTimes, unit: Callable[[], float]) -> None:
        self._times = times
        self._unit = unit
        self._left = BUDGET

    async def wait(self, ended: anyio.Event, silent_s: float) -> None:
        """Wait until the next try is due, or for `ended`. None has been answered for `silent_s`."""
        began_s = anyio.current_time()
        with anyio.move_on_after(_DELAY_MIN_S):
            await ended.wait()
            return
        spread = 1 + self._unit() / 2
        waited_s = 0.0
        # Answers that arrive meanwhile can put it off.
        while (delay_s := max(_DELAY_MIN_S, 2 * self._times.recent_s, silent_s / 2)) > waited_s:
            waited_s = min(delay_s, waited_s + _DELAY_MIN_S)
            with anyio.CancelScope(deadline=began_s + spread * waited_s):
                await ended.wait()
                return

    def take(self) -> bool:
        """Pay for an extra try, or return False if the budget is spent."""
        self._left -= 1
        return self._left >= 0
