"""Wall clocks driven by trio's virtual time."""

from __future__ import annotations

from typing import final

import trio
from typing_extensions import override

from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.signal import Signal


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

    def __init__(self, wall_ns: WallClock) -> None:
        super().__init__(wall_ns)
        #: Invariant: holds the deadline of every task that waits for a wall-clock time.
        self._until_ms: dict[Signal, int] = {}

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

    async def watch(self) -> None:
        """Disable the real clock's polling for time jumps, by sleeping forever.

        Polling would make long waits in virtual time slow.
        """
        await trio.sleep_forever()

    def next_ms(self) -> int | None:
        """Return the earliest future time that a task is waiting for, in epoch ms, if any."""
        now_ms = self.now_ms()
        return min((ms for ms in self._until_ms.values() if ms > now_ms), default=None)

    def wake(self) -> None:
        """Wake all waiting tasks so that they reread the clock."""
        for signal in tuple(self._until_ms):
            signal.set()
