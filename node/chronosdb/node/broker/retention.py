"""Retention: looks now and then whether a partition's oldest segments may go, one partition at a time.

How they go is told in `partition/trimming/trimmer.py`. Where nobody asked for it, nothing ever looks. A partition
that lacks replicas commits nothing, and its pass waits for them, perhaps for weeks: the others go on.
"""

from __future__ import annotations

from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.trimming.trimmer import LogTrimmer
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.environment import Environment

#: Segments wait after their time for at most about this share of it, within these bounds.
_SHARE: Final = 100
_INTERVAL_MIN_MS: Final = 60_000
_INTERVAL_MAX_MS: Final = 3_600_000
#: So long the next partition waits for a pass to end.
_PATIENCE_S: Final = 10.0


class Retention:
    """Deletes what a node need not keep any longer."""

    def __init__(self, env: Environment, broker: Broker) -> None:
        self._env = env
        self._broker = broker
        self._wake = Signal()

    async def run(self) -> None:
        """Look, for ever."""
        async with trio.open_nursery() as nursery:
            while True:
                limited = self._limited()
                for trimmer in limited:
                    if not trimmer.passing.locked():
                        ended = trio.Event()
                        nursery.start_soon(self._look_at, trimmer, ended)
                        with trio.move_on_after(_PATIENCE_S):
                            await ended.wait()
                again_ms = self._env.clock.now_ms() + _interval_ms(limited) if limited else None
                await self._env.clock.wait(self._wake, again_ms)

    def wake(self) -> None:
        """There may be a partition with limits that there was not before."""
        self._wake.set()

    async def _look_at(self, trimmer: LogTrimmer, ended: trio.Event) -> None:
        await trimmer.run(self._env.clock.credible_ms())
        ended.set()

    def _limited(self) -> list[LogTrimmer]:
        """Of the partitions that do not keep everything for ever."""
        all_of_them = (partition.trimmer for partition in self._broker.open_partitions())
        return [trimmer for trimmer in all_of_them if trimmer.limits]


def _interval_ms(limited: list[LogTrimmer]) -> int:
    shortest = min(trimmer.min_age_ms for trimmer in limited)
    return min(max(shortest // _SHARE, _INTERVAL_MIN_MS), _INTERVAL_MAX_MS)
