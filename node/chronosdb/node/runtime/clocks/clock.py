"""The node's time, and the only way to wait for it.

`timekeeper.py` derives the node's time from the system clock, and defines the terms *step*, *steady
time* and *trusted time*.

Only the node's time decides when an event fires (never early, guarantee I3), but waits use the
monotonic clock, which cannot be stepped. When the two diverge, after a clock step or a host
suspend, every waiter wakes and rechecks the time. A step back therefore only lengthens the wait
(guarantee I17).
"""

import threading
import time
from collections.abc import Callable, Collection
from math import inf, isfinite
from pathlib import Path
from typing import Final

import trio

from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.clocks.timekeeper import (
    Offsets,
    SavedTime,
    Timekeeper,
    TimeOptions,
    Vote,
)
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.loop.driver import Turn, current_driver
from chronosdb.sched import Instant

_CHECK_EVERY_S: Final = 0.5
_VOTES_POLL_S: Final = 0.02
_STEP_NS: Final = 5_000_000
#: A wait that is longer than this gets no trio timer. Instead, `watch` wakes the waiter this long
#: before its deadline. This is two of `watch`'s intervals, so that the wakeup comes in time.
_SOON_MS: Final = 1000
#: A reading of the system clock that is at most this far after the last checked one cannot hide a
#: step. It is therefore used without comparing it with steady time.
_UNCHECKED_MS: Final = 100
#: If reading the two clocks takes longer than this, the process was interrupted between the
#: readings, and they are repeated.
_COMPARISON_NS: Final = 2_000_000
_COMPARISONS_MAX: Final = 8
_FOREVER_NS: Final = 2**96
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


def system_clock() -> Clock:
    """Return the clock of a real node."""
    # Steady time must include suspends. Linux's monotonic clock does not, but CLOCK_BOOTTIME does,
    # and so does the monotonic clock of systems that lack it.
    steady_clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    return Clock(time.time_ns, lambda: time.clock_gettime_ns(steady_clock), _boot_id())


def _boot_id() -> str:
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except OSError:  # Only Linux has the file.
        return ""


class Clock:
    """Tells the node's time, and waits for it. Any thread may read the time.

    `wall_ns` reads the system clock, in nanoseconds since the epoch; simulations pass trio's clock
    plus drift and steps. `steady_ns` reads a clock that cannot be set, by default trio's. `boot`
    names the boot from which that counts, if it is known. The system clock is believed without any
    check until `guard` is called.
    """

    def __init__(
        self,
        wall_ns: Callable[[], int] = time.time_ns,
        steady_ns: Callable[[], int] | None = None,
        boot: str = "",
    ) -> None:
        self.boot = boot
        self._wall_ns = wall_ns
        self._steady_ns = steady_ns
        #: Changed only under `_lock`.
        self.keeper: Timekeeper | None = None
        self._lock = threading.RLock()
        #: A reading of `wall_ns` in this range (start, stop) is the node's time without a check.
        self._unchecked = -_FOREVER_NS, _FOREVER_NS
        #: New records are stamped no earlier than this; see `Timekeeper.floor_ms`. If the step back
        #: proves wrong, a record with an earlier stamp would look old as soon as it is corrected.
        self.floor_ms = 0
        self._driver = current_driver()
        #: Returns what `trio.current_time` does, at a fraction of its cost under a driver.
        self.now_s = self._driver.current_time if self._driver else trio.current_time
        #: Each timed waiter's signal, with the wall time at which `watch` must wake it.
        self._waiting: dict[Signal, float] = {}
        #: Callbacks that `watch` calls when the time has jumped, or a jump has become trusted.
        self.on_step: list[Callable[[], None]] = []
        #: Whether `watch` is running.
        self._watched = False

    def guard(
        self, options: TimeOptions, saved: SavedTime | None, earlier: Offsets | None = None
    ) -> None:
        """Start checking the system clock for steps, given the state from the last run."""
        if self._steady_ns is None:
            trio_s = trio.lowlevel.current_clock().current_time
            self._steady_ns = lambda: round(trio_s() * 1e6) * 1000
        steady_ns, wall_ns = self._read_both()
        offset_ms = (wall_ns - steady_ns) // 1_000_000
        self.keeper = Timekeeper(options, saved, steady_ns // 1_000_000, offset_ms, earlier)
        self._checked_ns()

    @property
    def is_known(self) -> bool:
        """Whether the time may be acted on. A cluster's node must first hear the voters' clocks."""
        return self.keeper is None or self.keeper.is_known

    def now_ms(self) -> int:
        """Return the Unix time in milliseconds, rounded down so that no event fires early."""
        wall_ns = self._wall_ns()  # This repeats `_now_ns`, to save the hottest path a call.
        start_ns, stop_ns = self._unchecked
        return (wall_ns if start_ns <= wall_ns < stop_ns else self._checked_ns()) // 1_000_000

    def known_ms(self) -> int | None:
        """Return the node's time, or None while it may not be acted on."""
        now_ms = self.now_ms()
        return now_ms if self.is_known else None

    def cluster_ms(self) -> int:
        """Return the time from which a client's relative times, such as a delay, count.

        This is the node's own time, unless a majority of the voters agrees on another. In that case
        the partition leaders are among that majority, and fire the events by its time.
        """
        now_ms = self.now_ms()
        if self.keeper is None or not self.keeper.options.in_cluster:
            return now_ms
        with self._lock:
            return now_ms + self.keeper.error_ms

    def awaits_votes(self) -> bool:
        """Tell whether `wait_for_votes` would wait."""
        self.now_ms()  # Brings the keeper up to date.
        return self.keeper is not None and self.keeper.awaits_votes

    async def wait_for_votes(self) -> None:
        """Wait briefly if the system clock has just stepped, so that `cluster_ms` is right."""
        while self.awaits_votes():
            await trio.sleep(_VOTES_POLL_S)
            self._checked_ns()

    def system_ms(self) -> int:
        """Return what the system clock says, which is only for comparing clocks."""
        return self._wall_ns() // 1_000_000

    def trusted_ms(self) -> int:
        """Return a time that has certainly come, for decisions that cannot be undone.

        This is the node's time without its recent jumps forward, or 0 while the time is not known.
        """
        if self.keeper is None:
            return self.now_ms()
        with self._lock:  # Another thread must not notice a correction between the two readings.
            return self.now_ms() - self.keeper.untrusted_ms if self.keeper.is_known else 0

    def credible_ms(self) -> int:
        """Return the node's time, less any jump forward of over 90 days since the node started.

        Unlike `trusted_ms`, this never comes to accept such a jump, however long it lasts.
        """
        return self.now_ms() - (self.keeper.incredible_ms if self.keeper else 0)

    def retention_ms(self, has_space: Callable[[], bool] = lambda: True) -> int:
        """Return the time by which retention measures the age of stored data.

        This is normally trusted time, so that a clock that is briefly ahead deletes nothing. If
        `has_space` reports a full disk, deleting cannot wait, and `credible_ms` is used instead.
        """
        credible_ms = self.credible_ms()
        trusted_ms = self.trusted_ms()
        is_lagging = trusted_ms < credible_ms
        return trusted_ms if is_lagging and (not self.is_known or has_space()) else credible_ms

    def refutes(self, stamp_ms: int, created_ms: int) -> bool:
        """Tell whether a stored time in the future is wrong; see `Timekeeper.refutes`."""
        return self.keeper is not None and self.keeper.refutes(stamp_ms, created_ms)

    def hear(
        self,
        voter: str,
        system_ms: int,
        round_trip_ms: int,
        voters: Collection[str],
        node_ms: int | None = None,
    ) -> None:
        """Record a voter's system clock and node time, from a response that has just arrived.

        The voter read its clocks at some moment of the round trip, so each reading gives only a
        lower and an upper bound. `voters` names all current voters.
        """
        if self.keeper is None:
            return
        steady_ms = self._read_both()[0] // 1_000_000
        asked_ms = steady_ms - round_trip_ms
        vote = Vote(system_ms - steady_ms, system_ms - asked_ms)
        node_time = None if node_ms is None else Vote(node_ms - steady_ms, node_ms - asked_ms)
        with self._lock:
            self.keeper.vote(voter, vote, asked_ms, voters, node_time)
        self._checked_ns()

    def monotonic_ms(self) -> int:
        """Return milliseconds on the monotonic clock, which clock steps do not affect."""
        # The fraction keeps a virtual time from reading as the millisecond before it.
        return int(self.now_s() * 1000 + 0.0005)

    def instant(self) -> Instant:
        """Read the node's time and the monotonic clock."""
        return Instant(self.now_ms(), self.monotonic_ms())

    async def wait(self, signal: Signal, until_ms: int | None) -> None:
        """Wait until `signal` is set or the wall clock reaches `until_ms`.

        May return early, but never late; callers must recheck `now_ms()`.
        """
        if until_ms is None or signal.raised:
            await signal.wait()
            return
        left_s = (until_ms * 1_000_000 - self._now_ns()) / 1e9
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
        """Call `turn` repeatedly, until cancelled. Each call returns when the next one is due.

        Without a driver, this task sleeps until that time or until `wake` is set. A driver instead
        calls `turn` after each of its wakeups, so nobody waits for `wake`, and it just stays
        raised.
        """
        if self._driver is not None:
            await self._driver.drive(turn, self._now_ns)
        while True:
            wake.raised = True
            due_ms = turn()
            wake.raised = due_ms == -inf
            await self.wait(wake, int(due_ms) if isfinite(due_ms) else None)

    async def wait_for_chore(self, signal: Signal, interval_ms: int) -> None:
        """Wait for `signal` or for an interval, between two rounds of periodic work.

        This is separate from `wait` so that a test clock can tell that the exact time is
        unimportant.
        """
        await self.wait(signal, self.now_ms() + interval_ms)

    async def watch(self) -> None:
        """Poll the wall clock until cancelled, and wake the tasks whose deadline is near.

        If the system clock jumps, wake all waiting tasks so that they recheck the time.
        """
        offset = self._offset_ns()
        changes = 0
        self._watched = True
        try:
            while True:
                await wait_until(next_tick_s(_CHECK_EVERY_S))
                now_ms: float = self.now_ms()
                changes_now = self.keeper.changes if self.keeper else 0
                # A step and its correction may both fall between two checks.
                if abs(self._offset_ns() - offset) > _STEP_NS or changes_now != changes:
                    offset = self._offset_ns()
                    changes = changes_now
                    for stepped in self.on_step:
                        stepped()
                    now_ms = inf
                for signal in [s for s, from_ms in self._waiting.items() if from_ms <= now_ms]:
                    signal.set()
        finally:
            self._watched = False

    def _offset_ns(self) -> int:
        """Return the node's time minus trio's monotonic time, which changes when the time jumps."""
        return self._now_ns() - int(trio.current_time() * 1e9)

    def _now_ns(self) -> int:
        wall_ns = self._wall_ns()
        start_ns, stop_ns = self._unchecked
        return wall_ns if start_ns <= wall_ns < stop_ns else self._checked_ns()

    def _checked_ns(self) -> int:
        """Pass a new reading of both clocks to the timekeeper, and return the node's time.

        While the node follows the system clock, the readings of the next moments need no such
        check.
        """
        keeper = self.keeper
        assert keeper is not None
        with self._lock:
            steady_ns, wall_ns = self._read_both()
            keeper.observe(steady_ns // 1_000_000, (wall_ns - steady_ns) // 1_000_000)
            self.floor_ms = keeper.floor_ms
            if not keeper.follows_system:
                self._unchecked = 0, 0
                return steady_ns + keeper.offset_ms * 1_000_000
            span_ms = min(_UNCHECKED_MS, keeper.options.max_skew_ms)
            self._unchecked = wall_ns, wall_ns + span_ms * 1_000_000
            return wall_ns

    def _read_both(self) -> tuple[int, int]:
        """Read steady time and the system clock at one moment."""
        assert self._steady_ns is not None
        for _ in range(_COMPARISONS_MAX):
            before_ns = self._steady_ns()
            wall_ns = self._wall_ns()
            steady_ns = self._steady_ns()
            if steady_ns - before_ns <= _COMPARISON_NS:
                break
        return steady_ns, wall_ns
