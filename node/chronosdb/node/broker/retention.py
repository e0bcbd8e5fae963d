"""Periodically checks each partition for log segments that exceed its retention limits.

`partition/trimming/trimmer.py` deletes the segments. Partitions without limits are skipped.

Partitions are checked one at a time. A check can stall if its partition has too few in-sync
replicas. After a timeout, the next check therefore starts anyway.
"""

from __future__ import annotations

from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.trimming.trimmer import LogTrimmer
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.environment import Environment

#: The check interval is the shortest retention time divided by this, within the bounds below.
_CHECKS_PER_PERIOD: Final = 100
_INTERVAL_MIN_MS: Final = 60_000
_INTERVAL_MAX_MS: Final = 3_600_000
#: How long one partition's pass may delay the next partition's.
_PASS_WAIT_S: Final = 10.0


class Retention:
    """Deletes log segments that have exceeded their topic's retention limits."""

    def __init__(self, env: Environment, broker: Broker) -> None:
        self._env = env
        self._broker = broker
        self._wake = Signal()

    async def run(self) -> None:
        """Check retention periodically until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                limited = self._limited()
                for trimmer in limited:
                    if not trimmer.passing.locked():
                        ended = trio.Event()
                        nursery.start_soon(self._trim, trimmer, ended)
                        with trio.move_on_after(_PASS_WAIT_S):
                            await ended.wait()
                next_ms = self._env.clock.now_ms() + _interval_ms(limited) if limited else None
                await self._env.clock.wait(self._wake, next_ms)

    def wake(self) -> None:
        """Trigger a retention check now, because a partition's limits may have changed."""
        self._wake.set()

    async def _trim(self, trimmer: LogTrimmer, ended: trio.Event) -> None:
        await trimmer.run(self._env.clock.credible_ms())
        ended.set()

    def _limited(self) -> list[LogTrimmer]:
        """Return the log trimmer of each partition that this node leads and that has a limit.

        A trimmer deletes old log segments to enforce a retention limit on age or size.
        """
        trimmers = (partition.trimmer for partition in self._broker.open_partitions())
        return [trimmer for trimmer in trimmers if trimmer.limits]


def _interval_ms(limited: list[LogTrimmer]) -> int:
    shortest = min(trimmer.min_age_ms for trimmer in limited)
    return min(max(shortest // _CHECKS_PER_PERIOD, _INTERVAL_MIN_MS), _INTERVAL_MAX_MS)
