"""One replica of a partition on this node, and its changes of role.

A replica follows until the metadata names this node as leader. It leads until it learns of a newer
epoch, and is then reopened from disk as a follower. It never leads an epoch twice, even after a
restart, because it may have sent records that it had not yet synced.
"""

import logging
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

import trio

from chronosdb.node.integrity.quarantine import Manifest, move_aside, quarantine
from chronosdb.node.integrity.watermarks import LogWatermarks, Watermarks
from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.epochs import Extent
from chronosdb.node.partition.views.erasures import forget_removal
from chronosdb.node.replication.assignment import Assignment, Propose
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.follower import CommittedLost, Follower, first_corrupt_lsn
from chronosdb.node.replication.follower_reads import FollowerReads
from chronosdb.node.replication.isr import IsrTracker
from chronosdb.node.replication.leader import LeaderContext, Leadership, reserve_epoch_record
from chronosdb.node.replication.messages import (
    AppendItem,
    AppendResult,
    BeginItem,
    BeginResult,
    Status,
    Trust,
)
from chronosdb.node.replication.repair import (
    ReadErrorGrace,
    Repairer,
    ReplicaFault,
    repair_closed,
    until_corrupt,
)
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.wal import CorruptRecord, DiskFull, Log, LogCorrupt, Point, UnreadableTail

#: Interval between checks of a full disk.
_SPACE_POLL_S: Final = 1.0

logger = logging.getLogger(__name__)

#: Delay between attempts to recover from a fault.
_PAUSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ReplicaContext:
    """The node-wide state that all replicas share."""

    threads: Threads
    leader: LeaderContext
    propose: Propose
    lag_max_s: float
    fences: Fences
    fences_lock: trio.Lock
    #: Topic names, by directory, of replicas that wait to be recorded in the fences.
    arriving: dict[str, str]
    repairer: Repairer
    watermarks: Watermarks
    agenda: Agenda
    #: Tells whether a node has announced its stop, and has not returned since.
    has_stopped: Callable[[str], bool]

    def in_sync(self, identity: PartitionId, assignment: Assignment, name: str) -> IsrTracker:
        """Create the ISR tracker for a new leader epoch."""
        return IsrTracker(
            identity,
            assignment,
            me=self.leader.me,
            lag_max_s=self.lag_max_s,
            propose=self.propose,
            name=name,
            agenda=self.agenda,
            has_stopped=self.has_stopped,
        )

    async def wait_for_space(self, log: Log, lock: LogLock, refuse: Callable[[], None]) -> None:
        """Wait until the disk has space for a new leader's first record.

        While waiting, periodically call the `refuse` callback to decline leadership.
        """
        while True:
            refuse()
            await trio.sleep(_SPACE_POLL_S)
            async with lock:
                with suppress(DiskFull):
                    await self.threads.run(reserve_epoch_record, log, self.leader.me)
                    return

    async def note_held(self, name: str, topic: str) -> None:
        """Durably record that this node hosts a replica, before it acknowledges any records.

        Raises:
            DiskFull: the replica was not recorded.
        """
        if name in self.fences.topics:
            return
        self.arriving[name] = topic
        try:
            async with self.fences_lock:
                if name not in self.fences.topics:
                    await self.threads.run(self.fences.mark_held, dict(self.arriving))
        finally:
            self.arriving.pop(name, None)

    async def note_incomplete(self, name: str) -> None:
        """Note that a replica lacks, or is about to lose, committed records. Raises DiskFull."""
        async with self.fences_lock:
            await self.threads.run(self.fences.mark_incomplete, name)

    async def note_overtaken(self, name: str) -> None:
        """Note that retention has deleted the records that a replica lacks. Raises DiskFull."""
        async with self.fences_lock:
            await self.threads.run(self.fences.mark_overtaken, name)

    async def note_unverified(self, name: str) -> None:
        """Note that a replica may lack records that it acknowledged. Raises DiskFull."""
        async with self.fences_lock:
            await self.threads.run(self.fences.mark_unverified, [name])

    async def note_complete(self, name: str) -> None:
        """Durably mark a replica as holding all committed records. Does nothing on a full disk."""
        if self.fences.trust(name) is not Trust.WITNESS:
            async with self.fences_lock:
                with suppress(DiskFull):
                    await self.threads.run(self.fences.mark_complete, name)


class Replica:
    """A local replica of a partition. It is never both a follower and the leader."""

    def __init__(
        self, context: ReplicaContext, plan: OpenPartition, assignment: Assignment
    ) -> None:
        identity = plan.identity
        self.identity = identity
        self.assignment = assignment
        self._context = context
        self._plan = plan
        self._name = f"{identity.topic}/{identity.partition}"
        self._key = identity.directory
        self._open: OpenReplica | None = None
        #: The newest epoch seen in any message.
        self._seen = assignment.epoch
        #: The last epoch that this replica led, or may have led before a restart.
        self._led = 0
        #: Guards changes to the log and the role.
        self._lock = plan.log_lock
        self._follower: Follower | None = None
        self._leadership: Leadership | None = None
        #: Set and replaced when the role has changed or may have to.
        self._changed = trio.Event()
        self._stopping = False
        #: Whether the replica is to stop when its leadership ends. A stopping node then saves
        #: reopening the log, which is most of what a transfer costs.
        self.stops_with_leadership = False
        #: Until this time, a former leader may still have its node lease.
        self.old_lease_end_s = -inf
        self._high_watermark = 0
        committed_lsn = partial(Replica._committed_lsn, weakref.proxy(self))
        self.watermarks = LogWatermarks(context.watermarks, identity.log_id, committed_lsn)
        #: The current fault, if any: the log is corrupt, the disk is full, or the leader has lost
        #: committed records.
        self._fault: ReplicaFault | None = None
        #: The last epoch whose leader offered records while this replica had a fault. If that is
        #: the current epoch, the log can be quarantined, because that leader will send it again.
        self._wanted_by = 0
        self._read_error_grace = ReadErrorGrace()
        #: Set when the log has been closed, after `stop` or `drop`.
        self.closed = trio.Event()

    # Called by the replica manager.

    async def open(self) -> None:
        """Open or create the log. Corruption or a full disk is noted and retried later."""
        is_new = not self._plan.env.disk.exists(self._plan.directory)
        was_lost = is_new and self._context.fences.was_held(self._key)
        try:
            if was_lost and self._context.leader.me in self.assignment.isr:
                await self._context.note_incomplete(self._key)  # acknowledged records may be gone
            await self._open_log(0)
            await self._context.note_held(self._key, self.identity.topic)
        except DiskFull as error:
            await self._shut()
            self._fault = error
        if not is_new:
            # Any epoch that this replica led was fenced first. The local metadata may be stale.
            self._led = self.floor

    async def run(self) -> None:
        """Follow or lead until stopped, then close the log.

        Raises:
            LogFailed: the disk failed.
        """
        while not self._stopping:
            if self._fault is not None:
                await self._recover(self._fault)
            elif self._may_lead:
                await self._lead()
            else:
                await self._follow()
        await self._close()

    def assign(self, assignment: Assignment) -> None:
        """Adopt the partition's new leader, replicas and ISR from the metadata."""
        if assignment.version < self.assignment.version:
            return
        self.assignment = assignment
        leader = self._leadership
        if leader is not None:
            if (assignment.leader, assignment.epoch) == (self._context.leader.me, leader.epoch):
                leader.assign(assignment)
            else:
                leader.depose(
                    f"epoch {assignment.epoch} is led by {assignment.leader or 'no node'}"
                )
        elif assignment.epoch <= self._used_epoch:
            # The replica was fenced at this epoch before a restart, so it cannot lead it.
            self._call_election()
        self.see(assignment.epoch)

    def stop(self) -> None:
        """Stop the replica gracefully: finish the queued writes and write a checkpoint."""
        self._stopping = True
        if self._leadership is not None:
            self._leadership.stop()
        self._change()

    def drop(self) -> None:
        """Stop a removed replica without waiting for commits, as its followers may be gone."""
        self._stopping = True
        if self._leadership is not None:
            self._leadership.depose("the replica was removed from this node")
        self._change()

    @property
    def partition(self) -> Partition | None:
        """The partition if this node leads and serves it, otherwise None."""
        return None if self._leadership is None else self._leadership.partition

    @property
    def leadership(self) -> Leadership | None:
        """This replica's leader role, even if it is not serving yet; None on a follower."""
        return self._leadership

    @property
    def follower_reads(self) -> FollowerReads | None:
        """Read access to this replica while it is a follower without a fault, otherwise None."""
        if self._follower is None or self._fault is not None or self._stopping:
            return None
        return self._follower.reads

    @property
    def floor(self) -> int:
        """The lowest leader epoch from which this replica accepts requests. It never decreases."""
        known = 0 if self._open is None else self._open.epochs.last
        return max(self._seen, known, self._context.fences.epoch(self._key))

    @property
    def log(self) -> Log | None:
        """The log; None while it is being opened."""
        return None if self._open is None else self._open.log

    @property
    def opened(self) -> OpenReplica | None:
        """The log and its derived state; None unless the log is open."""
        return self._open

    @property
    def log_lock(self) -> LogLock:
        """The lock that is held for every change to the log."""
        return self._lock

    @property
    def is_corrupt(self) -> bool:
        """Whether the replica is waiting for repair or quarantine."""
        return self._fault is not None and not isinstance(self._fault, DiskFull)

    @property
    def high_watermark(self) -> int:
        """The LSN below which all records are committed. It falls only on quarantine."""
        self._high_watermark = max(self._high_watermark, self._committed_lsn())
        return self._high_watermark

    def _committed_lsn(self) -> int:
        """Return the replica's high watermark as leader or follower. Safe in any thread."""
        role = self._leadership or self._follower
        return 0 if role is None else role.high_watermark

    # Requests from other nodes.

    def see(self, epoch: int) -> None:
        """Reject leaders older than `epoch` from now on, and step down if this replica is one."""
        self._seen = max(self._seen, epoch)
        if self._leadership is not None and self._leadership.epoch < epoch:
            self._leadership.depose(f"superseded by epoch {epoch}")
        if self.assignment.epoch < self.floor:
            # The election for the newer epoch may have been abandoned.
            self._call_election()
        self._change()

    async def begin(self, item: BeginItem) -> BeginResult:
        """Start a replication session, unless the leader is outdated or we cannot follow yet."""
        if item.epoch < self.floor:
            return BeginResult(Status.STALE, self.floor)
        self.see(item.epoch)
        async with self._lock:
            if item.epoch < self.floor:
                return BeginResult(Status.STALE, self.floor)
            if self._follower is None:
                self._wanted_by = item.epoch
            elif item.version <= self.assignment.version:
                return self._follower.begin(item.epoch)
            return BeginResult(Status.AGAIN, self.floor)

    def append_now(self, item: AppendItem, done: Callable[[AppendResult], None]) -> bool:
        """Try the fast path for an append, in a turn of the commit loop, without a task.

        Return False, with nothing changed, if the caller must use `append` instead.
        """
        follower = self._follower
        return (
            follower is not None
            and not (self._lock.is_held or item.regressed or item.epoch < self.floor)
            and self._context.fences.trust(self._key) is Trust.WITNESS
            and follower.append_now(item, done)
        )

    async def append(self, item: AppendItem) -> AppendResult:
        """Store a leader's records under the log's lock, and update how far we are trusted.

        If the leader lacks records that we know to be committed, that becomes the replica's fault.
        """
        async with self._lock:
            if item.epoch < self.floor:
                return AppendResult(Status.STALE, self.floor)
            if self._follower is None:
                return AppendResult(Status.AGAIN, self.floor)
            try:
                if item.regressed:
                    await self._context.note_unverified(self._key)
                response = await self._follower.append(item)
            except DiskFull:
                return AppendResult(Status.FULL, self.floor)
            except CommittedLost as error:
                self._follower.end_session()
                self._fault = error
                self._wanted_by = item.epoch
                self._change()
                return AppendResult(Status.AGAIN, self.floor)
            if self._follower.has_caught_up:
                await self._context.note_complete(self._key)
            if self._follower.reset_at is not None:
                self._change()
            return response

    async def position(self, epoch: int) -> tuple[int, int, Trust] | None:
        """Report how up to date this replica's log is, for the election of `epoch`.

        The result is the last epoch, the end LSN, and whether records may have been lost. It is
        None if the log is unusable, or about to close. If this replica still leads an older epoch,
        the call waits until it has stepped down.
        """
        if self.stops_with_leadership:
            return None
        while self._leadership is not None and self._leadership.epoch < epoch:
            await self._changed.wait()
        async with self._lock:
            could_not_lead = isinstance(self._fault, CorruptRecord | DiskFull)
            if self._open is None or self._stopping or could_not_lead:
                return None
            periodic = self._plan.options.fsync == "periodic"
            log = self._open.log
            trust = self._context.fences.trust(self._key)
            return self._open.epochs.last, log.end_lsn if periodic else log.synced_lsn, trust

    # Role changes.

    @property
    def _may_lead(self) -> bool:
        """Whether the metadata names this node as leader, in a current epoch that is unused."""
        assignment = self.assignment
        is_mine = assignment.leader == self._context.leader.me
        return is_mine and assignment.epoch > self._used_epoch and assignment.epoch >= self.floor

    @property
    def _used_epoch(self) -> int:
        """The newest epoch that this replica has led or has records of.

        The replica may become leader only in a higher epoch.
        """
        return max(self._led, 0 if self._open is None else self._open.epochs.last)

    def _change(self) -> None:
        """Wake every task that waits for a change of role or state."""
        self._changed.set()
        self._changed = trio.Event()

    async def _follow(self) -> None:
        """Act as follower until elected or stopped, or until the log needs a reset or recovery."""
        follower = self._follower
        fault = self._fault
        assert follower is not None and self._open is not None  # noqa: PT018
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run, follower)
            if fault is not None:
                nursery.start_soon(self._wait_for_space, self._open.log)
            while not (self._stopping or self._fault is not fault or follower.reset_at):
                if self._may_lead and fault is None:
                    break
                await self._changed.wait()
            nursery.cancel_scope.cancel()
        if isinstance(self._fault, CorruptRecord):
            async with self._lock:
                await self._shut()
        elif follower.reset_at is not None and not self._stopping:
            await self._reset_log(follower, follower.reset_at)

    async def _run(self, follower: Follower) -> None:
        """Run the follower, and record the corrupt record that ends it as the fault."""
        self._fault = await until_corrupt(follower)
        self._change()

    async def _wait_for_space(self, log: Log) -> None:
        """Wait until the disk has free space again, then clear the replica's disk-full error."""
        await self._context.wait_for_space(log, self._lock, self._call_election)
        if isinstance(self._fault, DiskFull):
            self._fault = None
        self._change()

    async def _reset_log(self, follower: Follower, start: Point) -> None:
        """Empty the log so that it begins at `start`, like the leader's. Skip on a full disk."""
        assert self._open is not None
        logger.log(
            logging.WARNING
            if self._open.log.end_lsn
            else logging.INFO,  # A new replica loses nothing.
            "partition %s: the log ends at lsn %d, but the leader's starts at %d; discarding the"
            " local log and replicating it again",
            self._name,
            self._open.log.end_lsn,
            start.lsn,
        )
        try:
            async with self._lock:
                if self._open.log.end_lsn < start.lsn:
                    await self._context.note_overtaken(self._key)
                else:
                    await self._context.note_incomplete(self._key)
                await self._context.threads.run(self._open.log.reset, start)
                known_lsn = max(self.high_watermark, start.lsn)
                self._follower = None
                await self._context.threads.run(self._open.log.close)
                await self._open_log(known_lsn)
        except DiskFull as error:
            logger.warning("partition %s: cannot reset the log, will retry: %s", self._name, error)
            follower.reset_at = None  # the leader will ask again
            await trio.sleep(_PAUSE_S)

    async def _lead(self) -> None:
        """Lead until deposed or stopped. Unless stopped, then reopen the log as a follower."""
        async with self._lock:
            # The state may have changed during the wait for the lock.
            if not self._may_lead or self._stopping or self._fault is not None:
                return
            assert self._open is not None
            known_lsn = self.high_watermark
            self._follower = None
            self._led = self.assignment.epoch
            self._leadership = leader = self._new_leadership(self._open, known_lsn)
        await leader.run(self.old_lease_end_s)
        async with self._lock:
            known_lsn = self.high_watermark
            self._open = self._leadership = None
            leader.dispose()
            self._stopping |= self.stops_with_leadership
            if not self._stopping:
                await self._open_log(known_lsn)
                self._fault = self._fault or leader.fault
            self._change()

    def _new_leadership(self, opened: OpenReplica, known_lsn: int) -> Leadership:
        context = self._context
        return Leadership(
            context.leader,
            self._plan,
            opened,
            context.in_sync(self.identity, self.assignment, self._name),
            name=self._name,
            high_watermark=known_lsn,
            on_committed=partial(context.note_complete, self._key),
        )

    async def _recover(self, fault: ReplicaFault) -> None:
        """Try once to recover from a full disk, corruption, or divergence from the leader."""
        if isinstance(fault, DiskFull):
            if self._open is not None:
                await self._follow()
                return
            self._call_election()
            await self._pause()
            async with self._lock:
                await self.open()
            return
        if isinstance(fault, CommittedLost):
            if self._wanted_by < self.floor:
                self._fault = None  # the next leader may have the records
                if self._open is None:  # a full disk interrupted the quarantine
                    async with self._lock:
                        await self._open_log(self.high_watermark)
                return
        elif await self._try_repair(fault):
            if self.assignment.epoch <= self._led:
                self._call_election()
            return
        must_be_copied = self._open is None or isinstance(fault, CommittedLost)
        self._read_error_grace.note(fault)
        is_permanent = self._read_error_grace.is_over(fault)
        if not (must_be_copied and is_permanent and await self._try_quarantine(fault)):
            self._call_election()
            await self._pause()

    async def _try_repair(self, corruption: LogCorrupt | CorruptRecord) -> bool:
        """Try to repair the first corrupt record, and return whether it worked."""
        if isinstance(corruption, UnreadableTail):
            async with self._lock:
                await self._shut()
        opened = self._open
        follower = self._follower
        if opened is not None and follower is not None:
            is_intact = follower.is_over(corruption) or await self.repair_record(
                opened, first_corrupt_lsn(corruption)
            )
            self._fault = None if is_intact else self._fault
            return is_intact
        replicas = self.assignment.replicas
        if not await repair_closed(
            self._context.repairer, self._plan, replicas, corruption, self._lock
        ):
            return False
        async with self._lock:
            await self._open_log(self.high_watermark)
            # As in `open`: any epoch that this replica led was fenced first.
            self._led = max(self._led, self.floor)
        return True

    async def repair_record(self, opened: OpenReplica, lsn: int) -> bool:
        """Try to repair the record at `lsn`, and return whether it is intact now."""
        log = opened.log
        mine = Extent(log.start_lsn, log.end_lsn, opened.epochs.epoch_starts)
        try:
            is_intact = await self._context.repairer.repair(
                self.identity, self.assignment.replicas, log, mine, lsn=lsn, lock=self._lock
            )
        except UnreadableTail as error:
            logger.warning("partition %s: reopening the log to repair it: %s", self._name, error)
            if self._leadership is not None:
                self._leadership.report_corruption(error)
            elif not isinstance(self._fault, CommittedLost):
                self._fault = error
                self._change()
            return False
        if is_intact and opened.state.erasures.end_lsn:
            # The other replica may not have removed the erased bytes yet.
            opened.state.erasures.redo()
            await self._context.threads.run(forget_removal, self._plan.store)
        opened.state.index.on_change()  # A repair also brings a split's copies back.
        return is_intact

    async def _try_quarantine(self, why: Exception) -> bool:
        """Quarantine the log if it can be copied again from the leader; return True if done."""
        threads = self._context.threads
        try:
            async with self._lock:
                if self._wanted_by < self.floor:
                    return False
                # A replica that diverged is only marked unverified, because it has lost nothing
                # that the leader has. If two such replicas were marked incomplete, they would block
                # every election.
                diverged = isinstance(why, CommittedLost)
                await (
                    self._context.note_unverified if diverged else self._context.note_incomplete
                )(self._key)
                await self._shut()
                aside = await threads.run(self._move_aside, why)
                self._high_watermark = 0
                self._context.repairer.repairs.quarantined += 1
                logger.error(
                    "partition %s: the log is unusable (%s); it was %s and will be copied again"
                    " from the leader",
                    self._name,
                    why,
                    f"quarantined as {aside}" if aside else "deleted",
                )
                await self._open_log(0)
        except DiskFull as error:
            logger.warning(
                "partition %s: cannot quarantine the log, will retry: %s", self._name, error
            )
            return False
        return True

    def _move_aside(self, why: Exception) -> str | None:
        """Quarantine the closed log's directory (blocking I/O); return the new path, if any."""
        env = self._plan.env
        directory = self._plan.directory
        if not env.disk.exists(directory):  # An operator has deleted the damaged log.
            aside = None
        elif isinstance(why, CommittedLost):
            manifest = Manifest(self.identity.topic, why.lsn, env.clock.now_ms())
            aside = quarantine(env.disk, directory, manifest)
        else:
            aside = move_aside(env.disk, directory, env.clock.now_ms())
        self.watermarks.lower(0)
        return aside

    async def _shut(self) -> None:
        """Close the log and discard its derived state."""
        opened = self._open
        self._open = None
        self._follower = None
        if opened is not None:
            await self._context.threads.run(opened.log.close)

    def _call_election(self) -> None:
        """Request a new election if the metadata names this node as the leader."""
        assignment = self.assignment
        identity = self.identity
        leader = self._context.leader
        if assignment.leader == leader.me:
            leader.lease.refused(identity.topic_id, identity.partition, assignment.epoch)

    async def _pause(self) -> None:
        """Wait for the retry delay, or until the replica is stopped."""
        with trio.move_on_after(_PAUSE_S):
            while not self._stopping:
                await self._changed.wait()

    async def _open_log(self, known_lsn: int) -> None:
        """Open the log as a follower, or record the fault that prevents it."""
        self._open = self._follower = None
        try:
            opened = await self._context.threads.run(self._plan.open_replica, known_lsn)
            await self._check_length(opened)
        except (LogCorrupt, CorruptRecord, DiskFull) as error:
            logger.warning("partition %s: cannot open the log, will retry: %s", self._name, error)
            self._fault = error
        else:
            self._fault = None
            self._follow_from(opened, known_lsn)

    async def _check_length(self, opened: OpenReplica) -> None:
        """Check whether the log is shorter than at its last fsync, then start tracking fsyncs.

        A shorter log has lost records, so the replica is durably marked as incomplete.

        Raises:
            DiskFull: the replica could not be marked. The log has been closed.
        """
        log = opened.log
        last_epoch = opened.epochs.last
        has_lost = log.end_lsn < opened.checkpointed_lsn or self.watermarks.is_ahead_of(
            last_epoch, log.end_lsn
        )
        if has_lost and self._context.fences.trust(self._key) is Trust.WITNESS:
            logger.warning(
                "partition %s: records were lost: the log ends at lsn %d, but was synced up to"
                " %d; this replica does not count in elections until it has caught up",
                self._name,
                log.end_lsn,
                max(self.watermarks.synced.value, opened.checkpointed_lsn),
            )
            try:
                await self._context.note_incomplete(self._key)
            except DiskFull:
                await self._context.threads.run(log.close)
                raise
        await self._context.threads.run(self.watermarks.track, log, last_epoch)

    def _follow_from(self, opened: OpenReplica, known_lsn: int) -> None:
        self._open = opened
        self._follower = Follower(
            self._plan,
            opened,
            name=self._name,
            lock=self._lock,
            high_watermark=max(known_lsn, opened.state.applied_lsn),
            watermarks=self.watermarks,
        )

    async def _close(self) -> None:
        """Checkpoint and close a follower's log. A leader has already closed its own."""
        async with self._lock:
            follower, self._follower = self._follower, None
            if follower is not None and self._open is not None:
                await self._plan.loop.closing.checkpoint(follower.finish)
                await self._context.threads.run(self._open.log.close)
            self._open = None
        self.closed.set()
