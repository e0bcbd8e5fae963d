"""Node statistics for `chronos top` and `chronos cluster status`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from itertools import groupby
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.datadir.identity import Identity
from chronosdb.node.monitoring.readings import Reading, Traffic, read_topics
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.counters import LATENESS_MS
from chronosdb.node.runtime.environment import Environment
from chronosdb.wire.messages import NodeStats, TopicStats

#: The number of one-minute buckets of upcoming events.
_MINUTES: Final = 60
_MINUTE_MS: Final = 60_000


@dataclass(frozen=True, slots=True)
class NodeDetails:
    """Node properties that are fixed at startup."""

    identity: Identity
    data_dir: str
    started_ms: int


class Stats:
    """Collects a node's statistics on request."""

    def __init__(
        self,
        env: Environment,
        broker: Broker,
        details: NodeDetails,
        traffic: Callable[[], Traffic],
        busy: Callable[[], float | None],
    ) -> None:
        self._env = env
        self._broker = broker
        self._details = details
        self._traffic = traffic
        self._busy = busy

    async def read(self) -> NodeStats:
        """Return the current statistics of the node and its topics."""
        details = self._details
        now_ms = self._env.clock.now_ms()
        readings = await read_topics(self._broker, now_ms)
        ahead = await _upcoming(self._env, self._broker.open_partitions(), now_ms)
        free_bytes = await self._env.threads.run(self._env.disk.free_bytes, details.data_dir)
        topics = [
            _topic(reading, ahead.get(reading.topic, []))
            for reading in readings
            if reading.partitions
        ]
        traffic = self._traffic()
        return NodeStats(
            node_id=details.identity.node_id,
            cluster_id=details.identity.cluster_id,
            version=version("chronosdb"),
            started_ms=details.started_ms,
            now_ms=now_ms,
            connections=traffic.connections,
            inflight_bytes=traffic.inflight_bytes,
            log_bytes=sum(topic.log_bytes for topic in topics),
            free_bytes=free_bytes,
            lateness_bounds_ms=list(LATENESS_MS),
            topics=sorted(topics, key=lambda topic: topic.name),
            busy=self._busy(),
        )


async def _upcoming(
    env: Environment, partitions: Sequence[Partition], now_ms: int
) -> dict[str, list[int]]:
    """Count each topic's events that are due in each upcoming minute."""
    edges = [now_ms + n * _MINUTE_MS for n in range(_MINUTES + 1)]
    counts: dict[str, list[int]] = {}
    for topic, members in groupby(partitions, key=lambda partition: partition.id.topic):
        rows = []
        for partition in members:
            row = more = partition.timers.count_due(edges)
            while more and len(row) < _MINUTES:
                await env.heavy.give_way()
                more = partition.timers.count_due(edges[len(row) :])
                row = row + more
            rows.append(row)
            await trio.lowlevel.checkpoint()
        # A partition with many timers may report fewer minutes.
        counts[topic] = [sum(column) for column in zip(*rows, strict=False)]
    return counts


def _topic(reading: Reading, upcoming: list[int]) -> TopicStats:
    counters = reading.counters
    return TopicStats(
        name=reading.topic,
        partitions=reading.partitions,
        published=counters.published,
        fired=counters.fired,
        delivered=counters.delivered,
        settled=counters.settled.total(),
        pending=reading.pending,
        overdue_ms=reading.overdue_ms,
        lag=reading.max_lag,
        leased=reading.leased,
        log_bytes=reading.log_bytes,
        lateness=counters.lateness_ms.counts,
        upcoming=upcoming,
    )
