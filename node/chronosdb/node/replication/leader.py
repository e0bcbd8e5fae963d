"""A term: this node leads a partition in one epoch, from its EPOCH record until it is deposed.

Nothing of the log above what was committed before is applied, and nothing is served, until a quorum has
this leader's EPOCH record: from then on no other leader can be without all that comes before it. What is
counted as committed never moves back, and never over a record of an earlier epoch alone.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio
from typing_extensions import override

from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.writing.acks import Deposed, Replication, unless_corrupt
from chronosdb.node.replication import quorum
from chronosdb.node.replication.applier import Applier
from chronosdb.node.replication.assignment import Assignment, LeaseView
from chronosdb.node.replication.follower_progress import FollowerProgress, LeaderEpoch
from chronosdb.node.replication.isr import IsrTracker
from chronosdb.node.replication.sender import Sender
from chronosdb.node.runtime.clock import Signal
from chronosdb.wal import CorruptRecord, DiskFull, Log, Record
from chronosdb.wire.errors import ChronosError, NotLeader

logger = logging.getLogger(__name__)

#: A follower has so long to become level; then the next leader has so long to be elected.
_HANDOVER_S: Final = 1.0
_LOOK_S: Final = 0.005


async def no_hook(_partition: Partition) -> None:
    """Nobody needs to know."""


@dataclass(frozen=True, slots=True)
class LeaderHooks:
    """Who is told of partitions that are led."""

    on_opened: Callable[[Partition], Awaitable[None]]
    on_led: Callable[[Partition], None]
    on_deposed: Callable[[Partition], None]


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """What a term needs of its node."""

    me: str
    lease: LeaseView
    sender: Callable[[str], Sender]
    piece_bytes: int
    hooks: LeaderHooks


class Leadership(Replication, LeaderEpoch):
    """One term of one partition; implements `Replication` for its committer and `LeaderEpoch` for its feeds."""

    def __init__(
        self,
        owner: LeaderContext,
        plan: OpenPartition,
        copy: OpenReplica,
        in_sync: IsrTracker,
        *,
        name: str,
        high_watermark: int,
        on_committed: Callable[[], Awaitable[None]],
    ) -> None:
        self.identity = plan.identity
        self.epoch = in_sync.assignment.epoch
        self.log: Log = copy.log
        self.epochs = copy.epochs
        self._owner = owner
        self._plan = plan
        self._copy = copy
        self._in_sync = in_sync
        self._name = name
        self._high_watermark = high_watermark
        #: Awaited before anything is served: this log is what was committed, also if it was elected without
        #: being whole.
        self._on_committed = on_committed
        #: The end of this term's EPOCH record; None: it is not written yet.
        self._epoch_end_lsn: int | None = None
        in_sync.on_changed = self._reassigned
        self._feeds: dict[str, FollowerProgress] = {}
        #: Of the assignment by which they are.
        self._fed_version = in_sync.assignment.version
        #: Set, and replaced, when anything has moved that somebody may wait for.
        self._moved = trio.Event()
        self._error: ChronosError | None = None
        #: What ended the term, if it was that: damage, or no room for its EPOCH record.
        self.trouble: CorruptRecord | DiskFull | None = None
        self._partition: Partition | None = None
        self._leads = False
        self._handed_over = Signal()
        #: Ends what may take minutes, when somebody else is to lead.
        self._applying = trio.CancelScope()

    @property
    @override
    def high_watermark(self) -> int:
        """Below this everything is committed. Invariant: never falls."""
        return self._high_watermark

    @property
    def partition(self) -> Partition | None:
        """The partition, while it is served."""
        return self._partition if self._leads else None

    def lag(self) -> dict[str, int]:
        """How many bytes each follower is behind."""
        synced = self._in_sync.synced
        return {node: self.log.end_lsn - synced.get(node, 0) for node in self._feeds}

    async def run(self) -> None:
        """Lead until deposed or stopped; the log is closed then.

        Raises:
            LogFailed: the disk failed.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._in_sync.run)
            nursery.start_soon(self._take_back)
            try:
                with suppress(Deposed):
                    await unless_corrupt(self, self._begin)
                    self._check()
                    await self._serve()
            finally:
                for node, feed in self._feeds.items():
                    self._owner.sender(node).remove(feed)
            await self._plan.env.threads.run(self.log.close)
            nursery.cancel_scope.cancel()

    def assign(self, assignment: Assignment) -> None:
        """The metadata say something new of this term."""
        self._in_sync.assign(assignment)
        self._reassigned()

    def _reassigned(self) -> None:
        self._feed_replicas()
        self.count()

    def depose(self, why: str) -> None:
        """Lead no more: another node may, under a newer epoch."""
        if self._error is not None:
            return
        logger.info("%s: epoch %d is over here: %s", self._name, self.epoch, why)
        self._error = NotLeader(
            f"{self._name}: this node does not lead it any more ({why}); whether what was asked is"
            " stored will be known to the next leader: ask again",
            details={"leader": ""},
        )
        self._end()
        self._applying.cancel()
        if self._partition is not None:
            self._partition.depose(self._error)
        self._move()

    def lease_changed(self) -> None:
        """Nothing is delivered without a lease: another node may be the leader already."""
        if self._partition is not None:
            self._partition.dispatcher.wake()
            for replay in list(self._partition.committer.listeners):
                replay()

    async def transfer_leadership(self, to: str) -> bool:
        """Let a follower become level, and write nothing more for a moment; whether it is level.

        Whoever asked has another leader elected meanwhile. Should that fail, this one goes on.
        """
        partition = self.partition
        if to not in self._feeds:
            return False
        if partition is None:
            # Nothing is written yet; what is still to be applied may take minutes.
            return self._in_sync.has(to, self.log.end_lsn)
        partition.committer.pause(True)
        is_level = False
        try:
            with trio.move_on_after(_HANDOVER_S):
                while partition.committer.is_writing or not self._in_sync.has(to, self.log.end_lsn):
                    if self._error is not None:
                        return False
                    await trio.sleep(_LOOK_S)
                is_level = True
                self._handed_over.set()
        finally:
            # Also when whoever asked, on this node, has lost patience and cancels: nobody else would lead on.
            if not is_level:
                partition.committer.pause(False)
        return is_level

    async def _take_back(self) -> None:
        """What was handed over and nobody took is led on."""
        while True:
            await self._handed_over.wait()
            await trio.sleep(_HANDOVER_S)
            if self._partition is not None:
                self._partition.committer.pause(False)

    def stop(self) -> None:
        """Finish what is queued, and let `run` return."""
        if self._partition is None:
            self.depose("the node is shutting down")
        else:
            self._partition.stop()

    def _end(self) -> None:
        """This node serves the partition no more."""
        if self._leads:
            assert self._partition is not None
            self._leads = False
            self._owner.hooks.on_deposed(self._partition)

    async def _begin(self) -> None:
        """Write the EPOCH record, see it committed, and apply all that comes before it.

        Raises:
            Deposed: another node was quicker.
        """
        begin_lsn = self.log.end_lsn
        self._in_sync.begin(begin_lsn)
        try:
            record = await self._plan.env.threads.run(self._write_epoch)
        except DiskFull as error:
            # Whoever has room should lead; waiting for it here, nobody would be looked for.
            self.trouble = error
            self.depose(f"it cannot begin: {error}")
            self._check()
        self.epochs.note_record(record)
        self._epoch_end_lsn = self.log.end_lsn
        logger.info("%s: epoch %d begins here, at lsn %d", self._name, self.epoch, begin_lsn)
        self._feed_replicas()
        self.appended()
        await self._plan.env.threads.run(self.log.sync)
        self.synced()
        await self.committed(self._epoch_end_lsn)
        await self._on_committed()
        applier = Applier(self._plan.env.threads, self._copy)
        with self._applying:
            await applier.apply_up_to(self._epoch_end_lsn)
        self._check()

    def _write_epoch(self) -> Record:
        """In a thread. Raises DiskFull: nothing was written."""
        reserve_epoch_record(self.log, self._owner.me)
        now_ms = self._plan.env.clock.now_ms()
        return self.log.append([records.epoch_start(self._owner.me, now_ms, self.epoch)])[0]

    async def _serve(self) -> None:
        """Be the partition's leader, for all to see."""
        self._partition = partition = self._plan.serve(self._copy, self)
        partition.dispatcher.may_send = lambda: self._owner.lease.held
        await self._owner.hooks.on_opened(partition)
        async with trio.open_nursery() as nursery:
            await nursery.start(partition.serve)
            if self._error is None:
                self._leads = True
                logger.info("%s: served here from lsn %d", self._name, self.log.end_lsn)
                self._owner.hooks.on_led(partition)
        self._end()

    def _check(self) -> None:
        """Raises Deposed."""
        if self._error is not None:
            raise Deposed(self._error)

    # What its committer wants.

    @override
    def appended(self) -> None:
        now_s = trio.current_time()
        for node, feed in self._feeds.items():
            self._in_sync.grew(node, now_s)
            self._owner.sender(node).wake(feed)

    @override
    def synced(self) -> None:
        periodic = self._plan.options.fsync == "periodic"
        lsn = self.log.end_lsn if periodic else self.log.synced_lsn
        self._in_sync.reached(self._owner.me, lsn)
        self.count()

    @override
    def trimmed(self) -> None:
        for node, feed in self._feeds.items():
            self._owner.sender(node).linger(feed)

    @override
    async def committed(self, lsn: int) -> None:
        while self._high_watermark < lsn:
            self._check()
            await self._moved.wait()

    @override
    async def fully_replicated(self, lsn: int) -> None:
        while quorum.everywhere(self._in_sync.isrs, self._in_sync.synced) < lsn:
            self._check()
            await self._moved.wait()

    @override
    def report_corruption(self, error: CorruptRecord) -> None:
        self.trouble = error
        self.depose(f"its log is damaged here: {error}")

    # What its followers say.

    @override
    def counts(self, node: str) -> bool:
        return node in self._in_sync.assignment.isr

    @property
    @override
    def version(self) -> int:
        return self._in_sync.assignment.version

    @override
    def begun(self, node: str, lsn: int) -> None:
        self._in_sync.has_only(node, lsn, trio.current_time())

    @override
    def reached(self, node: str, lsn: int, sent_lsn: int, sent_s: float) -> None:
        is_level = lsn >= self.log.end_lsn
        self._in_sync.reached(node, lsn)
        self._in_sync.was_level(node, None if is_level else sent_s if lsn >= sent_lsn else 0.0)
        self.count()

    @override
    def refused(self, epoch: int) -> None:
        identity = self.identity
        self._owner.lease.refused(identity.topic_id, identity.partition, self.epoch)
        self.depose(f"a replica was promised to epoch {epoch}")

    def count(self) -> None:
        """Look what is committed by now."""
        if self._error is not None or self._epoch_end_lsn is None:
            return
        lsn = quorum.watermark(self._in_sync.isrs, self._in_sync.synced, self._owner.me)
        # Records of earlier epochs are committed by one of this epoch only: a log that ends with theirs
        # may still be overruled by one that ends with another, newer epoch's.
        if lsn >= self._epoch_end_lsn and lsn > self._high_watermark:
            self._high_watermark = self._in_sync.high_watermark = lsn
            for node, feed in self._feeds.items():
                self._owner.sender(node).linger(feed)
        self._move()

    def _move(self) -> None:
        self._moved.set()
        self._moved = trio.Event()

    def _feed_replicas(self) -> None:
        """Have a feed for each follower that there is to be.

        Between two versions that are seen here, who is not in sync may have been no replica, and have
        begun with nothing since: it is asked again what it has.
        """
        one = self._in_sync.assignment
        wanted = [n for n in one.replicas if n != self._owner.me]
        stay = wanted if one.version == self._fed_version else one.isr
        self._fed_version = one.version
        for node in [node for node in self._feeds if node not in stay]:
            self._owner.sender(node).remove(self._feeds.pop(node))
            self._in_sync.gone(node)
        if self._epoch_end_lsn is None or self._error is not None:
            return
        for node in wanted:
            if node not in self._feeds:
                self._feeds[node] = FollowerProgress(self, node, self._owner.piece_bytes)
                self._in_sync.grew(node, trio.current_time())
                self._owner.sender(node).add(self._feeds[node])
        self._in_sync.streams = lambda node: node in self._feeds and self._feeds[node].streams


def reserve_epoch_record(log: Log, me: str) -> None:
    """Have space for the record that a term begins with. Blocks; raises DiskFull."""
    log.reserve(records.epoch_start(me, 0, 0).nbytes, emergency=True)
