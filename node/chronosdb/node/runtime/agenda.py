"""Callbacks that one task runs in turns, in place of a task and a timer for each of them."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import ceil, inf
from typing import Final, TypeAlias, final

import trio

from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.signal import Signal

#: A callback is scheduled at most once for now and once for later; equal callbacks are the same.
Work: TypeAlias = Callable[[], None]

#: A turn ends after this many callbacks or this long, so that other tasks can run.
_TURN_CALLS: Final = 256
_TURN_S: Final = 0.004


@final
class Agenda:
    """The callbacks that are ready to run, and a heap of those that wait for a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: An ordered set.
        self._ready: dict[Work, None] = {}
        #: Each timed callback's (time, unique number), and the reverse.
        self._alarms: dict[Work, tuple[int, int]] = {}
        self._works: dict[tuple[int, int], Work] = {}
        #: The keys of `_works`, and outdated ones.
        self._heap: list[tuple[int, int]] = []
        self._numbers = count()
        self._steps = clock.steps
        self._wake = Signal()
        #: Whether `run_after` is under way, so that `soon` needs no task switch.
        self.is_running = False
        self._turn_ends_s = -inf

    def soon(self, work: Work) -> None:
        """Call `work` in the present turn or the next."""
        self._ready[work] = None
        if not self.is_running:
            self._wake.set()

    def next_turn(self, work: Work) -> None:
        """End the present turn, so that other tasks can run, and call `work` in the next."""
        self._turn_ends_s = -inf
        self.soon(work)

    def at(self, due_ms: int, work: Work) -> None:
        """Call `work` at a wall-clock time at the latest.

        The call comes early if it was already scheduled for an earlier time, or if the clock steps.
        """
        if (known := self._alarms.get(work)) is not None:
            if known[0] <= due_ms:
                return
            del self._works[known]
        heap = self._heap
        if len(heap) > 2 * len(self._works) + 64:
            heap[:] = sorted(self._works)
        if not heap or due_ms < heap[0][0]:
            self._wake.set()
        self._alarms[work] = alarm = due_ms, next(self._numbers)
        self._works[alarm] = work
        heappush(heap, alarm)

    def after(self, delay_ms: float, work: Work, tick_ms: int = 1) -> None:
        """Call `work` after a delay, at a multiple of `tick_ms` so that others share the turn."""
        due_ms = self._clock.now_ms() + max(1, ceil(delay_ms))
        self.at(due_ms + -due_ms % tick_ms, work)

    def cancel(self, work: Work) -> None:
        """Cancel the scheduled calls of `work`, and drop all references to it."""
        self._ready.pop(work, None)
        if (alarm := self._alarms.pop(work, None)) is not None:
            del self._works[alarm]

    async def run(self) -> None:
        """Run the callbacks until cancelled. Their exceptions are raised here."""
        while True:
            await self.wait()
            self.run_after(_nothing)

    async def wait(self) -> None:
        """Wait until a callback may be ready. Only one task may wait."""
        heap = self._heap
        while heap and heap[0] not in self._works:
            heappop(heap)
        self._wake.raised = bool(self._ready) or self._steps != self._clock.steps
        await self._clock.wait(self._wake, heap[0][0] if heap else None)
        if self._steps != self._clock.steps:
            self._steps = self._clock.steps
            self._ready.update(dict.fromkeys(self._alarms))
            self._alarms.clear()
            self._works.clear()
            heap.clear()
        now_ms = self._clock.now_ms()
        while heap and heap[0][0] <= now_ms:
            if (work := self._works.pop(heappop(heap), None)) is not None:
                del self._alarms[work]
                self._ready[work] = None

    def run_after(self, first: Work) -> None:
        """Call `first`, and then run one turn in the calling task, which saves a task switch."""
        if self.is_running:
            first()
            return
        self.is_running = True
        try:
            first()
            if self._ready:
                self.run_turn()
        finally:
            self.is_running = False
            if self._ready:
                self._wake.set()

    def run_turn(self) -> None:
        """Call the ready callbacks, oldest first, until the turn is over."""
        ready, self._turn_ends_s = self._ready, trio.current_time() + _TURN_S
        for calls in range(_TURN_CALLS):
            if not ready or (calls and trio.current_time() >= self._turn_ends_s):
                return
            work = next(iter(ready))
            del ready[work]
            work()


def _nothing() -> None:
    pass
