"""One replica of a partition on this node, and its changes of role.

One copy of a partition on this node: who it is now, and how it becomes something else.

It follows until the metadata say that this node leads, then leads until it hears of a newer epoch, then is
opened anew as a follower, with what is on disk and nothing else. No epoch is led twice: not after a
restart either, for what was sent in it may not have been on this disk yet.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from chronosdb.node.integrity.quarantine import Manifest, move_aside, quarantine
from chronosdb.node.integrity.watermarks import LogWatermarks, Watermarks
from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.epochs import Extent
from chronosdb.node.replication.assignment import Assignment, Propose
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.follower import CommittedLost, Follower, first_corrupt_lsn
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
from chronosdb.node.runtime.environment import Threads
from chronosdb.wal import CorruptRecord, DiskFull, Log, LogCorrupt, Point, UnreadableTail

#: Between two looks whether a full disk has room.
_ROOM_S: Final = 1.0

logger = logging.getLogger(__name__)

#: Between two attempts.
_PAUSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ReplicaContext:
    """The node, as its copies see it."""

    threads: Threads
    term: LeaderContext
    propose: Propose
    lag_max_s: float
    fences: Fences
    #: Held by who changes the fences.
    promising: trio.Lock
    #: Copies that are being opened and of which the fences do not know yet.
    arriving: dict[str, str]
    repairer: Repairer
    watermarks: Watermarks

    def in_sync(self, identity: PartitionId, assignment: Assignment, name: str) -> IsrTracker:
        """The ISR during a term that begins here."""
        return IsrTracker(
            identity,
            assignment,
            me=self.term.me,
            lag_max_s=self.lag_max_s,
            propose=self.propose,
            name=name,
        )

    async def wait_for_space(self, log: Log, lock: trio.Lock, refuse: Callable[[], None]) -> None:
        """Wait until a term could begin in a log, and `refuse` to lead meanwhile; then the space is kept.

        Whoever changes the log holds the lock.
        """
        while True:
            refuse()
            await trio.sleep(_ROOM_S)
            async with lock:
                with suppress(DiskFull):
                    await self.threads.run(reserve_epoch_record, log, self.term.me)
                    return

    async def note_held(self, name: str, topic: str) -> None:
        """Note that there is this copy, before it acknowledges anything. Those that come together cost one write.

        Raises:
            DiskFull: it is not noted.
        """
        if name in self.fences.topics:
            return
        self.arriving[name] = topic
        try:
            async with self.promising:
                if name not in self.fences.topics:
                    await self.threads.run(self.fences.hold, dict(self.arriving))
        finally:
            self.arriving.pop(name, None)

    async def note_incomplete(self, name: str) -> None:
        """Note that a copy is about to lack something that was committed. Raises DiskFull: it is not noted."""
        async with self.promising:
            await self.threads.run(self.fences.mark_incomplete, name)

    async def note_unverified(self, name: str) -> None:
        """Note that a replica may lack records that it acknowledged. Raises DiskFull."""
        async with self.promising:
            await self.threads.run(self.fences.mark_unverified, [name])

    async def note_complete(self, name: str) -> None:
        """Note that a copy has everything that was committed; on a full disk that is noted later."""
        if self.fences.trust(name) is not Trust.WITNESS:
            async with self.promising:
                with suppress(DiskFull):
                    await self.threads.run(self.fences.mark_complete, name)


class Replica:
    """One copy. Invariant: it either follows or leads; for moments, while it changes, neither."""

    def __init__(self, owner: ReplicaContext, plan: OpenPartition, assignment: Assignment) -> None:
        identity = plan.identity
        self.identity = identity
        self.assignment = assignment
        self._owner = owner
        self._plan = plan
        self._name = f"{identity.topic}/{identity.partition}"
        self._key = identity.directory
        self._open: OpenReplica | None = None
        #: The newest epoch that it was told of.
        self._seen = assignment.epoch
        #: The last epoch that it led, or may have led before a restart.
        self._led = 0
        #: Held by who changes the log, or whether it follows or leads.
        self._lock = trio.Lock()
        self._follower: Follower | None = None
        self._leadership: Leadership | None = None
        #: Set, and replaced, when it may have to become something else, or has.
        self._changed = trio.Event()
        self._stopping = False
        self._high_watermark = 0
        self.watermarks = LogWatermarks(owner.watermarks, identity.log_id, self._committed_lsn)
        #: What keeps it from following and leading: its log cannot be opened (then there is none), or
        #: read where the term had to, has no room for a term's first record, or has what its leader lost.
        self._trouble: ReplicaFault | None = None
        #: The last epoch whose leader wanted to send what this copy, in trouble, could not take.
        self._wanted_by = 0
        self._read_error_grace = ReadErrorGrace()
        #: Set when its log is closed, after `stop`.
        self.closed = trio.Event()

    # What the node wants.

    async def open(self) -> None:
        """Open the log, or make it; later, if it is damaged or the disk is full."""
        is_new = not self._plan.env.disk.exists(self._plan.directory)
        was_lost = is_new and self._owner.fences.was_held(self._key)
        try:
            if was_lost and self._owner.term.me in self.assignment.isr:
                await self._owner.note_incomplete(self._key)  # what it counts for may be gone
            await self._open_log(0)
            await self._owner.note_held(self._key, self.identity.topic)
        except DiskFull as error:
            await self._shut()
            self._trouble = error
        if not is_new:
            # Whoever was elected had promised before. The metadata known here may be old.
            self._led = self.floor

    async def run(self) -> None:
        """Follow and lead, until stopped; the log is closed then.

        Raises:
            LogFailed: the disk failed.
        """
        while not self._stopping:
            if self._trouble is not None:
                await self._mend(self._trouble)
            elif self._may_lead:
                await self._lead()
            else:
                await self._follow()
        await self._close()

    def assign(self, assignment: Assignment) -> None:
        """The metadata have changed."""
        if assignment.version < self.assignment.version:
            return
        self.assignment = assignment
        term = self._leadership
        if term is not None:
            if (assignment.leader, assignment.epoch) == (self._owner.term.me, term.epoch):
                term.assign(assignment)
            else:
                term.depose(f"epoch {assignment.epoch} is led by {assignment.leader or 'nobody'}")
        elif assignment.epoch <= self._used_epoch:
            # It had promised this epoch before it was restarted, and was elected in it only now.
            self._call_election()
        self.see(assignment.epoch)

    def stop(self) -> None:
        """Finish what is queued, save the views, and let `run` return."""
        self._stopping = True
        if self._leadership is not None:
            self._leadership.stop()
        self._change()

    def drop(self) -> None:
        """Let `run` return at once: there may be nobody left to commit with."""
        self._stopping = True
        if self._leadership is not None:
            self._leadership.depose("it is not held here any more")
        self._change()

    @property
    def partition(self) -> Partition | None:
        """The partition, while this node serves it."""
        return None if self._leadership is None else self._leadership.partition

    @property
    def leadership(self) -> Leadership | None:
        """The term, while this node leads, if it does not serve yet."""
        return self._leadership

    @property
    def floor(self) -> int:
        """Leaders of epochs below this are refused. Invariant: never falls."""
        known = 0 if self._open is None else self._open.epochs.last
        return max(self._seen, known, self._owner.fences.epoch(self._key))

    @property
    def log(self) -> Log | None:
        """The log; None while it is being opened."""
        return None if self._open is None else self._open.log

    @property
    def opened(self) -> OpenReplica | None:
        """The log and what is known from it; None while it is being opened, or cannot be."""
        return self._open

    @property
    def log_lock(self) -> trio.Lock:
        """Held while the log is truncated or replaced."""
        return self._lock

    @property
    def is_corrupt(self) -> bool:
        """Whether it waits to be mended, or copied anew."""
        return self._trouble is not None and not isinstance(self._trouble, DiskFull)

    @property
    def high_watermark(self) -> int:
        """Below this everything is known to be committed. Invariant: falls only with all the log."""
        self._high_watermark = max(self._high_watermark, self._committed_lsn())
        return self._high_watermark

    def _committed_lsn(self) -> int:
        """Return the high watermark of the current role. Safe in any thread."""
        role = self._leadership or self._follower
        return 0 if role is None else role.high_watermark

    # What other nodes want.

    def see(self, epoch: int) -> None:
        """There is, or may be, a leader of this epoch: older ones are refused from now on."""
        self._seen = max(self._seen, epoch)
        if self._leadership is not None and self._leadership.epoch < epoch:
            self._leadership.depose(f"there is epoch {epoch}")
        if self.assignment.epoch < self.floor:
            # Should nobody lead in the newer epoch, somebody must be elected again.
            self._call_election()
        self._change()

    async def begin(self, item: BeginItem) -> BeginResult:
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

    async def append(self, item: AppendItem) -> AppendResult:
        async with self._lock:
            if item.epoch < self.floor:
                return AppendResult(Status.STALE, self.floor)
            if self._follower is None:
                return AppendResult(Status.AGAIN, self.floor)
            try:
                if item.regressed:
                    await self._owner.note_unverified(self._key)
                answer = await self._follower.append(item)
            except DiskFull:
                return AppendResult(Status.FULL, self.floor)
            except CommittedLost as error:
                self._follower.end_session()
                self._trouble, self._wanted_by = error, item.epoch
                self._change()
                return AppendResult(Status.AGAIN, self.floor)
            if self._follower.is_whole:
                await self._owner.note_complete(self._key)
            if self._follower.reset_at is not None:
                self._change()
            return answer

    async def position(self, epoch: int) -> tuple[int, int, Trust] | None:
        """Return the last record's epoch, the durable end, and how far they can be relied on.

        Leaders below `epoch` are refused by then. None: the log is not usable now.
        """
        while self._leadership is not None and self._leadership.epoch < epoch:
            await self._changed.wait()
        async with self._lock:
            could_not_lead = isinstance(self._trouble, CorruptRecord | DiskFull)
            if self._open is None or self._stopping or could_not_lead:
                return None
            periodic = self._plan.options.fsync == "periodic"
            log = self._open.log
            trust = self._owner.fences.trust(self._key)
            return self._open.epochs.last, log.end_lsn if periodic else log.synced_lsn, trust

    # How it becomes what.

    @property
    def _may_lead(self) -> bool:
        one = self.assignment
        is_mine = one.leader == self._owner.term.me
        return is_mine and one.epoch > self._used_epoch and one.epoch >= self.floor

    @property
    def _used_epoch(self) -> int:
        """The newest epoch that this replica must not lead: it has had a leader, or may have."""
        return max(self._led, 0 if self._open is None else self._open.epochs.last)

    def _change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def _follow(self) -> None:
        """Until it is to lead, to stop, or to begin anew; without room to lead, until there is some."""
        follower, trouble = self._follower, self._trouble
        assert follower is not None and self._open is not None  # noqa: PT018
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run, follower)
            if trouble is not None:
                nursery.start_soon(self._find_room, self._open.log)
            while not (self._stopping or self._trouble is not trouble or follower.reset_at):
                if self._may_lead and trouble is None:
                    break
                await self._changed.wait()
            nursery.cancel_scope.cancel()
        if isinstance(self._trouble, CorruptRecord):
            async with self._lock:
                await self._shut()
        elif follower.reset_at is not None and not self._stopping:
            await self._begin_anew(follower, follower.reset_at)

    async def _run(self, follower: Follower) -> None:
        self._trouble = await until_corrupt(follower)
        self._change()

    async def _find_room(self, log: Log) -> None:
        """Until it could lead again: what another leader lets go makes room here, too."""
        await self._owner.wait_for_space(log, self._lock, self._call_election)
        if isinstance(self._trouble, DiskFull):
            self._trouble = None
        self._change()

    async def _begin_anew(self, follower: Follower, start: Point) -> None:
        """Forget the log, and follow with an empty one that begins elsewhere, if there is space for that."""
        assert self._open is not None
        logger.warning(
            "%s: this copy ends at lsn %d; its leader has nothing before %d: it is copied anew",
            self._name,
            self._open.log.end_lsn,
            start.lsn,
        )
        try:
            async with self._lock:
                await self._owner.note_incomplete(self._key)
                await self._owner.threads.run(self._open.log.reset, start)
                known_lsn = max(self.high_watermark, start.lsn)
                self._follower = None
                await self._owner.threads.run(self._open.log.close)
                await self._open_log(known_lsn)
        except DiskFull as error:
            logger.warning("%s: %s", self._name, error)
            follower.reset_at = None  # the leader will ask again
            await trio.sleep(_PAUSE_S)

    async def _lead(self) -> None:
        """Until it is deposed, or to stop."""
        async with self._lock:
            # What came in while this waited may have changed everything.
            if not self._may_lead or self._stopping or self._trouble is not None:
                return
            assert self._open is not None
            known_lsn = self.high_watermark
            self._follower = None
            self._led = self.assignment.epoch
            self._leadership = term = self._term(self._open, known_lsn)
        await term.run()
        async with self._lock:
            known_lsn = self.high_watermark
            self._open = self._leadership = None
            if not self._stopping:
                await self._open_log(known_lsn)
                self._trouble = self._trouble or term.trouble
            self._change()

    def _term(self, copy: OpenReplica, known_lsn: int) -> Leadership:
        owner = self._owner
        return Leadership(
            owner.term,
            self._plan,
            copy,
            owner.in_sync(self.identity, self.assignment, self._name),
            name=self._name,
            high_watermark=known_lsn,
            on_committed=partial(owner.note_complete, self._key),
        )

    async def _mend(self, trouble: ReplicaFault) -> None:
        """Try to get out of trouble."""
        if isinstance(trouble, DiskFull):
            if self._open is not None:
                await self._follow()
                return
            self._call_election()
            await self._pause()
            async with self._lock:
                await self.open()
            return
        if isinstance(trouble, CommittedLost):
            if self._wanted_by < self.floor:
                self._trouble = None  # the next leader may have it
                if self._open is None:  # a full disk interrupted the quarantine
                    async with self._lock:
                        await self._open_log(self.high_watermark)
                return
        elif await self._is_mended(trouble):
            if self.assignment.epoch <= self._led:
                self._call_election()
            return
        must_be_copied = self._open is None or isinstance(trouble, CommittedLost)
        is_permanent = self._read_error_grace.is_over(trouble)
        if not (must_be_copied and is_permanent and await self._quarantined(trouble)):
            self._call_election()
            await self._pause()

    async def _is_mended(self, damage: LogCorrupt | CorruptRecord) -> bool:
        """Whether the first record that is damaged was put right; there may be more."""
        if isinstance(damage, UnreadableTail):
            async with self._lock:
                await self._shut()
        opened, follower = self._open, self._follower
        if opened is not None and follower is not None:
            is_right = follower.is_over(damage) or await self.repair_record(
                opened, first_corrupt_lsn(damage)
            )
            self._trouble = None if is_right else self._trouble
            return is_right
        replicas = self.assignment.replicas
        if not await repair_closed(self._owner.repairer, self._plan, replicas, damage, self._lock):
            return False
        async with self._lock:
            await self._open_log(self.high_watermark)
            # As after any start: whoever was elected had promised before.
            self._led = max(self._led, self.floor)
        return True

    async def repair_record(self, opened: OpenReplica, lsn: int) -> bool:
        """Whether a record that somebody could not read is right now."""
        log = opened.log
        mine = Extent(log.start_lsn, log.end_lsn, opened.epochs.epoch_starts)
        try:
            return await self._owner.repairer.repair(
                self.identity, self.assignment.replicas, log, mine, lsn=lsn, lock=self._lock
            )
        except UnreadableTail as error:
            logger.warning("%s: reopening the log to repair it: %s", self._name, error)
            if self._leadership is not None:
                self._leadership.report_corruption(error)
            elif not isinstance(self._trouble, CommittedLost):
                self._trouble = error
                self._change()
            return False

    async def _quarantined(self, why: Exception) -> bool:
        """Begin with nothing, if the newest leader there is wants to send all that is committed."""
        threads = self._owner.threads
        try:
            async with self._lock:
                if self._wanted_by < self.floor:
                    return False
                # A replica that diverged has lost nothing that the leader lacks. Marked incomplete,
                # two of them would block every election.
                diverged = isinstance(why, CommittedLost)
                await (self._owner.note_unverified if diverged else self._owner.note_incomplete)(
                    self._key
                )
                await self._shut()
                aside = await threads.run(self._move_aside, why)
                self._high_watermark = 0
                self._owner.repairer.repairs.quarantined += 1
                logger.error("%s: %s; set aside as %s, and copied anew", self._name, why, aside)
                await self._open_log(0)
        except DiskFull as error:
            logger.warning("%s: %s", self._name, error)
            return False
        return True

    def _move_aside(self, why: Exception) -> str:
        """Move the closed log out of the way, and return its new path. Blocks."""
        env, directory = self._plan.env, self._plan.directory
        if isinstance(why, CommittedLost):
            manifest = Manifest(self.identity.topic, why.lsn, env.clock.now_ms())
            aside = quarantine(env.disk, directory, manifest)
        else:
            aside = move_aside(env.disk, directory, env.clock.now_ms())
        self.watermarks.lower(0)
        return aside

    async def _shut(self) -> None:
        """Close the log, and forget what was known from it."""
        opened, self._open, self._follower = self._open, None, None
        if opened is not None:
            await self._owner.threads.run(opened.log.close)

    def _call_election(self) -> None:
        """Should this node be said to lead, it does not: somebody must be elected again."""
        one, identity, term = self.assignment, self.identity, self._owner.term
        if one.leader == term.me:
            term.lease.refused(identity.topic_id, identity.partition, one.epoch)

    async def _pause(self) -> None:
        """A second, or until it is to stop."""
        with trio.move_on_after(_PAUSE_S):
            while not self._stopping:
                await self._changed.wait()

    async def _open_log(self, known_lsn: int) -> None:
        """Follow with what is on disk; what is damaged there has to be mended first."""
        self._open = self._follower = None
        try:
            opened = await self._owner.threads.run(self._plan.open_replica, known_lsn)
            await self._check_length(opened.log, opened.epochs.last)
        except (LogCorrupt, CorruptRecord, DiskFull) as error:
            logger.warning("%s: it cannot be opened now: %s", self._name, error)
            self._trouble = error
        else:
            self._trouble = None
            self._follow_from(opened, known_lsn)

    async def _check_length(self, log: Log, last_epoch: int) -> None:
        """Mark the replica incomplete if its log is shorter than it was, then track its syncs.

        Raises:
            DiskFull: the mark could not be written; the log is closed.
        """
        has_lost = self.watermarks.is_ahead_of(last_epoch, log.end_lsn)
        if has_lost and self._owner.fences.trust(self._key) is Trust.WITNESS:
            logger.warning(
                "%s: the log ends at lsn %d, but was synced up to %d; this replica does not count in"
                " elections until it has caught up",
                self._name,
                log.end_lsn,
                self.watermarks.synced.value,
            )
            try:
                await self._owner.note_incomplete(self._key)
            except DiskFull:
                await self._owner.threads.run(log.close)
                raise
        await self._owner.threads.run(self.watermarks.track, log, last_epoch)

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
        """Save the views and close the log of a follower; a leader's are by now."""
        async with self._lock:
            follower, self._follower = self._follower, None
            if follower is not None and self._open is not None:
                await follower.save()
                await self._owner.threads.run(self._open.log.close)
            self._open = None
        self.closed.set()
