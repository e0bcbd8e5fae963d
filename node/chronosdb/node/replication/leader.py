"""The leader role: leads one partition for one epoch.

A new leader first appends an EPOCH record, like Raft's no-op entry, and serves nothing until a
quorum has stored it. That commits all earlier records too: as in Raft, records of earlier epochs
are committed only together with one of the current epoch. The high watermark never falls.

After an apparent crash, the former leader may live on with its node lease. It cannot commit, but it
can deliver and answer reads. Until that lease has ended, its successor takes only publishes.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, override

import trio

from chronosdb.node.partition.opening import OpenPartition, OpenReplica, append_synced
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.writing.acks import Replication, unless_corrupt
from chronosdb.node.replication import quorum
from chronosdb.node.replication.applier import Applier
from chronosdb.node.replication.assignment import Assignment, LeaseView
from chronosdb.node.replication.follower_progress import FollowerProgress, LeaderEpoch
from chronosdb.node.replication.isr import IsrTracker
from chronosdb.node.replication.sender import Sender
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.resources.gc_tuning import weakly
from chronosdb.wal import CorruptRecord, DiskFull, Log, Record
from chronosdb.wire.errors import ChronosError, NotLeader

logger = logging.getLogger(__name__)

#: How often a leader that was elected while its node starts checks whether the time is known yet.
_CLOCK_POLL_S: Final = 0.02

#: Time for a transfer target to catch up, and again for its election.
_TRANSFER_S: Final = 1.0
#: A transfer waits at most this long for the record of the leases. It can do without that record,
#: which only shortens the next leader's grace period.
_HANDOVER_S: Final = 0.25
_POLL_S: Final = 0.002
#: If the preferred follower responds this many times slower than the other, the two swap roles.
_SLOWER: Final = 1.5


class _Deposed(Exception):
    """The leadership ended before the partition could be served."""


async def no_hook(_partition: Partition) -> None:
    """Do nothing. This is the default callback for when a leader opens a partition."""


@dataclass(frozen=True, slots=True)
class LeaderHooks:
    """Callbacks for the start and end of a partition's leadership."""

    on_opened: Callable[[Partition], Awaitable[None]]
    on_led: Callable[[Partition], None]
    on_deposed: Callable[[Partition], None]


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The node-wide dependencies of a partition leader."""

    me: str
    lease: LeaseView
    sender: Callable[[str], Sender]
    piece_bytes: int
    hooks: LeaderHooks


class Leadership(Replication, LeaderEpoch):
    """Leads one partition for one epoch: replicates its writes and decides when they commit."""

    def __init__(
        self,
        context: LeaderContext,
        plan: OpenPartition,
        opened: OpenReplica,
        in_sync: IsrTracker,
        *,
        name: str,
        high_watermark: int,
        on_committed: Callable[[], Awaitable[None]],
    ) -> None:
        self.identity = plan.identity
        self.epoch = in_sync.assignment.epoch
        self.log: Log = opened.log
        self.epochs = opened.epochs
        self._context = context
        self._plan = plan
        self._opened = opened
        self._isr = in_sync
        self._name = name
        self.high_watermark = high_watermark
        self.is_quorum_short = False
        self._now_s = plan.env.clock.now_s
        #: Awaited before serving. By then this log defines the committed history, even after an
        #: unclean election.
        self._on_committed = on_committed
        #: The end of the EPOCH record; None until it is written.
        self._epoch_end_lsn: int | None = None
        in_sync.on_changed = weakly(self._reassigned)
        self._followers: dict[str, FollowerProgress] = {}
        followers = self._followers
        in_sync.streams = lambda node: node in followers and followers[node].streams
        self._senders: dict[str, Sender] = {}
        #: The two followers of an ISR of three. Commits usually wait for the first; see `_spare`.
        self._preference: tuple[str, str] | None = None
        #: The assignment version for which the followers were set up.
        self._followers_version = in_sync.assignment.version
        #: Wakes `_begin` when replication advances or the epoch ends. Unused once the partition is
        #: served.
        self._moved = Signal()
        self._error: ChronosError | None = None
        #: The fault that ended the epoch, if any: corruption, or no space for the EPOCH record.
        self.fault: CorruptRecord | DiskFull | None = None
        self._partition: Partition | None = None
        self._leads = False
        #: The partition, from when it takes publishes until the leadership ends.
        self.accepting: Partition | None = None
        self._transfer_prepared = Signal()
        #: Cancels a wait before serving, such as the initial apply, which can take minutes.
        self._waiting = trio.CancelScope()

    @property
    def partition(self) -> Partition | None:
        """The partition that this leader serves to clients; None before and after serving."""
        return self._partition if self._leads else None

    def lag(self) -> dict[str, int]:
        """Return each follower's lag in bytes."""
        synced = self._isr.synced
        return {node: self.log.end_lsn - synced.get(node, 0) for node in self._followers}

    def is_dispensable(self) -> bool:
        """Tell whether the connected followers could elect a leader and commit without this node."""
        assignment = self._isr.assignment
        nodes = [node for node, follower in self._followers.items() if follower.streams]
        is_enough = quorum.has_quorum(assignment.isr, nodes, assignment.machine_of)
        return is_enough and not (self._isr.needs_all or self._isr.is_changing)

    async def run(self, old_lease_end_s: float) -> None:
        """Lead until deposed or stopped, then close the log.

        A former leader may have its node lease until `old_lease_end_s`.

        Raises:
            LogFailed: the disk failed.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._isr.run)
            nursery.start_soon(self._resume_after_transfer)
            try:
                with suppress(_Deposed):
                    await unless_corrupt(self, self._begin)
                    self._check()
                    await self._serve(old_lease_end_s)
            finally:
                for node, follower in self._followers.items():
                    self._senders[node].remove(follower)
            await self._change_log(self.log.close)
            nursery.cancel_scope.cancel()

    def dispose(self) -> None:
        """Break the reference cycles of a leadership that has ended."""
        self._partition = self._preference = None
        self._followers.clear()

    def assign(self, assignment: Assignment) -> None:
        """Adopt changed replicas or a changed ISR while the leader epoch stays the same."""
        self._isr.assign(assignment)
        self._reassigned()

    def _reassigned(self) -> None:
        self._update_followers()
        self.count()

    def depose(self, why: str) -> None:
        """Stop leading, and fail pending requests with NotLeader."""
        if self._error is not None:
            return
        logger.info("partition %s: stopped leading epoch %d: %s", self._name, self.epoch, why)
        self._error = NotLeader(
            f"{self._name}: this node is no longer the leader ({why}); the request may or may not"
            " have been stored: retry on the new leader",
            details={"leader": ""},
        )
        self._end()
        self._waiting.cancel()
        if self._partition is not None:
            self._partition.depose(self._error)
        self._move()

    def lease_changed(self) -> None:
        """Wake deliveries and replays, which pause while the node has no lease."""
        if self._partition is not None:
            self._partition.wake_readers()

    async def transfer_leadership(self, to: str) -> bool:
        """Pause writes until follower `to` has caught up, and return whether it did.

        The caller then holds an election. If that fails, writes resume after a timeout.
        """
        partition = self.partition
        if to not in self._followers:
            return False
        if partition is None:
            # No writes to pause yet; do not wait for the initial apply, which can take minutes.
            return self._isr.has(to, self.log.end_lsn)
        with trio.move_on_after(_HANDOVER_S):
            await partition.deliveries.hand_over_and_wait()
        partition.pause_writes(True)
        caught_up = False
        try:
            with trio.move_on_after(_TRANSFER_S):
                while partition.is_writing or not self._isr.has(to, self.log.end_lsn):
                    if self._error is not None:
                        return False
                    if to in self._followers:  # A spare would get its last records late.
                        self._senders[to].wake(self._followers[to])
                    await trio.sleep(_POLL_S)
                caught_up = True
                self._transfer_prepared.set()
        finally:
            # Also runs when a local caller is cancelled: nothing else would resume writes.
            if not caught_up:
                partition.pause_writes(False)
        return caught_up

    async def _resume_after_transfer(self) -> None:
        """Resume the writes paused for a leadership transfer if no election follows in time."""
        while True:
            await self._transfer_prepared.wait()
            await trio.sleep(_TRANSFER_S)
            if self._partition is not None:
                self._partition.pause_writes(False)

    def stop(self) -> None:
        """Stop leading gracefully, after the queued writes have finished."""
        if self._partition is None:
            self.depose("the node is shutting down")
        else:
            if not self._followers:  # Followers may have stopped too, and the write would hang.
                self._partition.deliveries.hand_over()
            self._partition.stop()
            self._waiting.cancel()

    def _end(self) -> None:
        """Stop offering the partition to clients, and call the `on_deposed` hook once."""
        self.accepting = None
        if self._leads:
            assert self._partition is not None
            self._leads = False
            self._context.hooks.on_deposed(self._partition)

    async def _begin(self) -> None:
        """Commit the record that starts this leader epoch, then apply all earlier records.

        Raises:
            _Deposed: the leadership ended meanwhile.
        """
        while not self._plan.env.clock.is_known:
            await trio.sleep(_CLOCK_POLL_S)
            self._check()
        begin_lsn = self.log.end_lsn
        self._isr.begin(begin_lsn)
        try:
            record = await self._change_log(self._write_epoch)
        except DiskFull as error:
            # Step down instead of waiting, so that a node with free space is elected.
            self.fault = error
            self.depose(f"cannot write the epoch record: {error}")
            self._check()
        self.epochs.note_record(record)
        self._epoch_end_lsn = self.log.end_lsn
        logger.info("partition %s: leading epoch %d from lsn %d", self._name, self.epoch, begin_lsn)
        self._update_followers()
        self.appended(by_all=True)
        await self._change_log(self.log.sync)
        await self._wait_for_commit()
        await self._on_committed()
        await self._apply_all()
        await self._finish_split()

    async def _finish_split(self) -> None:
        """Hide the events that a split has moved to other partitions, unless that is done."""
        ancestry = self._plan.context(self.identity).ancestry
        if not ancestry.splits:
            return
        drafts = await self._plan.env.threads.run(self._plan.hiding, self._opened, ancestry)
        self._check()
        if not drafts:
            return
        try:
            await self._change_log(partial(append_synced, self.log, drafts))
        except DiskFull as error:
            self.fault = error
            self.depose(f"cannot finish the split: {error}")
            self._check()
        self.appended(by_all=True)
        await self._wait_for_commit()
        await self._apply_all()

    async def _wait_for_commit(self) -> None:
        """Wait until a quorum has the whole log, which this node has synced."""
        self.synced()
        while self.high_watermark < self.log.end_lsn:
            self._check()
            await self._moved.wait()

    async def _apply_all(self) -> None:
        checkpointer = self._plan.checkpointer(self._opened, self._plan.log_lock, self._name)
        applier = Applier(self._plan.env.threads, self._opened, checkpointer)
        self._check()
        with trio.CancelScope() as self._waiting:
            await applier.apply_up_to(self.log.end_lsn)
        self._check()

    async def _change_log[T](self, change: Callable[[], T]) -> T:
        """Run `change` in a thread while holding the log's lock."""
        async with self._plan.log_lock:
            return await self._plan.env.threads.run(change)

    def _write_epoch(self) -> Record:
        """Append the record that starts this epoch (blocking I/O). May raise DiskFull."""
        reserve_epoch_record(self.log, self._context.me)
        now_ms = self._plan.env.clock.now_ms()
        return self.log.append([records.epoch_start(self._context.me, now_ms, self.epoch)])[0]

    async def _serve(self, old_lease_end_s: float) -> None:
        """Build the partition on the replica's state, and serve it until it stops or is deposed."""
        lease = self._context.lease
        must_wait = self._now_s() < old_lease_end_s
        may_send = (lambda: self._leads and lease.held) if must_wait else lambda: lease.held
        self._partition = partition = self._plan.serve(self._opened, self, may_send=may_send)
        await self._context.hooks.on_opened(partition)
        async with trio.open_nursery() as nursery:
            await nursery.start(partition.serve)
            self.accepting = partition if self._error is None else None
            if must_wait and self.accepting is not None and not partition.stopping:
                with trio.CancelScope() as self._waiting:
                    await lease.outlast_others(old_lease_end_s)
                    partition.deliveries.restart_grace()
                    must_wait = False
            if self._error is None and not must_wait:
                self._leads = True
                logger.info("partition %s: serving from lsn %d", self._name, self.log.end_lsn)
                self._context.hooks.on_led(partition)
        self._end()

    def _check(self) -> None:
        """Raise _Deposed if the leadership has ended."""
        if self._error is not None:
            raise _Deposed

    # Called by the committer.

    @override
    def appended(self, *, by_all: bool) -> None:
        now_s = self._now_s()
        spare = None if by_all else self._spare()
        if by_all and self._partition is not None:
            self._isr.needs_all = True
        for node, follower in self._followers.items():
            self._isr.grew(node, now_s)
            follower.is_spare = node == spare
            sender = self._senders[node]
            (sender.trail if follower.is_spare else sender.wake)(follower)

    def _spare(self) -> str | None:
        """Return the in-sync follower that the next commit can do without, or None.

        With two in-sync followers, a quorum needs only one. Sending the other fewer, larger
        requests saves a third of a cluster's work. Commits wait for the preferred successor, unless
        it is clearly slower. The successor's log is then the longer one, so it wins a failover, and
        leadership need not move a second time.
        """
        if self._preference is None or self._isr.is_changing:
            return None
        first, second = self._preference
        if self._senders[first].response_s > _SLOWER * self._senders[second].response_s:
            first, second = second, first
        is_ready = self._followers[first].streams and self._isr.has(first, self.high_watermark)
        return second if is_ready and not self._isr.has_stopped(first) else None

    @override
    def synced(self) -> None:
        periodic = self._plan.options.fsync == "periodic"
        lsn = self.log.end_lsn if periodic else self.log.synced_lsn
        self._isr.reached(self._context.me, lsn)
        self.count()

    @override
    def may_ack_alone(self) -> bool:
        return self._context.lease.may_ack_alone(self._move)

    @override
    def trimmed(self) -> None:
        for node, follower in self._followers.items():
            self._senders[node].linger(follower)

    @property
    @override
    def fully_replicated_lsn(self) -> int:
        return quorum.fully_replicated_lsn(self._isr.isrs, self._isr.synced)

    @override
    def report_corruption(self, error: CorruptRecord) -> None:
        self.fault = error
        self.depose(f"the local log is corrupt: {error}")

    # Called by FollowerProgress.

    @override
    def counts(self, node: str) -> bool:
        return node in self._isr.assignment.isr

    @property
    @override
    def version(self) -> int:
        return self._isr.assignment.version

    @override
    def begun(self, node: str, lsn: int) -> None:
        self._isr.lower_to(node, lsn, trio.current_time())

    @override
    def reached(self, node: str, lsn: int, sent_lsn: int, sent_s: float) -> None:
        caught_up = lsn >= self.log.end_lsn
        self._isr.reached(node, lsn)
        self._isr.was_caught_up(node, None if caught_up else sent_s if lsn >= sent_lsn else 0.0)
        if lsn > self.high_watermark:
            self.count()
        else:
            self._move()

    @override
    def lost(self) -> None:
        for node, follower in self._followers.items():
            if follower.is_spare:
                follower.is_spare = False
                self._senders[node].wake(follower)

    @override
    def refused(self, epoch: int) -> None:
        identity = self.identity
        self._context.lease.refused(identity.topic_id, identity.partition, self.epoch)
        self.depose(f"a replica was fenced at epoch {epoch}")

    def count(self) -> None:
        """Advance the high watermark to the LSN that a quorum of the ISR has synced."""
        if self._error is not None or self._epoch_end_lsn is None:
            return
        isr = self._isr
        least = isr.assignment.min_insync
        self.is_quorum_short = least > 2 and quorum.falls_short(isr.isrs, least)
        lsn = quorum.watermark(isr.isrs, isr.synced, self._context.me, isr.assignment.machine_of)
        # Records of earlier epochs commit only together with one of this epoch. Until then, a log
        # that ends in a newer epoch than theirs could still win an election.
        if lsn >= self._epoch_end_lsn and lsn > self.high_watermark:
            self.high_watermark = self._isr.high_watermark = lsn
            for node, follower in self._followers.items():
                self._senders[node].linger(follower)
        self._move()

    def _move(self) -> None:
        """Wake the task that waits for replication: `_begin` at first, and later the committer."""
        if self._partition is None:
            self._moved.set()
        else:
            self._partition.replicated()

    def _update_followers(self) -> None:
        """Start and stop tracking followers to match the partition's current replicas.

        After a metadata change, the progress of followers outside the ISR is discarded: such a
        replica may have been deleted and recreated empty without this leader noticing.
        """
        assignment = self._isr.assignment
        self._preference = None
        wanted = [n for n in assignment.replicas if n != self._context.me]
        stay = wanted if assignment.version == self._followers_version else assignment.isr
        self._followers_version = assignment.version
        for node in [node for node in self._followers if node not in stay]:
            self._senders[node].remove(self._followers.pop(node))
            self._isr.gone(node)
        if self._epoch_end_lsn is None or self._error is not None:
            return
        for node in wanted:
            if node not in self._followers:
                self._followers[node] = FollowerProgress(self, node, self._context.piece_bytes)
                self._isr.grew(node, trio.current_time())
                self._senders[node] = self._context.sender(node)
                self._senders[node].add(self._followers[node])
        others = [n for n in assignment.replicas if n in assignment.isr and n in self._followers]
        # If replicas share a machine, the quorum may need a particular follower.
        if len(others) == len(assignment.isr) - 1 == 2 and not assignment.machine_of:
            self._preference = others[0], others[1]


def reserve_epoch_record(log: Log, me: str) -> None:
    """Reserve disk space for a new leader's first record (blocking I/O). May raise DiskFull."""
    log.reserve(records.epoch_start(me, 0, 0).nbytes, emergency=True)
