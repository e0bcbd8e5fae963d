"""Opening a partition: first as a replica, and then to serve it.

A replica opens before its leader is known, and applies only records known to be committed. It
becomes a serving `Partition` when this node is elected leader. A standalone node has the only
replica, so its whole log is committed and it leads at once.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.context import PartitionContext
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.division import Division
from chronosdb.node.partition.partition import Partition, max_batch_bytes
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.stored.hiding import hide
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.trimming.trimmer import KEEP_FOREVER
from chronosdb.node.partition.views.epochs import EpochHistory, fingerprint
from chronosdb.node.partition.views.state import (
    PartitionState,
    acknowledged_lsn,
    durable_lsn,
    saved_meta,
)
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.writing.acks import Replication
from chronosdb.node.partition.writing.checkpointer import Checkpointer
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import CorruptRecord, Draft, KeyValue, Log, LogOptions, OutOfRange, Record

logger = logging.getLogger(__name__)

#: The newest epochs whose fingerprints are read when a replica opens, at one small read each.
_FINGERPRINTS: Final = 16
#: The size limit of a HIDE record, which keeps the work of applying one to some milliseconds.
_HIDE_BYTES: Final = 64 * 1024
_REPAIR: Final = "The node repairs it if an intact replica is running; otherwise restore a backup"


@dataclass(slots=True)
class OpenReplica:
    """A replica's open log and the state derived from it."""

    log: Log
    #: Invariant: has applied only committed records.
    state: PartitionState
    #: Covers the whole log, including uncommitted records.
    epochs: EpochHistory
    #: How far the log was durable at its last checkpoint. A shorter log has lost records.
    checkpointed_lsn: int = 0


@dataclass(slots=True, kw_only=True)
class OpenPartition:
    """A factory that holds the settings and resources needed to open one partition.

    Only the `options` and `retention` fields change after creation.
    """

    env: Environment
    loop: CommitLoop
    identity: PartitionId
    directory: str
    views: KeyValue
    reads: ReadResources
    log_options: LogOptions
    options: CommitOptions
    on_dead_letters: Callable[[Partition, Sequence[DeadLetter]], None]
    #: Returns the context for serving the partition. It is called anew for each leader epoch.
    context: Callable[[PartitionId], PartitionContext]
    #: The topic's counters on this node; they outlive leader epochs.
    counters: Counters = field(default_factory=Counters)
    retention: RetentionLimits = KEEP_FOREVER
    timer_memory: TimerMemory | None = None
    #: Held for every change to the log, in any role.
    log_lock: LogLock = field(default_factory=LogLock)

    #: What the node has worked out while it copied logs for a split, by the log's id and the new count.
    divisions: Mapping[tuple[bytes, int], Division] = field(default_factory=dict)

    @property
    def store(self) -> KeyValue:
        """The partition's part of the views."""
        return self.views.namespaced(self.identity.log_id)

    def open_replica(
        self, committed_lsn: int | None, synced_lsn: int = 0, remedy: str = _REPAIR
    ) -> OpenReplica:
        """Open the log, apply it up to `committed_lsn` and read its epochs. Does blocking I/O.

        `committed_lsn` is None if there are no other replicas, and the whole log is then applied.
        In that case, a log that ends before `synced_lsn`, or before its checkpoint says, is
        corrupt. With other replicas it opens, and the caller has the missing records copied from
        them. An error about a damaged record ends with `remedy`.

        Raises:
            LogCorrupt: durable bytes are corrupt; nothing was changed.
            CorruptRecord: an older record needed for recovery is corrupt.
        """
        identity = self.identity
        store = self.store
        if not self.env.disk.exists(self.directory):
            self.loop.void(self.directory)
            if committed_lsn is not None:
                # Other replicas have the data. Drop any views that an earlier replica left here.
                store.delete_range(b"")
        is_periodic = self.options.fsync == "periodic"
        checkpointed_lsn = acknowledged_lsn(store, identity.log_id, is_periodic=is_periodic)
        log = self._open_log(
            store, max(checkpointed_lsn, synced_lsn) if committed_lsn is None else 0
        )
        log.explain_corruption(self.damage_advice(remedy))
        state = PartitionState(
            log,
            identity.log_id,
            store,
            self.env.clock.now_ms(),
            self.timer_memory,
            watch=self.env.disk_watch,
        )
        try:
            end_lsn = log.end_lsn if committed_lsn is None else min(committed_lsn, log.end_lsn)
            name = f"{identity.topic}/{identity.partition}"
            if (replayed := state.recover(end_lsn, name=name)) and state.is_rebuilt:
                logger.info(
                    "partition %s: rebuilt its state from all %d records of the log", name, replayed
                )
            epochs = EpochHistory(state.epochs.epoch_starts)
            for start in epochs.epoch_starts[-_FINGERPRINTS:]:
                with suppress(CorruptRecord, OutOfRange):
                    epochs.fingerprints[start.epoch] = fingerprint(log.read(start.lsn))
            for _, of_epoch in groupby(log.scan(state.applied_lsn), attrgetter("epoch")):
                epochs.note_record(next(of_epoch))
        except CorruptRecord:
            log.close()
            raise
        log.release_files()
        return OpenReplica(log, state, epochs, checkpointed_lsn)

    def damage_advice(self, remedy: str) -> str:
        """Return the sentences that follow an error about the log's files."""
        identity = self.identity
        return f"That is partition {identity.partition} of topic {identity.topic!r}. {remedy}"

    def _open_log(self, store: KeyValue, known_lsn: int) -> Log:
        """Open the log, and warn of a torn write or of lost records.

        The log is known to have been durable up to `known_lsn`, and as far as the checkpoint says.
        Bad bytes below that are corruption, and not a torn write to cut off.
        """
        log_id = self.identity.log_id
        trusted = max(
            known_lsn, durable_lsn(store, log_id) if self.options.fsync != "periodic" else 0
        )
        log = Log.open(
            self.env.disk,
            self.directory,
            self.log_options,
            log_id=log_id,
            durable_lsn=trusted,
            quick=True,
        )
        log.on_discard = partial(self.loop.void, self.directory)
        if log.recovery.torn_bytes:
            logger.warning(
                "partition %s/%d: found a torn write while opening the log: %s",
                self.identity.topic,
                self.identity.partition,
                log.recovery,
            )
        meta = saved_meta(store)
        if meta is not None and meta.log_id == log_id and meta.applied_lsn > log.end_lsn:
            logger.warning(
                "partition %s/%d: records were lost: the log ends at lsn %d, but its checkpoint at"
                " %d. With fsync = periodic, a power cut does that",
                self.identity.topic,
                self.identity.partition,
                log.end_lsn,
                meta.applied_lsn,
            )
        return log

    def checkpointer(self, replica: OpenReplica, lock: LogLock, name: str) -> Checkpointer:
        """Create the checkpointer of a replica that does not serve clients."""
        return Checkpointer(
            self.env,
            replica.state,
            lock,
            nbytes=self.options.checkpoint_bytes,
            interval_ms=self.options.checkpoint_interval_ms,
            has_space=replica.log.has_space,
            timings=self.counters.disk.checkpoint_s,
            name=name,
        )

    def hiding(self, replica: OpenReplica, ancestry: Ancestry) -> list[Draft]:
        """Build the records that a leader must commit before it serves, if a split has just ended.

        They hide the events that now belong to other partitions. The replica must have applied its
        whole log. Does blocking I/O: without the division that the copy has left, it reads the log.
        """
        log = replica.log
        if not ancestry.splits or replica.state.hidden.partitions == ancestry.partitions:
            return []
        split = ancestry.splits[-1]
        parent = replace(self.identity, partition=self.identity.partition % split.partitions)
        copied_lsn = ancestry.copied_lsn(self.identity.partition)
        if log.start_lsn > copied_lsn:  # Only a partition that has served applies retention.
            return []
        division = self.divisions.get((parent.log_id, ancestry.partitions))
        if division is None or division.end_lsn != copied_lsn:
            counts = split.partitions, ancestry.partitions
            division = Division(parent.partition, *counts, log.start_offset)
            division.scan(log, copied_lsn)
        max_bytes = min(_HIDE_BYTES, max_batch_bytes(self.log_options, "") // 2)
        hidden = division.hidden_in(self.identity.partition)
        return hide(hidden, max_bytes, log.last_ts_ms, replica.state.epoch)

    def serve(
        self, replica: OpenReplica, replication: Replication | None, *, may_send: Callable[[], bool]
    ) -> Partition:
        """Turn an open replica into a `Partition` that serves clients as the leader.

        The replica must have applied its whole log. `replication` is None on a standalone node.
        Deliveries and replays pause while `may_send` returns False; see `Partition.wake_readers`.
        """
        assert replica.state.applied_lsn == replica.log.end_lsn
        # The log may have been replaced since this replica last led.
        self.reads.cache.forget(self.identity.log_id)
        return Partition(
            self.env,
            self.identity,
            self.context(self.identity),
            loop=self.loop,
            log=replica.log,
            log_lock=self.log_lock,
            max_batch_bytes=max_batch_bytes(self.log_options, self.identity.topic),
            state=replica.state,
            reads=self.reads,
            options=self.options,
            retention=self.retention,
            on_dead_letters=self.on_dead_letters,
            counters=self.counters,
            replication=replication,
            may_send=may_send,
        )


def append_synced(log: Log, drafts: Sequence[Draft]) -> list[Record]:
    """Write records before a partition serves, using the disk's reserve if need be. Blocking I/O.

    Raises:
        DiskFull: only some of the records were written, or none.
    """
    written: list[Record] = []
    for draft in drafts:
        log.reserve(draft.nbytes, emergency=True)
        written += log.append([draft])
    log.sync()
    return written
