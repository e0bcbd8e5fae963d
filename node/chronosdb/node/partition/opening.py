"""Opening a partition, either standalone or as a replica.

A replica opens before its leader is known, and applies only records known to be committed. It
becomes a serving `Partition` when this node is elected leader.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from chronosdb.node.partition.dispatcher import DeadLetter
from chronosdb.node.partition.partition import Partition, max_batch_bytes, open_log
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.trimming.trimmer import KEEP_FOREVER, RetentionLimits
from chronosdb.node.partition.views.epochs import EpochHistory, fingerprint
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.writing.acks import Replication
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import CorruptRecord, KeyValue, Log, LogOptions, OutOfRange

#: The newest epochs whose fingerprints are read when a replica opens, at one small read each.
_FINGERPRINTS: Final = 16


@dataclass(slots=True)
class OpenReplica:
    """A replica's open log and the state derived from it."""

    log: Log
    #: Invariant: has applied only committed records.
    state: PartitionState
    #: Covers the whole log, including uncommitted records.
    epochs: EpochHistory


@dataclass(slots=True, kw_only=True)
class OpenPartition:
    """A factory that holds the settings and resources needed to open one partition.

    Only the `options` and `retention` fields change after creation.
    """

    env: Environment
    identity: PartitionId
    directory: str
    views: KeyValue
    reads: ReadResources
    log_options: LogOptions
    options: CommitOptions
    on_dead_letters: Callable[[Partition, Sequence[DeadLetter]], None]
    #: The topic's counters on this node; they outlive leader epochs.
    counters: Counters = field(default_factory=Counters)
    retention: RetentionLimits = KEEP_FOREVER
    timer_memory: TimerMemory | None = None

    def open(self) -> Partition:
        """Open the partition on a standalone node. Does blocking I/O; see `Partition.open`."""
        return Partition.open(
            self.env,
            self.identity,
            directory=self.directory,
            views=self.views,
            reads=self.reads,
            log_options=self.log_options,
            options=self.options,
            on_dead_letters=self.on_dead_letters,
            counters=self.counters,
            retention=self.retention,
            timer_memory=self.timer_memory,
        )

    def open_replica(self, committed_lsn: int = 0) -> OpenReplica:
        """Open the log, apply it up to `committed_lsn` and read its epochs. Does blocking I/O.

        Raises:
            LogCorrupt: durable bytes are corrupt; nothing was changed.
            CorruptRecord: an older record needed for recovery is corrupt.
        """
        if not self.env.disk.exists(self.directory):
            # Other replicas have the data. Drop any views that an earlier replica left here.
            self.views.namespaced(self.identity.log_id).delete_range(b"")
        log, state = open_log(
            self.env,
            self.identity,
            self.directory,
            views=self.views,
            log_options=self.log_options,
            options=self.options,
            timer_memory=self.timer_memory,
        )
        try:
            state.recover(min(committed_lsn, log.end_lsn))
            epochs = EpochHistory(state.epochs.epoch_starts)
            for start in epochs.epoch_starts[-_FINGERPRINTS:]:
                with suppress(CorruptRecord, OutOfRange):
                    epochs.fingerprints[start.epoch] = fingerprint(log.read(start.lsn))
            for record in log.scan(state.applied_lsn):
                epochs.note_record(record)
        except CorruptRecord:
            log.close()
            raise
        return OpenReplica(log, state, epochs)

    def serve(self, replica: OpenReplica, replication: Replication) -> Partition:
        """Turn an open replica into a `Partition` that serves clients as the leader.

        The replica must have applied its whole log.
        """
        assert replica.state.applied_lsn == replica.log.end_lsn
        # The log may have been replaced since this replica last led.
        self.reads.cache.forget(self.identity.log_id)
        return Partition(
            self.env,
            self.identity,
            log=replica.log,
            max_batch_bytes=max_batch_bytes(self.log_options, self.identity.topic),
            state=replica.state,
            reads=self.reads,
            options=self.options,
            retention=self.retention,
            on_dead_letters=self.on_dead_letters,
            counters=self.counters,
            replication=replication,
        )
