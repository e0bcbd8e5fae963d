"""The follower role: stores the leader's records, and applies the committed ones.

A leader starts with a `begin` request to find the common prefix of the two logs. Its first append
truncates the follower's log to that prefix. Each `begin` opens a new *session*, so delayed appends
from an earlier one are rejected. The replica's lock serializes all changes to the log.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from chronosdb.node.integrity.quarantine import save_tail
from chronosdb.node.integrity.watermarks import LogWatermarks
from chronosdb.node.partition.maintenance import maintenance
from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.trimming.prefix import ObsoleteEntries, find_obsolete_entries
from chronosdb.node.partition.writing.log_writer import LogWriter
from chronosdb.node.replication.applier import Applier
from chronosdb.node.replication.follower_reads import FollowerReads
from chronosdb.node.replication.messages import (
    EPOCH_STARTS_MAX,
    AppendItem,
    AppendResult,
    BeginResult,
    PlainPoint,
    Status,
)
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.resources.gc_tuning import weakly
from chronosdb.wal import BadCopy, CorruptRecord, DiskFull, Log, LogCorrupt, Point, Record

logger = logging.getLogger(__name__)

_SESSION_BITS: Final = 62
#: Delay before a corrupt record is read again.
_CORRUPTION_RETRY_S: Final = 1.0
#: Up to this many committed bytes are applied in a turn of the commit loop, and more by the task.
_APPLY_BYTES: Final = 64 * 1024


class CommittedLost(Exception):
    """The leader lacks records that this replica knows to be committed."""

    def __init__(self, message: str, lsn: int) -> None:
        super().__init__(message)
        #: The leader lacks the records from here on.
        self.lsn = lsn


class Follower:
    """The role of a replica while it is not the leader."""

    def __init__(
        self,
        plan: OpenPartition,
        opened: OpenReplica,
        *,
        name: str,
        lock: LogLock,
        high_watermark: int,
        watermarks: LogWatermarks,
    ) -> None:
        self._watermarks = watermarks
        self._plan = plan
        self._env = plan.env
        self._opened = opened
        self._name = name
        self._checkpointer = plan.checkpointer(opened, lock, name)
        self._applier = Applier(self._env.threads, opened, self._checkpointer)
        self._indexer = maintenance(
            self._env,
            opened.state,
            plan.reads,
            plan.options,
            plan.loop,
            lock=lock,
            save=self._checkpointer.save,
            identity=plan.identity,
            context=partial(plan.context, plan.identity),
        )
        self._checkpointer.before = weakly(self._sweep_views)
        #: Guards changes to the log.
        self._lock = lock
        self._writer = LogWriter(
            self._env.threads,
            plan.loop,
            opened.log,
            lock,
            sync_interval_ms=plan.options.sync_interval_ms,
            counters=plan.counters.disk,
            name=name,
        )
        self.reads = FollowerReads(plan, opened, lock)
        #: The current session id; 0 rejects all appends.
        self._session = 0
        #: Pieces of a record that is too large for one append.
        self._pieces: list[bytes] = []
        #: Whether this log is known to be a prefix of the leader's.
        self._agreed = False
        #: Invariant: never falls; everything below it is committed, and in this log.
        self.high_watermark = high_watermark
        #: Segments below this LSN may be deleted, because the leader has deleted them.
        self._leader_start_lsn = 0
        #: The live state of the segments below this LSN has been rewritten later in this log.
        self._rewritten_below_lsn = 0
        self._is_task_idle = False
        self._wake = Signal()
        self._wake.set()
        #: Set when the log must be emptied and restarted at this point.
        self.reset_at: Point | None = None
        #: Whether the replica has caught up at least once since it was opened.
        self.has_caught_up = False

    async def run(self) -> None:
        """Apply committed records and write checkpoints, until cancelled.

        Raises:
            CorruptRecord: (in an exception group) a checkpoint failed midway; reopen the replica.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._checkpointer.run)
            nursery.start_soon(self._indexer.run)
            nursery.start_soon(self._writer.run)
            while True:
                try:
                    await self._apply()
                except CorruptRecord as error:
                    # The replica manager repairs the record in the background.
                    logger.warning(
                        "partition %s: cannot apply records until the corrupt log is repaired: %s",
                        self._name,
                        error,
                    )
                await trio.sleep(_CORRUPTION_RETRY_S)
                self._wake.set()

    async def _apply(self) -> None:
        """Apply committed records and delete old segments whenever woken. Raises CorruptRecord."""
        while True:
            self._is_task_idle = True
            try:
                await self._wake.wait()
            finally:
                self._is_task_idle = False
            await self._keep_pace()
            # Safe to cancel: the next role resumes at the applied LSN.
            await self._applier.apply_up_to(self.high_watermark, self._keep_pace)
            self.reads.applied()
            self._checkpointer.changed()
            await self._drop_segments()

    async def _keep_pace(self) -> None:
        """Write a checkpoint if checkpoints have fallen too far behind the log.

        This delays applying records. The follower keeps storing new records meanwhile.
        """
        if self._checkpointer.is_lagging:
            await self.save()
        await trio.lowlevel.checkpoint()

    def is_over(self, corruption: LogCorrupt | CorruptRecord) -> bool:
        """Return whether a corrupt record can be ignored, as it precedes the leader's log start."""
        return first_corrupt_lsn(corruption) < self._leader_start_lsn

    async def finish(self) -> None:
        """Apply the last committed records if they are few, and write a checkpoint."""
        if self.high_watermark - self._opened.state.applied_lsn <= _APPLY_BYTES:
            with suppress(CorruptRecord):
                await self._applier.apply_up_to(self.high_watermark)
        await self.save()

    async def save(self) -> None:
        """Write a checkpoint, if the disk has space."""
        if self._opened.log.has_space():
            with suppress(CorruptRecord):  # the next start finds it, too
                await self._checkpointer.save()

    def begin(self, epoch: int) -> BeginResult:
        """Start a replication session with the leader. The caller holds the replica's lock.

        The result describes this log's bounds and epochs, from which the leader finds the common
        prefix.
        """
        log = self._opened.log
        # Random, so that ids do not repeat after a restart.
        self._session = self._env.random.getrandbits(_SESSION_BITS) + 1
        self._pieces.clear()
        self._agreed = False
        epoch_starts = [
            (entry.epoch, entry.lsn)
            for entry in self._opened.epochs.epoch_starts[-EPOCH_STARTS_MAX:]
        ]
        known = self._opened.epochs.fingerprints
        fingerprints = {number: known[number] for number, _ in epoch_starts if number in known}
        return BeginResult(
            Status.OK, epoch, self._session, log.start_lsn, log.end_lsn, epoch_starts, fingerprints
        )

    def end_session(self) -> None:
        """End the replication session: reject appends until the leader starts a new one."""
        self._session = 0

    def append_now(self, item: AppendItem, done: Callable[[AppendResult], None]) -> bool:
        """Stage the leader's records in the journal, and call `done` once they are durable.

        This is the fast path, without a task, for the usual append that continues the log. For any
        other, or if the journal cannot take it, nothing changes and the result is False; the caller
        then uses `append`. The caller has checked the epoch, and that the replica's lock is free.
        """
        log = self._opened.log
        raw = item.raw
        is_next = item.session == self._session and self._agreed and item.lsn == log.end_lsn
        if not (is_next and item.whole) or self._pieces:
            return False

        def stored() -> None:
            if records:
                self._note_written(records)
            self._adopt_watermarks(item)
            done(AppendResult(Status.OK, item.epoch, log.end_lsn))

        records: list[Record] | None = None
        if not raw:
            stored()
            return True
        try:
            records = self._writer.stage_copy(raw, min(item.high_watermark, item.lsn), stored)
        except BadCopy:  # `append` reports it.
            return False
        return records is not None

    async def append(self, item: AppendItem) -> AppendResult:
        """Store the leader's records. The caller holds the replica's lock and checked the epoch.

        Raises:
            CommittedLost: the append would discard committed records.
            LogFailed: the disk failed.
        """
        if item.session != self._session:
            return AppendResult(Status.AGAIN, item.epoch)
        log = self._opened.log
        try:
            status = await self._follow(item)
        except DiskFull:
            status = Status.FULL
        except (BadCopy, CorruptRecord) as error:
            status = self._reject(str(error))
        if status is Status.FULL:
            # Free space by following the leader's retention, even though the live state that it
            # rewrote may not have arrived yet.
            self._leader_start_lsn = item.start_lsn
            self._wake.set()
        return AppendResult(status, item.epoch, log.end_lsn)

    async def _follow(self, item: AppendItem) -> Status:
        """Store an append. A session's first append also makes this log match the leader's."""
        log = self._opened.log
        if not self._agreed:
            self._check_committed(item)
            if item.reset is not None:
                if item.forked_lsn is not None and item.forked_lsn < log.end_lsn:
                    await self._save_tail(self._committed_lsn)
                return self._reset_log(item.reset)
            await self._cut(item)
            self._agreed = True
        if item.lsn != log.end_lsn:
            return self._reject(f"they begin at lsn {item.lsn}, not {log.end_lsn}")
        if not await self._take(item):
            return Status.FULL
        self._adopt_watermarks(item)
        return Status.OK

    def _reset_log(self, plain: PlainPoint) -> Status:
        """Arrange for this follower's log to be emptied and restarted at the leader's log start.

        This is needed when the leader has already deleted the records that the follower lacks.
        """
        self.end_session()
        self.reset_at = Point(plain.lsn, plain.offset, plain.position, plain.ts_ms)
        return Status.AGAIN

    def _reject(self, why: str) -> Status:
        """Log why an append is refused, and end the session so that the leader starts a new one."""
        logger.warning("partition %s: rejected records from the leader: %s", self._name, why)
        self.end_session()
        return Status.AGAIN

    @property
    def _committed_lsn(self) -> int:
        """The highest LSN known to be committed, in this run or from the saved watermarks."""
        return max(self.high_watermark, self._watermarks.committed.value)

    def _check_committed(self, item: AppendItem) -> None:
        """Raise CommittedLost if the leader lacks committed records of this log."""
        committed_lsn = self._committed_lsn
        shared_lsn = item.lsn
        # A log that was just reset shares no epoch with the leader, but has nothing to lose.
        if item.forked_lsn is not None and committed_lsn > self._opened.log.start_lsn:
            shared_lsn = min(shared_lsn, item.forked_lsn)
        if shared_lsn < committed_lsn:
            raise CommittedLost(
                f"{self._name}: the log diverges from the leader of epoch {item.epoch} at lsn"
                f" {shared_lsn}, but everything up to {committed_lsn} was committed: a node was"
                " rolled back, an election was unclean, or power failed with fsync = periodic",
                0 if item.fork_is_inexact else shared_lsn,
            )

    async def _cut(self, item: AppendItem) -> None:
        """Remove the records that the leader lacks, after saving a copy of them."""
        log = self._opened.log
        if item.lsn < log.end_lsn:
            await self._save_tail(item.lsn)
            await self._env.threads.run(log.sync)  # A later sync would raise the watermarks again.
            await self._env.threads.run(self._watermarks.lower, item.lsn)
            logger.info(
                "partition %s: truncating the log from lsn %d to %d to match the leader of epoch"
                " %d",
                self._name,
                log.end_lsn,
                item.lsn,
                item.epoch,
            )
            await self._env.threads.run(log.truncate, item.lsn)
            self._opened.epochs.truncate(item.lsn)
            self._applier.forget()

    async def _save_tail(self, lsn: int) -> None:
        """Save a copy of the records from `lsn` on, if they hold any changes to events."""
        saved = await self._env.threads.run(save_tail, self._plan, self._opened.log, lsn)
        if saved is not None:
            logger.warning(
                "partition %s: discarding records not known to be committed; a copy is in %s",
                self._name,
                saved,
            )

    async def _take(self, item: AppendItem) -> bool:
        """Write and sync the records. Return False if the disk lacks space for some.

        A record that is too large for one append arrives in pieces, and is written with the last.
        """
        self._pieces.append(item.raw)
        if not item.whole:
            return True
        raw = b"".join(self._pieces)
        self._pieces.clear()
        if not raw:
            return True
        await self._writer.write_copy(raw, min(item.high_watermark, item.lsn), self._note_written)
        return self._opened.log.end_lsn == item.lsn + len(raw)

    def _note_written(self, records: Sequence[Record]) -> None:
        """Pass newly stored records to the history of epochs, and to the applier's cache."""
        for record in records:
            self._opened.epochs.note_record(record)
        self._applier.written(records)

    def _adopt_watermarks(self, item: AppendItem) -> None:
        """Adopt the leader's high watermark and log start, and apply newly committed records."""
        committed = min(item.high_watermark, self._opened.log.end_lsn)
        is_news = not self.has_caught_up or not (
            item.start_lsn == self._leader_start_lsn == self._rewritten_below_lsn
        )
        if is_news and self._has_all(item):
            self.has_caught_up = True
            if item.start_lsn > self._rewritten_below_lsn:
                self._wake.set()
            # Adopt the log start only after catching up. Retention copies the live state of deleted
            # segments to the end of the log, and we must have those copies before we delete.
            self._leader_start_lsn = self._rewritten_below_lsn = item.start_lsn
        if committed > self.high_watermark:
            self.high_watermark = committed
            if committed - self._opened.state.applied_lsn > _APPLY_BYTES:
                self._wake.set()
            else:
                self._plan.loop.background.soon(self._apply_now)

    def _apply_now(self) -> None:
        """Apply cached committed records in this callback, and wake the task for any other work."""
        if self._is_task_idle and not self._checkpointer.is_lagging:
            with suppress(CorruptRecord):  # The task finds it too.
                self._applier.apply_cached(self.high_watermark)
            self.reads.applied()
            self._checkpointer.changed()
        if (
            self._opened.state.applied_lsn < self.high_watermark
            or self._opened.log.start_lsn < self._leader_start_lsn
        ):
            self._wake.set()

    def _has_all(self, item: AppendItem) -> bool:
        """Return whether this follower is certain to hold every committed record.

        A restarted leader may report a high watermark that is too low. The answer is therefore
        False until the leader has committed a record in its current epoch.
        """
        epoch_starts = self._opened.epochs.epoch_starts
        if not epoch_starts or epoch_starts[-1].epoch != item.epoch:
            return False
        return epoch_starts[-1].lsn < item.high_watermark <= self._opened.log.end_lsn

    async def _drop_segments(self) -> None:
        """Delete the segments that the leader has deleted and that a checkpoint covers.

        A full disk has no space for a checkpoint. The next start can rebuild the state instead.
        """
        log = self._opened.log
        state = self._opened.state
        if state.saved_lsn < self._leader_start_lsn <= state.applied_lsn:
            # Checkpoint now. An idle partition would not call this again after its next checkpoint.
            await self.save()
        limit_lsn = min(self._leader_start_lsn, state.saved_lsn)
        if limit_lsn < self._rewritten_below_lsn <= state.applied_lsn and not log.has_space():
            limit_lsn = self._rewritten_below_lsn
        ends = [segment.end.lsn for segment in log.segments()[:-1] if segment.end.lsn <= limit_lsn]
        if not ends:
            return
        lsn = ends[-1]
        reached = state.dedup_expired_lsn
        if reached < lsn and log.has_space():  # dedup expiry reads the ids from these segments
            await self.save()
            if reached < state.dedup_expired_lsn < lsn:
                self._wake.set()
                return
        gone = await self._env.threads.run(find_obsolete_entries, log, lsn)
        async with self._checkpointer.saving, self._lock:
            try:
                await self._env.threads.run(_drop, log, state.carried, gone, lsn)
            except DiskFull:
                return
        state.index.on_change()
        state.timers.forget_cancelled(gone.cancels, lsn)
        start = log.segments()[0].start
        self._opened.epochs.begin_at(start.lsn)
        state.trimmed_position = max(state.trimmed_position, start.position)

    def _sweep_views(self) -> None:
        """Drop obsolete timers and expire old deduplication entries before a checkpoint."""
        state = self._opened.state
        state.timers.sweep(self._env.clock.now_ms())
        state.slide_window(state.applied_clock_ms, self._plan.options.dedup_window_ms)


def _drop(log: Log, carried: CarryIndex, gone: ObsoleteEntries, lsn: int) -> None:
    """Delete the segments below `lsn`, and the index rows of their CARRY records. Blocking I/O."""
    log.sync()  # the rewritten live state must be durable first
    log.drop_before(lsn)
    if log.has_space():  # leftover rows are harmless
        carried.forget(gone.carries)


def first_corrupt_lsn(corruption: LogCorrupt | CorruptRecord) -> int:
    """Return the LSN of the first corrupt record."""
    return corruption.recovery.end_lsn if isinstance(corruption, LogCorrupt) else corruption.lsn
