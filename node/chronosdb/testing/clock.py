"""Wall clocks driven by trio's virtual time."""

import datetime as dt
from collections.abc import Callable
from typing import final, override

import trio

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.clocks.timekeeper import Offsets, SavedTime, TimeOptions
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.wire import epoch_ms
from chronosdb.wire.event import Time


@final
class WallClock:
    """Wall time in nanoseconds: trio's time plus an adjustable offset."""

    def __init__(self, offset_ms: int) -> None:
        #: The wall time when trio's clock is 0.
        self.offset_ms = offset_ms

    def __call__(self) -> int:
        return self.at(trio.current_time())

    def at(self, trio_s: float) -> int:
        """Return the wall time when trio's clock shows `trio_s`."""
        # Round to microseconds. Otherwise a float just short of a deadline would read as the
        # previous millisecond, with a remaining wait too small to advance the clock.
        return self.offset_ms * 1_000_000 + round(trio_s * 1e6) * 1000


@final
class LeapingClock(Clock):
    """A virtual clock that lets a test jump straight to the next time a task is waiting for.

    After changing the time, call `wake` so that waiting tasks notice.
    """

    def __init__(self, wall_ns: Callable[[], int]) -> None:
        super().__init__(wall_ns)
        #: Invariant: holds the deadline of every task that waits for a wall-clock time.
        self._until_ms: dict[Signal, int] = {}
        self._chores: set[Signal] = set()
        #: Time that a test has skipped without advancing trio's clock. It counts as having passed.
        self.skipped_ms = 0

    @override
    def monotonic_ms(self) -> int:
        return super().monotonic_ms() + self.skipped_ms

    @override
    def guard(
        self, options: TimeOptions, saved: SavedTime | None, earlier: Offsets | None = None
    ) -> None:
        """Go on believing every reading: a test means the time that it sets."""

    @override
    async def wait(self, signal: Signal, until_ms: int | None) -> None:
        if until_ms is None:
            await signal.wait()
            return
        self._until_ms[signal] = until_ms
        try:
            await super().wait(signal, until_ms)
        finally:
            del self._until_ms[signal]

    @override
    async def wait_for_chore(self, signal: Signal, interval_ms: int) -> None:
        self._chores.add(signal)
        await super().wait_for_chore(signal, interval_ms)

    async def watch(self) -> None:
        """Disable the real clock's polling for time jumps, by sleeping forever.

        Polling would make long waits in virtual time slow.
        """
        await trio.sleep_forever()

    def next_ms(self, *, chores: bool = True) -> int | None:
        """Return the earliest future time that a task is waiting for, in epoch ms, if any.

        If `chores` is false, periodic work such as retention does not count.
        """
        now_ms = self.now_ms()
        waits = (ms for one, ms in self._until_ms.items() if chores or one not in self._chores)
        return min((ms for ms in waits if ms > now_ms), default=None)

    def wake(self) -> None:
        """Wake all waiting tasks so that they reread the clock."""
        for signal in tuple(self._until_ms):
            signal.set()


def span_ms(days: float, hours: float, minutes: float, seconds: float, ms: float) -> int:
    """Return a duration in whole milliseconds."""
    span = dt.timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds, milliseconds=ms)
    return span // dt.timedelta(milliseconds=1)


def time_ahead(when: Time, now_ms: int, advice: str = "") -> int:
    """Return `when` in epoch ms. Raise ValueError if it is before `now_ms`."""
    when_ms = epoch_ms(when, "when")
    if when_ms < now_ms:
        raise ValueError(
            f"{when} is {now_ms - when_ms} ms in the past, and time only goes forward{advice}"
        )
    return when_ms
