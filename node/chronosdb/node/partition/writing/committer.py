"""The committer: the only writer of a partition's log and state, on its leader.

In a turn of the commit loop it makes a *write group* of the queued proposals and the events that
came due, and stages the group's records. Followers receive them during the journal's fsync. Once a
quorum has them, the committer applies them, and only then responds. One group is under way at a
time. The committer's own task does what must wait for the disk: reads, writes that bypass the
journal, and deletions. The first failed write or sync stops the node (fail-stop, guarantee I15).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final

import trio
from msgspec import Struct

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import NOTHING, Due, joined
from chronosdb.node.partition.stored.reader import Fired, Stored
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.acks import Acks, Replication, step_down, unless_corrupt
from chronosdb.node.partition.writing.checkpointer import Checkpointer
from chronosdb.node.partition.writing.coalescing import Published, coalesce, gather_singles
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.loader import Loader
from chronosdb.node.partition.writing.proposal_queue import ProposalQueue
from chronosdb.node.partition.writing.proposals import PublishProposal
from chronosdb.node.partition.writing.staging import Proposal, ReadNeeded, Staging
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.future import Future
from chronosdb.node.runtime.loop_reads import ReadStalled, briefly
from chronosdb.node.runtime.signal import Signal
from chronosdb.wal import (
    SEAL_KIND,
    CorruptRecord,
    DiskFull,
    Draft,
    Log,
    OutOfFiles,
    OutOfRange,
    Record,
    TooLarge,
)
from chronosdb.wire.errors import ChronosError, InvalidArgument, Overloaded, Timeout

#: Timers (16 bytes each) may fill a sixteenth of a write group, so bursts cannot starve publishes.
_FIRE_SHARE: Final = 16 * 16
#: A write group is closed after this many disk reads for its proposals, because timers wait for it.
_READS_MAX: Final = 16
#: Moving the dedup window reads the log. A proposal that finds a known id needs a window this
#: recent; without such proposals, it moves after a thousandth of its length, or the maximum.
_WINDOW_CHECK_MS: Final = 1000
_WINDOW_CHECK_MAX_MS: Final = 60_000
_FULL_DISK_PAUSE_S: Final = 0.1
#: Acks that nobody awaits are collected for this long, and then join the next write group. After
#: twice this time they get their own commit, at a tick that all partitions share.
_LINGER_MS: Final = 100
_LINGER_TICK_MS: Final = 50
_acks_of: Final = attrgetter("acks")


@dataclass(frozen=True, slots=True)
class CommitOptions:
    """Settings for a partition's syncs, checkpoints and write limits."""

    #: `batch`: sync once per write group, before responding. `every_event`: sync once per request.
    #: `periodic`: respond first and sync every `fsync_interval_ms`, which a power cut may lose.
    fsync: str = "batch"
    fsync_interval_ms: int = 50
    #: Timers start a commit of their own only at multiples of this.
    tick_ms: int = 1
    #: A checkpoint is due after this many bytes of log, or this long after the first of them.
    checkpoint_bytes: int = 16 * 1024 * 1024
    checkpoint_interval_ms: int = 30_000
    #: Erased bytes are removed from the files this long after the first erasure since the last time.
    erasure_delay_ms: int = 3_600_000
    #: Bytes of queued publishes above which new ones fail with Overloaded.
    queue_bytes: int = 256 * 1024 * 1024
    dedup_window_ms: int = 7 * 24 * 3600 * 1000
    #: See `Limits`; 0: none.
    max_delay_ms: int = 0
    max_pending: int = 0
    #: The default `Acks` level of a publish.
    acks: int = Acks.QUORUM
    #: One write group, about: large enough to make an fsync cheap per event, small enough not to
    #: delay a timer by more than a few milliseconds.
    group_bytes: int = 4 * 1024 * 1024


class _Group(Struct, frozen=True):
    """The requests and records of one group commit, ready to append to the log."""

    proposals: list[Proposal]
    drafts: Sequence[Draft]
    #: Each with its offsets by id.
    published: Sequence[Published]
    #: Taken out of the wheel for this group.
    expired: Due
    #: `expired`, plus this group's new events that are already due.
    fired: Due
    #: Whether it stores new data, which must stay out of the disk's emergency reserve.
    adds_data: bool
    nbytes: int


class _Decisions(Struct):
    """The write requests of a group commit, split into accepted, refused and awaiting a read."""

    staging: Staging
    accepted: list[Proposal] = []
    drafts: list[Draft] = []
    refused: list[tuple[Proposal, ChronosError]] = []
    reads: list[tuple[Proposal, ReadNeeded]] = []
    #: The due timers, which are out of the wheel.
    expired: Due = NOTHING

    def add(self, proposal: Proposal) -> None:
        """Decide a request, unless the group already needs too many reads."""
        if len(self.reads) == _READS_MAX:
            return
        try:
            draft = proposal.decide(self.staging)
        except ReadNeeded as needed:
            self.reads.append((proposal, needed))
        except ChronosError as error:
            self.refused.append((proposal, error))
        except (CorruptRecord, OutOfFiles, OutOfRange) as error:
            self.refused.append((proposal, errors.from_log_error(error)))
        else:
            self.accepted.append(proposal)
            if draft is not None:
                self.drafts.append(draft)

    def add_singles(self, singles: Sequence[PublishProposal]) -> None:
        """Decide one-event publishes, all at once if each of them can be stored."""
        try:
            draft = None if self.reads else PublishProposal.decide_together(singles, self.staging)
        except (ChronosError, CorruptRecord, OutOfFiles, OutOfRange):
            draft = None
        if draft is None:
            for single in singles:
                self.add(single)
        else:
            self.accepted += singles
            self.drafts.append(draft)


class Committer:
    """Writes one partition's log."""

    def __init__(
        self,
        env: Environment,
        log: Log,
        state: PartitionState,
        *,
        loop: CommitLoop,
        lock: trio.Lock,
        events: Fetcher,
        options: CommitOptions,
        counters: Counters,
        limits: Limits,
        name: str,
        replication: Replication | None = None,
    ) -> None:
        self._env = env
        self._name = name
        #: None on a standalone node.
        self._replication = replication
        self._loop = loop
        self._log = log
        #: Held for every change to the log.
        self._lock = lock
        self._state = state
        self._events = events
        self._options = options
        self._counters = counters
        self._limits = limits
        self._disk = DiskMonitor(f"partition {name}", counters.disk)
        #: Called when `end_position` has grown.
        self.on_fired: Callable[[], None] = lambda: None
        self._checkpointer = Checkpointer(
            env,
            state,
            loop.checkpointing,
            nbytes=options.checkpoint_bytes,
            interval_ms=options.checkpoint_interval_ms,
            has_space=log.has_space,
            timings=counters.disk.checkpoint_s,
            name=name,
        )
        self._loader = Loader(env, state.timers, self._checkpointer)
        self._queue = ProposalQueue(
            options.queue_bytes, options.group_bytes, one_by_one=options.fsync == "every_event"
        )
        #: Whether a queued proposal is awaited.
        self._is_urgent = False
        #: The proposals of a group to decide again, alone, before any in the queue.
        self._again: Sequence[Proposal] | None = None
        #: The next job of the committer's task, and the signal for it.
        self._job: Callable[[], Awaitable[None]] | None = None
        self._wake = Signal()
        self._stopping = False
        #: The error for all requests once this leader is deposed.
        self._refusal: ChronosError | None = None
        #: Committed publishes with acks=all, each with the LSN that all in-sync replicas need.
        self._deferred: deque[tuple[int, Proposal]] = deque()
        self._paused = False
        #: Whether no turn may begin a write group: one is under way, or `run` is not active.
        self._is_busy = True
        #: The group under way and its records, from when they are in the log.
        self._written: tuple[_Group, Sequence[Record]] | None = None
        self._in_hand: list[Proposal] = []  # Those whose I/O this partition's task waits for.
        #: The group's unanswered proposals, from when the records are durable here.
        self._waiting: Sequence[Proposal] | None = None
        #: `periodic` only: when the unsynced groups must be synced, on the monotonic clock.
        self._sync_due_ms: int | None = None
        self._window_checked_ms = self._window_check_ms = 0
        #: A requested deletion of segments: the new start LSN and the caller's future.
        self._drop: tuple[int, Future[ChronosError | None]] | None = None
        #: Positions and offsets below these are committed and may be delivered (I6, I11).
        self.end_position, self.end_offset = log.next_position, log.next_offset
        #: Called after every commit.
        self.listeners: list[Callable[[], None]] = []

    @property
    def last_ts_ms(self) -> int:
        """Time of the newest record; log time never goes back, whatever the wall clock does."""
        return self._log.last_ts_ms

    def submit(self, proposal: Proposal, *, awaited: bool = True) -> None:
        """Queue a proposal. The outcome is reported later through its callbacks.

        Unless it is `awaited`, the proposal may wait a quarter of a second, and publishes may
        overtake it.

        Raises:
            Overloaded: the queue is full, or the partition is stopping. Nothing was stored.
            NotLeader: this node no longer leads the partition.
        """
        if self._refusal is not None:
            raise _copy_error(self._refusal)
        if self._stopping:
            raise Overloaded("the node is shutting down; try again when it is back")
        if not awaited:
            self._queue.linger(proposal, self._env.clock.now_ms() + _LINGER_MS)
            self._loop.writers.after(2 * _LINGER_MS, self.hurry, _LINGER_TICK_MS)
            return
        if type(proposal) is not PublishProposal:
            self._end_linger()
        self._queue.add(proposal)
        self._request_turn()

    def hurry(self) -> None:
        """Commit the proposals that nobody awaited without waiting for others."""
        self._end_linger()
        if self._queue:
            self._request_turn()

    def _end_linger(self) -> None:
        if self._queue.end_linger():
            self._loop.writers.cancel(self.hurry)

    def _request_turn(self) -> None:
        if not self._is_urgent:
            self._is_urgent = True
            if not self._is_busy:
                self._loop.writers.soon(self._turn)

    async def drop_before(self, lsn: int) -> None:
        """Delete the log segments below `lsn`, between two group commits.

        Raises:
            Overloaded: the disk is too full to record the new start, or the partition is stopping.
            NotLeader: this node no longer leads the partition.
        """
        async with self._checkpointer.saving:
            if self._refusal is not None:
                raise _copy_error(self._refusal)
            if self._stopping:
                raise Overloaded("the node is shutting down")
            assert self._drop is None
            future = Future[ChronosError | None]()
            self._drop = (lsn, future)
            self._schedule()
            error = await future.get()
        if error is not None:
            raise error

    async def save_views(self) -> None:
        """Write a checkpoint and wait until it is saved."""
        await self._checkpointer.save()

    def observe_time(self) -> None:
        """Read the clocks to update the record ages that retention and the dedup window use."""
        self._checkpointer.observe_time()

    def has_space(self) -> bool:
        """Tell whether there is disk space for a checkpoint."""
        return self._log.has_space()

    def reconfigure(self, options: CommitOptions, limits: Limits) -> None:
        """Apply changed topic settings from the next group commit on."""
        if options.dedup_window_ms != self._options.dedup_window_ms:
            self._window_checked_ms = 0
        self._options, self._limits = options, limits

    def stop(self) -> None:
        """Finish the queued writes, write a checkpoint, and make `run` return."""
        self._stopping = True
        self._end_linger()
        self._schedule()

    def pause(self, paused: bool) -> None:
        """Pause or resume writing. While paused, requests queue up and followers can catch up."""
        self._paused = paused
        self._schedule()

    @property
    def is_writing(self) -> bool:
        """Whether a group commit is in progress; one may still be finishing after a pause."""
        return self._is_busy

    def depose(self, error: ChronosError) -> None:
        """Stop the write loop after a loss of leadership, failing queued requests with `error`.

        The next leader decides whether uncommitted records survive.
        """
        self._refusal = error
        self._schedule()
        self.replicated()
        self._loop.senders.soon(self._refuse_unstored)

    def _refuse_unstored(self) -> None:
        """Refuse the proposals that wait for this node's disk, which may hang."""
        assert self._refusal is not None
        if self._written is not None and self._waiting is None:
            self._in_hand = self._written[0].proposals
        unanswered = [*self._in_hand, *self._take_unanswered()]
        self._in_hand.clear()
        for proposal in unanswered:
            proposal.refused(_copy_error(self._refusal))

    def replicated(self) -> None:
        """Respond to the proposals that followers have now stored."""
        if self._waiting is not None or self._deferred:
            self._loop.senders.soon(self._respond)

    async def run(self) -> None:
        """Commit until stopped, or deposed.

        Raises:
            LogFailed: the disk failed; no later write was acknowledged.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unless_corrupt, self._replication, self._checkpointer.run)
            nursery.start_soon(self._loader.run)
            try:
                await self._run_jobs()
            finally:
                self._is_busy = True
                self._loop.writers.cancel(self._turn)
            # After a clean stop, only committed publishes with acks=all can still be waiting.
            self._refuse_all(self._refusal or Timeout("the node is shutting down; try again"))
            nursery.cancel_scope.cancel()
        if self._refusal is not None:
            return
        async with self._lock:
            await self._env.threads.run(self._log.sync)
        if self._log.has_space():
            await self._checkpointer.save()

    async def _run_jobs(self) -> None:
        self._end_group()
        while self._is_busy or not self._is_over:
            await self._wake.wait()
            job, self._job = self._job, None
            if job is not None:
                try:
                    await job()
                except CorruptRecord as error:
                    step_down(self._replication, error)
                    self._end_group()

    @property
    def _is_over(self) -> bool:
        has_work = bool(self._queue or self._again) or self._drop is not None
        return self._refusal is not None or (self._stopping and not has_work)

    def _in_task(self, job: Callable[[], Awaitable[None]]) -> None:
        self._job = job
        self._wake.set()

    def _end_group(self) -> None:
        self._is_busy = False
        self._schedule()

    def _schedule(self) -> None:
        """Ask the commit loop for the next turn, or end the task if there will be none."""
        if self._is_busy:
            return
        if (self._stopping or self._refusal is not None) and self._is_over:
            self._wake.set()
        elif self._paused:
            return
        elif self._is_urgent or self._stopping or self._again is not None or self._drop:
            self._loop.writers.soon(self._turn)
        elif (due_ms := self._next_deadline_ms()) is not None:
            self._loop.writers.at(due_ms, self._turn)

    def _turn(self) -> None:
        """Begin the next write group."""
        if self._is_busy or self._paused or self._refusal is not None:
            return
        if self._stopping and self._is_over:
            return
        self._is_busy = True
        if self._drop is not None:
            self._in_task(self._drop_segments)
            return
        try:
            # This may hit corruption, so it runs while `_refuse_all` can reach every proposal.
            now_ms = self._env.clock.now_ms()
            if not 0 <= now_ms - self._window_checked_ms < self._window_check_ms:
                briefly(self._slide_window, now_ms)
            if now_ms >= self._queue.linger_ends_ms:
                self._end_linger()
            proposals = self._admit(self._queue.take()) if self._again is None else self._again
            self._again = None
            self._is_urgent = bool(self._queue)
            self._commit(proposals, now_ms)
        except ReadStalled as stalled:
            self._in_task(partial(self._wait_for_read, stalled))
        except CorruptRecord as error:
            step_down(self._replication, error)
            self._end_group()

    def _admit(self, proposals: Sequence[Proposal]) -> Sequence[Proposal]:
        """Return the write requests that may proceed, refusing publishes if checkpoints lag."""
        if not (proposals and self._checkpointer.is_lagging):
            return proposals
        self._checkpointer.changed()  # A new leader inherits the lag before it has written anything.
        admitted = []
        for proposal in proposals:
            if proposal.sheddable and not proposal.exclusive:
                self._counters.throttled += 1
                proposal.refused(
                    Overloaded(
                        f"checkpoints of topic {self._limits.topic!r} lag behind its log because the"
                        " node's disk is slow or full; nothing was stored: try again, more slowly"
                    )
                )
            else:
                admitted.append(proposal)
        return admitted

    def _take_unanswered(self) -> list[Proposal]:
        self._end_linger()
        unanswered = [
            *(one for _, one in self._deferred),
            *(self._again or ()),
            *self._queue.take_all(),
        ]
        self._deferred.clear()
        self._again = None
        return unanswered

    def _refuse_all(self, error: ChronosError) -> None:
        """Fail all queued requests, both writes and segment deletions, with `error`."""
        for proposal in self._take_unanswered():
            proposal.refused(_copy_error(error))
        if self._drop is not None:
            _, future = self._drop
            self._drop = None
            future.set(_copy_error(error))
        for listener in list(self.listeners):
            listener()

    def _next_deadline_ms(self) -> int | None:
        """Return when the next timer or periodic sync is due."""
        timer = self._state.timers.next_wakeup_ms()
        if timer is not None:
            timer += -timer % self._options.tick_ms
        if self._sync_due_ms is None:
            return timer
        sync = self._env.clock.now_ms() + self._sync_due_ms - self._env.clock.monotonic_ms()
        return sync if timer is None else min(timer, sync)

    def _commit(self, proposals: Sequence[Proposal], now_ms: int) -> None:
        try:
            decisions = briefly(self._decide, proposals, now_ms)
        except ReadStalled:
            self._again = proposals
            raise
        if decisions.reads:
            self._in_task(partial(self._read_for, proposals, decisions.reads))
            return
        group = self._group_of(decisions)
        self._loader.changed()
        is_periodic, log = self._options.fsync == "periodic", self._log
        if (
            group.drafts
            and not is_periodic
            and group.drafts[0].kind != SEAL_KIND
            and self._loop.accepts(log, self._lock, group.nbytes)
        ):
            committed_lsn = self._state.applied_lsn
            written = self._loop.append(log, self._lock, group.drafts, committed_lsn, self._stored)
            self._appended(group, written)
            return
        # An exclusive proposal is the only one in its group: see `ProposalQueue.take`.
        exclusive = bool(proposals) and proposals[0].exclusive
        sync = exclusive or decisions.staging.has_effects or self._must_sync(bool(group.drafts))
        if group.drafts or sync:
            self._in_hand = group.proposals
            self._in_task(partial(self._write_directly, group, sync))
        else:
            self._answer(group.proposals)
            self._end_group()

    async def _write_directly(self, group: _Group, sync: bool) -> None:
        """Write a group to the log itself. Followers get its records before the sync."""
        monotonic_s, run = trio.lowlevel.current_clock().current_time, self._env.threads.run
        sync_log = partial(self._disk.sync, self._log.sync, monotonic_s)
        try:
            async with self._lock:
                if self._replication is None:
                    self._appended(group, await run(self._write, group, sync_log if sync else None))
                else:
                    self._appended(group, await run(self._write, group, None))
                    if sync:
                        await run(sync_log)
        except DiskFull as error:
            self._in_hand = []
            await self._save_space(group, error)
            self._end_group()
            return
        except TooLarge as error:
            self._in_hand = []
            self._split(group, error)
            self._end_group()
            return
        self._in_hand = []
        self._disk.count()
        self._sync_due_ms = None if sync else (self._sync_due_ms or self._next_sync_ms())
        self._loop.senders.run_after(self._stored)

    def _appended(self, group: _Group, written: Sequence[Record]) -> None:
        self._written = group, written
        if self._replication is not None:
            self._replication.appended(by_all=Acks.ALL in map(_acks_of, group.proposals))

    def _stored(self) -> None:
        """Go on with the group under way, which is now durable on this node."""
        assert self._written is not None
        group = self._written[0]
        if group.nbytes:
            self._counters.disk.group_bytes.add(group.nbytes)
        if group.published:
            self._disk.stored()
        if self._replication is None:
            self._waiting = group.proposals
        else:
            self._replication.synced()
            self._waiting = waiting = []
            for proposal in group.proposals:
                if proposal.acks == Acks.LEADER:
                    proposal.committed()
                else:
                    waiting.append(proposal)
        self._respond()

    def _respond(self) -> None:
        """Apply and answer the group under way once a quorum has it, or leadership is lost."""
        replication, waiting = self._replication, self._waiting
        if waiting is not None:
            assert self._written is not None
            is_committed = replication is None or replication.high_watermark >= self._log.end_lsn
            if is_committed or self._refusal is not None:
                written, self._written, self._waiting = self._written, None, None
                self._conclude(written if is_committed else None, waiting)
        if self._deferred and replication is not None:
            lsn = replication.fully_replicated_lsn
            while self._deferred and self._deferred[0][0] <= lsn:
                self._deferred.popleft()[1].committed()

    def _conclude(
        self, committed: tuple[_Group, Sequence[Record]] | None, waiting: Sequence[Proposal]
    ) -> None:
        try:
            if committed is not None:
                self._apply(*committed)
        except CorruptRecord as error:
            step_down(self._replication, error)
            committed = None
        if committed is None:
            self._again = waiting  # Their outcome is unknown; `run` refuses them.
        else:
            self._answer(waiting)
        self._end_group()

    def _answer(self, proposals: Sequence[Proposal]) -> None:
        for proposal in proposals:
            if self._replication is not None and proposal.acks == Acks.ALL:
                # Duplicates wait too: the original may not be on all in-sync replicas yet.
                self._deferred.append((self._log.end_lsn, proposal))
                self.replicated()
            else:
                proposal.committed()

    def _decide(self, proposals: Sequence[Proposal], now_ms: int) -> _Decisions:
        """Validate write requests and build their log records, using one clock reading for all.

        Nothing is written, so the call is safe to repeat unless it has taken due timers. Retention
        requests also stop consumer groups from starting in segments about to be deleted.
        """
        state, events, next_offset = self._state, self._events, self._log.next_offset
        slide = self._slide_window
        staging = Staging(now_ms, state, state.epoch, events, next_offset, self._limits, slide)
        decisions = _Decisions(staging)
        for item in gather_singles(proposals) if proposals else ():
            if isinstance(item, list):
                decisions.add_singles(item)
            else:
                decisions.add(item)
        if not decisions.reads:
            limit = self._options.group_bytes // _FIRE_SHARE
            decisions.expired = state.timers.expire(now_ms, limit)
        return decisions

    async def _wait_for_read(self, stalled: ReadStalled) -> None:
        await stalled.wait()
        self._is_urgent = True
        self._end_group()

    async def _read_for(
        self, proposals: Sequence[Proposal], reads: Sequence[tuple[Proposal, ReadNeeded]]
    ) -> None:
        """Read from disk the events that proposals need, and have them decided again."""
        waiting = list(proposals)
        if len(reads) == _READS_MAX:
            stop = waiting.index(reads[-1][0]) + 1
            self._queue.put_back(waiting[stop:])
            del waiting[stop:]
            self._is_urgent = True
        self._in_hand = waiting
        for proposal, needed in reads:
            try:
                await needed.read()
            except (CorruptRecord, OutOfFiles, OutOfRange) as error:
                if proposal in waiting:
                    proposal.refused(errors.from_log_error(error))
                    waiting.remove(proposal)
        self._again, self._in_hand = waiting, []
        self._end_group()

    def _group_of(self, decisions: _Decisions) -> _Group:
        """Assemble a group commit: fail refused requests, and add a FIRE record for due timers."""
        for proposal, error in decisions.refused:
            proposal.refused(error)
        staging, drafts, expired = decisions.staging, decisions.drafts, decisions.expired
        fired = staging.remaining(expired)
        if staging.due:
            fired = joined([fired, *staging.due])
        if len(fired.offsets):
            fired = fired.ordered()
            drafts.append(records.fire(fired, staging.now_ms, staging.epoch))
        adds_data = bool(staging.published) or staging.has_effects
        merged, published = coalesce(drafts, staging.published)
        nbytes = 0
        for draft in merged:
            nbytes += draft.nbytes
        return _Group(decisions.accepted, merged, published, expired, fired, adds_data, nbytes)

    def _must_sync(self, writes: bool) -> bool:
        if self._options.fsync != "periodic":
            return writes
        return self._sync_due_ms is not None and self._sync_due_ms <= self._env.clock.monotonic_ms()

    def _next_sync_ms(self) -> int:
        return self._env.clock.monotonic_ms() + self._options.fsync_interval_ms

    def _write(self, group: _Group, sync: Callable[[], None] | None) -> list[Record]:
        """Reserve space, append a group to the log and call `sync`. Runs in a worker thread."""
        if group.nbytes > self._log.reserved_bytes:
            self._log.reserve(group.nbytes, emergency=not group.adds_data)
        written = self._log.append(group.drafts)
        if sync is not None:
            sync()
        return written

    def _split(self, group: _Group, error: TooLarge) -> None:
        """Halve a group that the log cannot take, and refuse a request that is too large alone."""
        self._state.timers.put_back(group.expired)
        proposals, half = group.proposals, len(group.proposals) // 2
        if half:
            self._again = proposals[:half]
            self._queue.put_back(proposals[half:])
            self._is_urgent = True
        elif proposals:
            message = f"the request is too large to store ({error}); ask for less at once"
            proposals[0].refused(InvalidArgument(message))
        elif self._refusal is None:
            raise error

    async def _save_space(self, group: _Group, error: DiskFull) -> None:
        """Handle a full disk: refuse publishes, and write acks and firings into reserved space."""
        self._disk.full()
        self._loop.free_space()
        self._state.index.on_change()  # The indexer may have space to give back.
        self._state.timers.put_back(group.expired)
        kept = [p for p in group.proposals if not p.sheddable]
        for proposal in group.proposals:
            if proposal.sheddable:
                proposal.refused(Overloaded(f"no disk space for more events: {error}"))
        if len(kept) < len(group.proposals):
            # Retry at once, before new publishes make the group too large again.
            self._again = kept
        elif self._stopping:
            # Do not wait for space: the topic may be being deleted to free some.
            for proposal in kept:
                proposal.refused(
                    Overloaded(f"the partition is stopping and the disk is full: {error}")
                )
        else:
            # Even the reserve is used up. Acks and firing wait for space; nothing is dropped.
            self._queue.put_back(kept)
            self._is_urgent = True
            if self._sync_due_ms is not None:  # A periodic sync must not wait for space too.
                async with self._lock:
                    await self._env.threads.run(self._log.sync)
                self._sync_due_ms = None
            await trio.sleep(_FULL_DISK_PAUSE_S)

    def _apply(self, group: _Group, written: Sequence[Record]) -> None:
        """Apply committed records to the state, and notify the listeners."""
        published = iter(group.published)
        for record in written:
            value: Stored | Fired | None = None
            ids: Mapping[bytes, int] | None = None
            if record.offsets:
                value, ids = next(published)
                if value.published_ms != record.ts_ms:
                    value = value._replace(published_ms=record.ts_ms)
            elif record.positions:
                value = Fired(group.fired, record.position, record.ts_ms)
            if value is not None:
                self._events.cached.remember(value, len(record.body))
            self._state.apply(record, value, ids)
            self._counters.committed(record)
        self._state.timers.place()
        self._checkpointer.changed()
        self.end_offset = self._log.next_offset
        if len(group.fired.offsets):
            self.end_position = self._log.next_position
            self.on_fired()
        for listener in self.listeners:
            listener()

    async def _drop_segments(self) -> None:
        """Carry out a requested segment deletion while no write is in progress."""
        assert self._drop is not None
        lsn, future = self._drop
        error: ChronosError | None = None
        try:
            async with self._lock:
                await self._env.threads.run(self._log.drop_before, lsn)
        except DiskFull as full:
            error = errors.from_log_error(full)
        if self._replication is not None:
            self._replication.trimmed()
        self._state.index.on_change()
        self._drop = None
        future.set(error)
        self._end_group()

    def _slide_window(self, now_ms: int) -> bool:
        """Update the dedup window unless it is less than a second old; return whether it was."""
        if 0 <= now_ms - self._window_checked_ms < _WINDOW_CHECK_MS:
            return False
        window_ms = self._options.dedup_window_ms
        self._window_check_ms = min(window_ms // 1000, _WINDOW_CHECK_MAX_MS)
        self.observe_time()
        self._state.slide_window(max(now_ms, self._log.last_ts_ms), window_ms)
        self._window_checked_ms = now_ms
        return True


def _copy_error(error: ChronosError) -> ChronosError:
    """Copy an error, so that each receiver raises its own instance."""
    return type(error)(error.message, details=error.details)
