"""What it takes to open a partition: for a node alone, or as one copy of several.

A copy is opened without knowing who leads. Its state goes no further than what is committed for sure;
a partition that serves is made of it later, when this node has become the leader.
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
    """A log and what is known from it."""

    log: Log
    #: Invariant: has applied nothing that is not committed.
    state: PartitionState
    #: Of all of the log, also of what is not committed.
    epochs: EpochHistory


@dataclass(slots=True, kw_only=True)
class OpenPartition:
    """Everything that a partition is opened with. Only `options` and `retention` ever change."""

    env: Environment
    identity: PartitionId
    directory: str
    views: KeyValue
    reads: ReadResources
    log_options: LogOptions
    options: CommitOptions
    on_dead_letters: Callable[[Partition, Sequence[DeadLetter]], None]
    #: Its topic's on this node: they go on from one leader's term to the next.
    counters: Counters = field(default_factory=Counters)
    retention: RetentionLimits = KEEP_FOREVER
    timer_memory: TimerMemory | None = None

    def open(self) -> Partition:
        """The partition of a node that is alone. Blocks; raises as `Partition.open`."""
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
        """The log, its state up to what is committed, and its reigns. Blocks.

        Raises:
            LogDamaged: bytes that were durable are wrong; nothing was changed.
            DamagedRecord: the same, further back in the log.
        """
        if not self.env.disk.exists(self.directory):
            # Not a loss: other nodes have the copies that count. Views may outlive a copy that was here.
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
            for reign in epochs.epoch_starts[-_FINGERPRINTS:]:
                with suppress(CorruptRecord, OutOfRange):
                    epochs.fingerprints[reign.epoch] = fingerprint(log.read(reign.lsn))
            for record in log.scan(state.applied_lsn):
                epochs.note_record(record)
        except CorruptRecord:
            log.close()
            raise
        return OpenReplica(log, state, epochs)

    def serve(self, copy: OpenReplica, replication: Replication) -> Partition:
        """A partition that leads, of a copy that has applied all of its log."""
        assert copy.state.applied_lsn == copy.log.end_lsn
        # Since it last led, this copy may have been made anew, after a leader that had lost some of it.
        self.reads.cache.forget(self.identity.log_id)
        return Partition(
            self.env,
            self.identity,
            log=copy.log,
            max_batch_bytes=max_batch_bytes(self.log_options, self.identity.topic),
            state=copy.state,
            reads=self.reads,
            options=self.options,
            retention=self.retention,
            on_dead_letters=self.on_dead_letters,
            counters=self.counters,
            replication=replication,
        )
