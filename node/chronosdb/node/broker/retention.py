"""Periodically checks each partition for log segments that exceed its retention limits.

`partition/trimming/trimmer.py` seals and deletes the segments.

Partitions are checked one at a time. A check can stall if its partition has too few in-sync
replicas. After a timeout, the next check therefore starts anyway.
"""

from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.trimming.trimmer import LogTrimmer
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment

#: A partition's check interval is its retention time divided by this, within the bounds below.
_CHECKS_PER_PERIOD: Final = 100
_INTERVAL_MIN_MS: Final = 10_000
_INTERVAL_MAX_MS: Final = 3_600_000
#: Wake-ups per interval, however the partitions' checks are spread.
_WAKES_MAX: Final = 10
#: How long one partition's pass may delay the next partition's.
_PASS_WAIT_S: Final = 10.0


class Retention:
    """Deletes log segments that have exceeded their topic's retention limits."""

    def __init__(self, env: Environment, broker: Broker, has_lease: Callable[[], bool]) -> None:
        self._env = env
        self._broker = broker
        self._has_lease = has_lease
        self._wake = Signal()

    async def run(self) -> None:
        """Check retention periodically until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                trimmers = [partition.trimmer for partition in self._broker.open_partitions()]
                has_lease = self._has_lease()  # Without its lease, a node lists no partitions.
                for trimmer in trimmers:
                    if self._is_due(trimmer):
                        ended = trio.Event()
                        nursery.start_soon(self._trim, trimmer, ended)
                        with trio.move_on_after(_PASS_WAIT_S):
                            await ended.wait()
                wait_ms = min(map(self._wait_ms, trimmers), default=_INTERVAL_MAX_MS)
                if self._broker.is_restore_paused or not has_lease:
                    wait_ms = _INTERVAL_MIN_MS  # Nothing wakes this task when either state ends.
                del trimmers  # They would keep deleted partitions in memory during the wait.
                await self._env.clock.wait_for_chore(self._wake, wait_ms)

    def wake(self) -> None:
        """Trigger a retention check now, because a partition's limits may have changed."""
        self._wake.set()

    async def _trim(self, trimmer: LogTrimmer, ended: trio.Event) -> None:
        clock = self._env.clock
        stamp_ms = max(clock.now_ms(), clock.floor_ms)
        await trimmer.run(self._now_ms(trimmer), stamp_ms=stamp_ms)
        ended.set()

    def _now_ms(self, trimmer: LogTrimmer) -> int:
        return self._env.clock.retention_ms(trimmer.has_space)

    def _wait_ms(self, trimmer: LogTrimmer) -> int:
        """Return the time until a partition's next check. A wait for it may have ended early."""
        if trimmer.shortage or (trimmer.passing.locked() and not trimmer.has_space()):
            return _INTERVAL_MIN_MS  # Nothing announces free space.
        interval_ms = _interval_ms(trimmer)
        if trimmer.checked_ms is None or trimmer.passing.locked():
            return interval_ms
        left_ms = trimmer.checked_ms + interval_ms - self._now_ms(trimmer)
        return min(max(left_ms, interval_ms // _WAKES_MAX), interval_ms)

    def _is_due(self, trimmer: LogTrimmer) -> bool:
        if trimmer.is_stopped or trimmer.passing.locked():
            return False
        # A paused restore keeps its old events for inspection, unless that would stop all writes.
        if self._broker.is_restore_paused and trimmer.has_space():
            return False
        if trimmer.checked_ms is None or trimmer.has_grown:
            return True
        if trimmer.shortage and not trimmer.missing_bytes():
            return True
        return not 0 <= self._now_ms(trimmer) - trimmer.checked_ms < _interval_ms(trimmer)


def _interval_ms(trimmer: LogTrimmer) -> int:
    if trimmer.limits.compacts:
        return _INTERVAL_MIN_MS
    if not trimmer.limits:
        return _INTERVAL_MAX_MS
    return min(max(trimmer.min_age_ms // _CHECKS_PER_PERIOD, _INTERVAL_MIN_MS), _INTERVAL_MAX_MS)
