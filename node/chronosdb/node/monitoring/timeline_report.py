"""One node's contribution to the timeline, read from the counters of the partitions it leads."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

import numpy as np
import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.dead_letters import open_letters
from chronosdb.node.monitoring.readings import read_topics
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.views.due_counts import DAY_MS, MINUTE_MS
from chronosdb.node.peers import fanout_messages as f
from chronosdb.wire import messages as m
from chronosdb.wire.letters import SUFFIX

#: The name, bucket width and bucket count of each axis. The first bucket is partly in the past.
_AXES: Final = (
    ("hour", MINUTE_MS, 61),
    ("day", 30 * MINUTE_MS, 49),
    ("month", DAY_MS, 32),
    ("year", 7 * DAY_MS, 54),
)
#: A read is repeated if a checkpoint overtook it.
_ATTEMPTS: Final = 3


def axes_at(now_ms: int) -> list[m.TimeAxis]:
    """Return the timeline's axes. Days begin at midnight UTC, and weeks on the current day."""
    return [
        m.TimeAxis(name, now_ms - now_ms % min(step_ms, DAY_MS), step_ms, size)
        for name, step_ms, size in _AXES
    ]


class TimelineReporter:
    """Serves `ReportTimeline` requests."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        #: Counts by (topic id, partition, applied LSN), reused while the axes stay the same.
        self._known: dict[tuple[int, int, int], Int64s] = {}
        self._axes: list[range] = []
        self._reading = trio.Lock()

    async def report(self, _peer: str, request: f.ReportTimeline) -> f.TimelineReport:
        """Return this node's counts on the axes of the request's time."""
        partitions = self._broker.open_partitions()
        async with self._reading:
            due, unread = await self._count_due(partitions, request.now_ms)
        letters = Counter[str]()
        for one in partitions:
            if one.id.topic.endswith(SUFFIX):
                letters[one.id.topic] += sum(stop - start for start, stop in open_letters(one, 0))
        topics = []
        totals = {}
        for reading in await read_topics(self._broker, request.now_ms):
            name = reading.topic
            counters = reading.counters
            totals[name] = [counters.published, counters.fired, *counters.lateness_ms.counts]
            pending, *buckets = due[name].tolist() if name in due else [0]
            topics.append(
                m.TopicTimeline(
                    name=name,
                    partitions=reading.partitions,
                    unknown=unread[name],
                    pending=pending,
                    overdue_ms=reading.overdue_ms,
                    dead_letters=letters[name],
                    lag=reading.lag,
                    due=buckets,
                    log_bytes=reading.log_bytes,
                )
            )
        return f.TimelineReport(topics, totals)

    async def _count_due(
        self, partitions: Sequence[Partition], now_ms: int
    ) -> tuple[dict[str, Int64s], Counter[str]]:
        """Return each topic's sum of `_read`, and how many of its partitions could not be read."""
        axes = [
            range(axis.start_ms, axis.start_ms + axis.size * axis.step_ms + 1, axis.step_ms)
            for axis in axes_at(now_ms)
        ]
        known = self._known if axes == self._axes else {}
        self._known = {}
        self._axes = axes
        due: dict[str, Int64s] = {}
        unread = Counter[str]()
        for partition in partitions:
            if not partition.timers.pending:
                continue
            key = partition.id.topic_id, partition.id.partition, partition.applied_lsn
            counts = known[key] if key in known else await _read(partition, axes)
            if counts is None:
                unread[partition.id.topic] += 1
            else:
                self._known[key] = counts
                due[partition.id.topic] = counts + due.get(partition.id.topic, 0)
        return due, unread


async def _read(partition: Partition, axes: Sequence[range]) -> Int64s | None:
    """Return the number of pending events, followed by the bucket counts of the same instant."""
    timers = partition.timers
    for _ in range(_ATTEMPTS):
        pending = len(timers.pending)
        reader = timers.counts.reader()
        if (counts := await partition.events.in_thread(partial(reader.count, axes))) is not None:
            return np.append(pending, counts)
    return None
