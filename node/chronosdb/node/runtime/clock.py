"""The wall clock, and the only way to wait for a wall-clock time.

Only the wall clock decides when an event fires (never early, guarantee I3), but waits use the
monotonic clock, which cannot be stepped. When the two diverge, after a clock step or a host
suspend, every waiter wakes and rechecks the wall clock. A step forward therefore fires events at
once, and a step back only lengthens the wait (guarantee I17).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf, isfinite
from typing import Final

import trio

from chronosdb.node.runtime.driver import Turn, current_driver
from chronosdb.node.runtime.signal import Signal
from chronosdb.node.runtime.ticks import next_tick_s, wait_until

_CHECK_EVERY_S: Final = 0.5
_STEP_NS: Final = 5_000_000
#: Longer waits get no timer: `watch` wakes them this long before they end. Spans two check
#: intervals.
_SOON_MS: Final = 1000
#: A step forward up to this size may be time that really passed, as on a suspended host.
CREDIBLE_STEP_MS: Final = 90 * 24 * 3_600_000


class Clock:
    """Wall time from `wall_ns`, a source of nanoseconds since the epoch.

    Production uses `time.time_ns`; simulations use trio's clock plus drift and steps.
    """

    def __init__(self, wall_ns: Callable[[], int] = time.time_ns) -> None:
        self._wall_ns = wall_ns
        self._driver = current_driver()
        #: Returns what `trio.current_time` does, at a fraction of its cost under a driver.
        self.now_s = self._driver.current_time if self._driver else trio.current_time
        #: Each timed waiter's signal, with the wall time at which `watch` must wake it.
        self._waiting: dict[Signal, float] = {}
        #: Called when `watch` has seen the clock step.
        self.on_step: list[Callable[[], None]] = []
        #: Whether `watch` is running.
        self._watched = False
        #: Wall time minus monotonic time when `watch` began.
        self._first_offset_ns: int | None = None

    def now_ms(self) -> int:
        """Return the Unix time in milliseconds, rounded down so that no event fires early."""
        return self._wall_ns() // 1_000_000

    def credible_ms(self) -> int:
        """Return the wall time in ms, ignoring a large forward jump of the system clock.

        Retention uses this time, so that a misconfigured clock does not delete data early.
        """
        now_ms = self.now_ms()
        if self._first_offset_ns is None:
            return now_ms
        steady_ms = self._first_offset_ns // 1_000_000 + self.monotonic_ms()
        return steady_ms if now_ms > steady_ms + CREDIBLE_STEP_MS else now_ms

    def monotonic_ms(self) -> int:
        """Return milliseconds on the monotonic clock, which clock steps do not affect."""
        return int(self.now_s() * 1000)

    async def wait(self, signal: Signal, until_ms: int | None) -> None:
        """Wait until `signal` is set or the wall clock reaches `until_ms`.

        May return early, but never late; callers must recheck `now_ms()`.
        """
        if until_ms is None or signal.raised:
            await signal.wait()
            return
        left_s = (until_ms * 1_000_000 - self._wall_ns()) / 1e9
        if left_s <= 0:
            await trio.lowlevel.checkpoint()
            return
        is_soon = not self._watched or left_s * 1000 <= _SOON_MS
        self._waiting[signal] = inf if is_soon else until_ms - _SOON_MS
        try:
            if not is_soon:
                await signal.wait()
            else:
                with trio.move_on_after(left_s):
                    await signal.wait()
        finally:
            del self._waiting[signal]

    async def drive(self, turn: Turn, wake: Signal) -> None:
        """Call `turn` when `wake` is set and at the time that it returns, until cancelled.

        A driver calls it after anything has happened, so `wake` then just stays raised.
        """
        if self._driver is not None:
            await self._driver.drive(turn, self._wall_ns)
        while True:
            wake.raised = True
            due_ms = turn()
            wake.raised = due_ms == -inf
            await self.wait(wake, int(due_ms) if isfinite(due_ms) else None)

    async def wait_for_chore(self, signal: Signal, interval_ms: int) -> None:
        """Wait like `wait` between the rounds of periodic work, whose exact times do not matter."""
        await self.wait(signal, self.now_ms() + interval_ms)

    async def watch(self) -> None:
        """Poll the wall clock until cancelled, and wake the tasks whose deadline is near.

        If the system clock jumps, wake all waiting tasks so that they recheck the time.
        """
        offset = self._first_offset_ns = self._offset_ns()
        self._watched = True
        try:
            while True:
                await wait_until(next_tick_s(_CHECK_EVERY_S))
                now_ms: float = self.now_ms()
                if abs(self._offset_ns() - offset) > _STEP_NS:
                    offset = self._offset_ns()
                    for stepped in self.on_step:
                        stepped()
                    now_ms = inf
                for signal in [s for s, from_ms in self._waiting.items() if from_ms <= now_ms]:
                    signal.set()
        finally:
            self._watched = False

    def _offset_ns(self) -> int:
        return self._wall_ns() - int(trio.current_time() * 1e9)
