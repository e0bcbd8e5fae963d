"""Snapshots of a node's counters and gauges, summed by topic."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.counters import Counters

#: The number of topics or partitions read between yields to the event loop.
_STEP: Final = 16


@dataclass(slots=True)
class Reading:
    """Counters and gauges summed over the partitions of one or more topics."""

    topic: str
    partitions: int = 0
    counters: Counters = field(default_factory=Counters)
    #: Stored events that have neither fired nor been cancelled.
    pending: int = 0
    #: How long the oldest due event has been waiting to fire.
    overdue_ms: int = 0
    #: Fired but unsettled events, by group.
    lag: dict[str, int] = field(default_factory=dict)
    #: Deliveries currently leased to consumers.
    leased: int = 0
    #: Failed deliveries that wait for their next attempt.
    waiting: int = 0
    #: Events that have exhausted their attempts but are not yet in the dead-letter topic.
    dead_letters: int = 0
    #: Groups at a limit of waiting retries or dead letters, once per partition.
    paused: int = 0
    #: Committed effects that wait for other partitions, and the age of the oldest.
    unrelayed: int = 0
    unrelayed_ms: int = 0
    #: Maxima over partitions: log bytes since the checkpoint, and log time minus wall time.
    checkpoint_lag_bytes: int = 0
    log_ahead_ms: int = 0
    #: Timing wheel entries. A cancelled timer remains until its due time.
    wheel_timers: int = 0
    wheel_bytes: int = 0
    log_bytes: int = 0
    index_bytes: int = 0
    unindexed_bytes: int = 0

    @property
    def max_lag(self) -> int:
        """The lag of the slowest consumer group, in events."""
        return max(self.lag.values(), default=0)

    def add(self, partition: Partition, now_ms: int) -> None:
        """Add one partition's current gauge values to these totals."""
        timers = partition.timers
        self.partitions += 1
        self.pending += len(timers.pending)
        wakeup_ms = timers.next_wakeup_ms()
        if wakeup_ms is not None:
            self.overdue_ms = max(self.overdue_ms, now_ms - wakeup_ms)
        for group in partition.groups:
            progress = partition.deliveries.progress(group)
            assert progress is not None
            self.lag[group] = self.lag.get(group, 0) + progress.lag
            self.leased += progress.leased
            self.waiting += progress.retrying
            self.dead_letters += progress.dead_letters
            if progress.is_paused:
                self.paused += 1
        self.unrelayed += partition.outbox.backlog
        if (oldest := partition.outbox.oldest) is not None:
            self.unrelayed_ms = max(
                self.unrelayed_ms, now_ms - partition.times.to_clock(oldest.ts_ms)
            )
        state = partition.history().state
        unsaved = state.applied_lsn - state.saved_lsn
        self.checkpoint_lag_bytes = max(self.checkpoint_lag_bytes, unsaved)
        self.log_ahead_ms = max(self.log_ahead_ms, state.applied_clock_ms - now_ms)
        self.wheel_timers += len(timers.wheel)
        self.wheel_bytes += timers.wheel.nbytes
        self.log_bytes += partition.log_bytes
        self.index_bytes += state.index.nbytes
        self.unindexed_bytes += state.index.unindexed_bytes


@dataclass(frozen=True, slots=True)
class Traffic:
    """The current client load on a node."""

    connections: int
    #: The total size of the publishes that await a response.
    inflight_bytes: int


async def read_topics(broker: Broker, now_ms: int) -> list[Reading]:
    """Return a snapshot of the metrics of each topic on this node, in order of topic creation.

    Each partition is read atomically, but other tasks may run between partitions.
    """
    topics = [
        (info, len(broker.unused(info.name)), broker.node_counters.of(info.id))
        for info in sorted(broker.topics(), key=lambda info: info.id)
    ]
    partitions = broker.open_partitions()
    readings: dict[int, Reading] = {}
    for count, (info, unused, counters) in enumerate(topics, 1):
        if unused or counters is not None:
            readings[info.id] = reading = Reading(info.name, unused)
            reading.counters.merge(counters or Counters())
        if count % _STEP == 0:
            await trio.lowlevel.checkpoint()
    for count, partition in enumerate(partitions, 1):
        # Skip partitions of a topic that has just been deleted.
        if partition.id.topic_id in readings:
            readings[partition.id.topic_id].add(partition, now_ms)
        if count % _STEP == 0:
            await trio.lowlevel.checkpoint()
    return list(readings.values())


def combined(readings: Sequence[Reading], topic: str) -> Reading:
    """Merge the metrics of several topics into one snapshot, reported under the name `topic`."""
    total = Reading(topic)
    for one in readings:
        total.partitions += one.partitions
        total.counters.merge(one.counters)
        total.pending += one.pending
        total.overdue_ms = max(total.overdue_ms, one.overdue_ms)
        # Groups of different topics are distinct even if they share a name.
        total.lag.update({f"{one.topic}/{group}": lag for group, lag in one.lag.items()})
        total.leased += one.leased
        total.waiting += one.waiting
        total.dead_letters += one.dead_letters
        total.paused += one.paused
        total.unrelayed += one.unrelayed
        total.unrelayed_ms = max(total.unrelayed_ms, one.unrelayed_ms)
        total.checkpoint_lag_bytes = max(total.checkpoint_lag_bytes, one.checkpoint_lag_bytes)
        total.log_ahead_ms = max(total.log_ahead_ms, one.log_ahead_ms)
        total.wheel_timers += one.wheel_timers
        total.wheel_bytes += one.wheel_bytes
        total.log_bytes += one.log_bytes
        total.index_bytes += one.index_bytes
        total.unindexed_bytes += one.unindexed_bytes
    return total
