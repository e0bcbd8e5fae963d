"""The wall clock, and the only way to wait for a wall-clock time.

Firing is decided by the wall clock alone (never early: I3); waiting is done on the monotonic clock,
which no operator and no NTP step can bend. When the two drift apart (a step, a suspended host) every
sleeper is woken to look at the wall clock again, so a step forward fires at once and a step back
merely waits longer (I17).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf
from typing import Final

import trio

from chronosdb.node.runtime.alarm import Alarm

_CHECK_EVERY_S: Final = 0.5
_STEP_NS: Final = 5_000_000
#: Who waits for longer than this is woken before, and waits again: a deadline of its own for each wait
#: would be a tenth of what a single publish costs a node. Two checks fit in.
_SOON_MS: Final = 1000
#: A step forward up to this size may be time that really passed, as on a suspended host.
CREDIBLE_STEP_MS: Final = 90 * 24 * 3_600_000


class Signal:
    """A flag that one task waits on and any code may raise; raising twice is raising once."""

    def __init__(self) -> None:
        #: Whether the next wait returns at once.
        self.raised = False
        #: The task that waits. Invariant: it will run soon when this is None again.
        self._waiter: trio.lowlevel.Task | None = None

    def set(self) -> None:
        """Wake the waiter, or make its next wait return at once."""
        self.raised = True
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)
            self._waiter = None

    async def wait(self) -> None:
        """Wait until raised, then lower the flag."""
        if self.raised:
            await trio.lowlevel.checkpoint()
        else:
            assert self._waiter is None, "one task waits"
            self._waiter = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._give_up)
        self.raised = False

    def _give_up(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._waiter = None
        return trio.lowlevel.Abort.SUCCEEDED


class Clock:
    """Wall time from `wall_ns`, a source of nanoseconds since the epoch.

    The real one is `time.time_ns`; a simulation derives it from trio's clock, plus drift and steps.
    """

    def __init__(
        self, wall_ns: Callable[[], int] = time.time_ns, alarm: Alarm | None = None
    ) -> None:
        self._wall_ns = wall_ns
        #: None: trio's clock is none of the system's.
        self._alarm = alarm
        #: Signals of the tasks waiting now, and from when on `watch` is to wake each.
        #: Invariant: every waiter for a time is in here.
        self._waiting: dict[Signal, float] = {}
        #: Somebody does `watch`.
        self._watched = False
        #: Wall time minus monotonic time when `watch` began.
        self._first_offset_ns: int | None = None

    def now_ms(self) -> int:
        """Milliseconds since the epoch, rounded down: a time shown here has truly come."""
        return self._wall_ns() // 1_000_000

    def credible_ms(self) -> int:
        """Return the time to delete by: `now_ms`, less an implausible step forward since the start."""
        now_ms = self.now_ms()
        if self._first_offset_ns is None:
            return now_ms
        steady_ms = self._first_offset_ns // 1_000_000 + self.monotonic_ms()
        return steady_ms if now_ms > steady_ms + CREDIBLE_STEP_MS else now_ms

    def monotonic_ms(self) -> int:
        """Return milliseconds since an arbitrary moment; setting the clock does not change them."""
        return int(trio.current_time() * 1000)

    async def wait(self, signal: Signal, until_ms: int | None) -> None:
        """Return when `signal` is raised or the wall clock reads `until_ms`, or earlier after a step.

        The caller looks at `now_ms()` afterwards; coming back early is allowed, late is not.
        """
        if until_ms is None or signal.raised:
            await signal.wait()
            return
        left_s = (until_ms * 1_000_000 - self._wall_ns()) / 1e9
        is_soon = not self._watched or left_s * 1000 <= _SOON_MS
        self._waiting[signal] = inf if is_soon else until_ms - _SOON_MS
        try:
            if is_soon:
                deadline_s = trio.current_time() + max(0.0, left_s)
                if self._alarm is not None:
                    self._alarm.ring_at(deadline_s)
                with trio.move_on_at(deadline_s):
                    await signal.wait()
            else:
                await signal.wait()
        finally:
            del self._waiting[signal]

    async def watch(self) -> None:
        """Wake whoever has not long to wait, and everybody when the clock was set. Runs for ever.

        It was set when the wall clock has moved against the monotonic one.
        """
        async with trio.open_nursery() as nursery:
            if self._alarm is not None:
                nursery.start_soon(self._alarm.run)
            await self._look_again_and_again()

    async def _look_again_and_again(self) -> None:
        offset = self._first_offset_ns = self._offset_ns()
        self._watched = True
        try:
            while True:
                await trio.sleep(_CHECK_EVERY_S)
                now_ms: float = self.now_ms()
                if abs(self._offset_ns() - offset) > _STEP_NS:
                    offset = self._offset_ns()
                    now_ms = inf
                for signal in [s for s, from_ms in self._waiting.items() if from_ms <= now_ms]:
                    signal.set()
        finally:
            self._watched = False

    def _offset_ns(self) -> int:
        return self._wall_ns() - int(trio.current_time() * 1e9)
