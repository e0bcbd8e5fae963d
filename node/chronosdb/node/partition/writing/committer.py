"""The committer: the only writer of a partition's log and state, on its leader.

Each change is submitted as a *proposal*. In a turn of the commit loop, the committer makes a *write
group* of the queued proposals and the events that came due. It *decides* the group, which means
validating each proposal and building its record, and gives the records to the log writer. Followers
receive them during the fsync. Once a quorum has them, the committer applies them to the state, and
only then responds. One group is under way at a time; `phases.py` lists its steps.

All of that happens in callbacks. The committer's own task does only the work that must wait for the
disk: slow reads, direct writes and deletions. The first failed write or sync stops the node
(guarantee I15).
"""

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final, Protocol

import trio

from chronosdb.common.advice import SEE_STATUS
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored.reader import Fired, Stored
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.acks import Acks, Replication, step_down, unless_corrupt
from chronosdb.node.partition.writing.checkpointer import Checkpointer
from chronosdb.node.partition.writing.coalescing import gather_singles
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.deciding import READ_ERRORS, READS_MAX, Decisions, WriteGroup
from chronosdb.node.partition.writing.effect_room import left_by
from chronosdb.node.partition.writing.lateness import LATE_MS
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.loader import Loader
from chronosdb.node.partition.writing.log_writer import LogWriter
from chronosdb.node.partition.writing.phases import (
    AT_REST,
    CLOSED,
    DECIDING,
    DROPPING,
    IDLE,
    READING,
    REPLICATING,
    STORING,
    Answers,
    Cycle,
    Phase,
    copy_error,
)
from chronosdb.node.partition.writing.proposal_queue import ProposalQueue
from chronosdb.node.partition.writing.proposals import PublishProposal
from chronosdb.node.partition.writing.staging import Proposal, Staging
from chronosdb.node.partition.writing.stamper import Stamper
from chronosdb.node.partition.writing.transactions import CommitProposal, ReceiveProposal
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import (
    CorruptRecord,
    DiskFull,
    Log,
    Record,
    TooLarge,
)
from chronosdb.wire.errors import ChronosError, InvalidArgument, Overloaded, Timeout

#: A write group fires at most `group_bytes` / `_FIRE_SHARE` timers. At 16 bytes each they fill a
#: sixteenth of it, so a burst of timers cannot starve publishes.
_FIRE_SHARE: Final = 16 * 16
#: Moving the dedup window reads the log, so it is done rarely. When a proposal finds a known id,
#: the window must have moved within `_WINDOW_CHECK_MS`. Otherwise it moves after a thousandth of
#: its length, or after `_WINDOW_CHECK_MAX_MS` if that is shorter.
_WINDOW_CHECK_MS: Final = 1000
_WINDOW_CHECK_MAX_MS: Final = 60_000
_FULL_DISK_PAUSE_S: Final = 0.1
#: Acks that nobody awaits join the next write group. If they are frequent, they are first collected
#: for `_LINGER_MS`. If no group comes within twice that time, they get a commit of their own, at a
#: multiple of `_LINGER_TICK_MS` so that all partitions share it.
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
    #: Erased bytes are removed from the files this long after an erasure. Further erasures within
    #: that time share the removal.
    erasure_delay_ms: int = 3_600_000
    #: Bytes of queued publishes above which new ones fail with Overloaded.
    queue_bytes: int = 256 * 1024 * 1024
    dedup_window_ms: int = 7 * 24 * 3600 * 1000
    #: The topic's limits on delays and on pending events; see `Limits`. 0 means no limit.
    max_delay_ms: int = 0
    max_pending: int = 0
    #: The default `Acks` level of a publish.
    acks: int = Acks.QUORUM
    #: The approximate size limit of a write group: large enough to make an fsync cheap per event,
    #: and small enough not to delay a timer by more than a few milliseconds.
    group_bytes: int = 4 * 1024 * 1024

    @property
    def sync_interval_ms(self) -> int | None:
        """How long a write may stay unsynced; None if each is synced before its response."""
        return self.fsync_interval_ms if self.fsync == "periodic" else None


class Watcher(Protocol):
    """Follows a partition's records, on behalf of clients that wait for jobs to end."""

    def applied(self, record: Record) -> None:
        """Take a record that has just been applied."""

    def awaits(self, runs: Sequence[Run]) -> bool:
        """Tell whether a client waits for one of some positions, so that its ack must not linger."""


class Committer:
    """Writes one partition's log."""

    # With 30 attributes or more, each instance would get a slow dict of its own.
    __slots__ = (
        "__weakref__",
        "_answers",
        "_checkpointer",
        "_counters",
        "_cycle",
        "_deferred",
        "_drop",
        "_ends_with_checkpoint",
        "_env",
        "_events",
        "_job",
        "_limits",
        "_loader",
        "_lock",
        "_log",
        "_loop",
        "_options",
        "_paused",
        "_queue",
        "_refusal",
        "_replication",
        "_sealed",
        "_state",
        "_stopping",
        "_wake",
        "_window_check_ms",
        "_window_checked_ms",
        "_writer",
        "_written",
        "early_ack_lsn",
        "end_offset",
        "end_position",
        "listeners",
        "on_fired",
        "stamper",
        "watcher",
    )

    def __init__(
        self,
        env: Environment,
        log: Log,
        state: PartitionState,
        *,
        loop: CommitLoop,
        lock: LogLock,
        events: Fetcher,
        options: CommitOptions,
        counters: Counters,
        limits: Limits,
        name: str,
        created_ms: int,
        replication: Replication | None,
    ) -> None:
        self._env = env
        self._replication = replication  #: None on a standalone node.
        self._loop = loop
        self._log = log
        self._lock = lock  # It is held for every change to the log.
        self._state = state
        self._events = events
        self._options = options
        self._counters = counters
        self._limits = limits
        self._writer = LogWriter(
            env.threads,
            loop,
            log,
            lock,
            sync_interval_ms=options.sync_interval_ms,
            counters=counters.disk,
            name=name,
        )
        #: Called when `end_position` has grown.
        self.on_fired: Callable[[], None] = lambda: None
        self._checkpointer = Checkpointer(
            env,
            state,
            lock,
            nbytes=options.checkpoint_bytes,
            interval_ms=options.checkpoint_interval_ms,
            has_space=log.has_space,
            timings=counters.disk.checkpoint_s,
            name=name,
        )
        self.stamper = Stamper(env.clock, log, state.times, created_ms)
        self._loader = Loader(env, state, self._checkpointer)
        self._queue = ProposalQueue(
            options.queue_bytes, options.group_bytes, one_by_one=options.fsync == "every_event"
        )
        self._cycle = Cycle(env.clock.now_s)
        #: Committed proposals that wait for all in-sync replicas, each with the LSN that they need.
        self._deferred: deque[tuple[int, Proposal]] = deque()
        self._answers = Answers()
        #: While STORING and REPLICATING: the group, and its records once they are in the log.
        self._written: tuple[WriteGroup, Sequence[Record]] | None = None
        #: The next job of the committer's task, and the signal for it.
        self._job: Callable[[], Awaitable[None]] | None = None
        self._wake = Signal()
        self._paused = self._stopping = self._sealed = self._ends_with_checkpoint = False
        #: The error for all requests once this leader is deposed.
        self._refusal: ChronosError | None = None
        self._window_checked_ms = self._window_check_ms = 0
        #: A requested deletion of segments: the new start LSN and the caller's future.
        self._drop: tuple[int, Future[ChronosError | None]] | None = None
        #: Positions and offsets below these are committed and may be delivered (I6, I11).
        self.end_position = log.next_position
        self.end_offset = log.next_offset
        self.early_ack_lsn = 0  #: The end of the last record acknowledged with `acks=leader`.
        #: Called after every commit.
        self.listeners: list[Callable[[], None]] = []
        self.watcher: Watcher | None = None

    def review_time(self) -> None:
        """Write a CLOCK record now if the log's time is ahead of the clock; see `_must_correct`.

        Otherwise the correction would wait for the partition's next write.
        """
        if self._cycle.phase is IDLE and self.stamper.needs_correction(self._env.clock.now_ms()):
            self._loop.writers.soon(self._turn)

    def submit(self, proposal: Proposal, *, awaited: bool = True) -> None:
        """Queue a proposal. The outcome is reported later through its callbacks.

        Unless it is `awaited`, the proposal may wait a quarter of a second, and publishes may
        overtake it.

        Raises:
            Overloaded: the queue is full, or the partition is stopping. Nothing was stored.
            NotLeader: this node no longer leads the partition.
        """
        if self._refusal is not None:
            raise copy_error(self._refusal)
        if self._stopping:
            raise Overloaded("the node is shutting down; try again when it is back")
        if awaited:
            if type(proposal) is not PublishProposal:
                self.hurry()
            if self._queue.add(proposal) and self._cycle.phase is IDLE:
                self._loop.writers.soon(self._turn)
        else:
            self._queue.linger(proposal, self._env.clock.now_ms(), _LINGER_MS)
            self._loop.background.after(2 * _LINGER_MS, self.hurry, _LINGER_TICK_MS)
        self._answers.owed.add(id(proposal))

    def hurry(self) -> None:
        """Queue the proposals that nobody awaits now, without waiting for a shared commit."""
        if self._queue.end_linger():
            self._loop.background.cancel(self.hurry)
            if self._cycle.phase is IDLE:
                self._loop.writers.soon(self._turn)

    async def drop_before(self, lsn: int) -> None:
        """Delete the log segments below `lsn`, between two write groups.

        Raises:
            Overloaded: the disk is too full to record the new start, or the partition is stopping.
            NotLeader: this node no longer leads the partition.
        """
        async with self._checkpointer.saving:
            if self._refusal is not None:
                raise copy_error(self._refusal)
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
        """Apply changed topic settings from the next write group on."""
        if options.dedup_window_ms != self._options.dedup_window_ms:
            self._window_checked_ms = 0
        self._options = options
        self._limits = limits

    def stop(self, *, checkpoint: bool) -> None:
        """Ask `run` to finish the queued writes, write a `checkpoint` and return.

        If the log is sealed for a split, those writes are refused, and there is no checkpoint.
        """
        if self._sealed:  # The split has noted the log's end, so nothing may be appended.
            self.depose(Overloaded("the node is shutting down; try again when it is back"))
        self._stopping = True
        self._ends_with_checkpoint = checkpoint
        self.hurry()
        self._schedule()

    def seal(self, sealed: bool) -> None:
        """Stop or resume writing for a split. While the log is sealed, `stop` writes nothing."""
        self._sealed = sealed
        self._schedule()

    @property
    def is_sealed(self) -> bool:
        """Whether a split has stopped the writes."""
        return self._sealed

    def pause(self, paused: bool) -> None:
        """Pause or resume writing. While paused, requests queue up and followers can catch up."""
        self._paused = paused
        self._schedule()

    @property
    def is_writing(self) -> bool:
        """Whether a write group is in progress; one may still be finishing after a pause."""
        return self._cycle.phase not in AT_REST

    @property
    def has_unanswered(self) -> bool:
        """Whether any proposal is queued or being written."""
        return bool(self._answers.owed)

    def activity(self) -> tuple[Phase, float]:
        """Return the phase, and the age in seconds of the present write group or deletion."""
        phase = self._cycle.phase
        return phase, 0.0 if phase in {IDLE, CLOSED} else trio.current_time() - self._cycle.began_s

    def depose(self, error: ChronosError) -> None:
        """Stop the write loop after a loss of leadership, failing queued requests with `error`.

        The next leader decides whether uncommitted records survive.
        """
        self._refusal = error
        self._schedule()
        self.replicated()
        # Use a callback, because the task may be waiting for a disk that hangs.
        self._loop.senders.soon(partial(self._release_callers, error))

    def replicated(self) -> None:
        """Schedule the responses that the followers' progress may now allow."""
        if self._cycle.phase is REPLICATING or self._deferred:
            self._loop.senders.soon(self._respond)

    async def run(self) -> None:
        """Commit until stopped, or deposed.

        Raises:
            LogFailed: the disk failed; no later write was acknowledged.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unless_corrupt, self._replication, self._checkpointer.run)
            nursery.start_soon(self._loader.run)
            nursery.start_soon(self._writer.run)
            try:
                await self._run_jobs()
            finally:
                self._cycle.phase = CLOSED
                self._loop.writers.cancel(self._turn)
            # After a clean stop, only those that need all in-sync replicas can still be waiting.
            self._close(self._refusal or Timeout("the node is shutting down; try again"))
            nursery.cancel_scope.cancel()
        if self._refusal is not None:
            return
        async with self._lock:
            await self._env.threads.run(self._log.sync)
        if self._ends_with_checkpoint and self._log.has_space():
            await self._loop.closing.checkpoint(self._checkpointer.save)

    async def _run_jobs(self) -> None:
        """Start taking turns, and run each job from `_in_task` until the committer has finished."""
        self._state.timers.caught_up_ms = self._env.clock.now_ms()
        self._rest(IDLE)
        while self._cycle.phase not in AT_REST or not self._is_over:
            await self._wake.wait()
            job, self._job = self._job, None
            if job is not None:
                await job()

    @property
    def _is_over(self) -> bool:
        """Whether the committer should end: it was deposed, or is stopping and has no work left."""
        has_work = (
            self._cycle.phase is not IDLE or bool(self._queue.waiting) or self._drop is not None
        )
        return self._refusal is not None or (self._stopping and not has_work)

    def _in_task(self, job: Callable[[], Awaitable[None]]) -> None:
        """Hand a step that must wait for the disk to the committer's task."""
        self._job = job
        self._wake.set()

    def _rest(self, phase: Phase) -> None:
        """Enter IDLE or DECIDING, the phases that wait for a turn, and schedule that turn."""
        self._cycle.enter(phase)
        self._schedule()

    def _schedule(self) -> None:
        """Ask the commit loop for a turn: now if there is work, or else when the next timer is due.

        If the committer has finished, wake its task instead, so that `run` returns.
        """
        if (phase := self._cycle.phase) not in AT_REST:
            return
        if (self._stopping or self._refusal is not None) and self._is_over:
            self._wake.set()
        elif self._paused or self._sealed:
            return
        elif phase is DECIDING or self._drop or self._queue.waiting:
            self._loop.writers.soon(self._turn)
        elif (due_ms := self._state.timers.next_wakeup_ms()) is not None:
            self._loop.writers.at(due_ms + -due_ms % self._options.tick_ms, self._turn)

    def _turn(self) -> None:
        """Decide a write group, and go on to store it or to make the reads that it needs.

        The group is a new one, unless the last must be decided again after a read or a failed
        write. A requested deletion of segments goes before a new group.
        """
        cycle = self._cycle
        if cycle.phase not in AT_REST or self._paused or self._sealed or self._refusal is not None:
            return
        if self._stopping and self._is_over:
            return
        now_ms = self._env.clock.now_ms()
        if cycle.phase is IDLE:
            if self._drop is not None:
                cycle.begin(DROPPING, [], now_ms)
                self._in_task(self._drop_segments)
                return
            self._begin_group(now_ms)
        try:
            decisions = cycle.reads.attempt(self._decide, cycle.proposals, now_ms)
        except ReadNeeded as needed:  # A read for the dedup window or the timers.
            self._read([(None, needed)])
        except CorruptRecord as error:
            step_down(self._replication, error)
        else:
            if decisions.reads:
                self._read(decisions.reads)
            else:
                self._store(decisions)

    def _begin_group(self, now_ms: int) -> None:
        """Take the next write group's proposals from the queue. There may be only timers."""
        if now_ms >= self._queue.linger_ends_ms and self._queue.end_linger():
            self._loop.background.cancel(self.hurry)
        proposals = self._queue.take() if self._queue.waiting else []
        self._cycle.begin(DECIDING, proposals, now_ms)
        if proposals and self._checkpointer.is_lagging:
            self._throttle()

    def _throttle(self) -> None:
        """Refuse the group's publishes, because checkpoints have fallen too far behind the log."""
        # Wake the checkpointer: a new leader can inherit the lag before it has written anything.
        self._checkpointer.changed()
        shed = [
            proposal
            for proposal in self._cycle.proposals
            if proposal.sheddable and not proposal.exclusive
        ]
        self._counters.throttled += len(shed)
        message = (
            f"checkpoints of topic {self._limits.topic!r} lag behind its log because the"
            " node's disk is slow or full; nothing was stored: try again, more slowly"
        )
        self._refuse(shed, Overloaded(message))

    def _refuse(self, proposals: Sequence[Proposal], error: ChronosError) -> None:
        """Refuse those of `proposals` that are still in the write group."""
        ids = set(map(id, proposals))
        in_group = self._cycle.take()
        self._cycle.proposals += [proposal for proposal in in_group if id(proposal) not in ids]
        self._answers.refuse([proposal for proposal in in_group if id(proposal) in ids], error)

    def _refuse_unanswered(self, error: ChronosError) -> None:
        """Refuse every open proposal: in the write group, waiting for all replicas, or queued."""
        self._loop.background.cancel(self.hurry)
        self._queue.end_linger()
        deferred = [proposal for _, proposal in self._deferred]
        self._deferred.clear()
        unanswered = [*self._cycle.take(), *deferred, *self._queue.take_all()]
        self._answers.refuse(unanswered, copy_error(error))

    def _release_callers(self, error: ChronosError) -> None:
        """Refuse every open proposal, and let the readers that wait for a commit leave."""
        self._refuse_unanswered(error)
        for listener in list(self.listeners):
            listener()

    def _close(self, error: ChronosError) -> None:
        """Fail all open proposals, and any requested deletion of segments, with `error`."""
        self._refuse_unanswered(error)
        assert not self._answers.owed, "a proposal was neither committed nor refused"
        if self._drop is not None:
            _, future = self._drop
            self._drop = None
            future.set(copy_error(error))
        for listener in list(self.listeners):
            listener()

    def _decide(self, proposals: Sequence[Proposal], now_ms: int) -> Decisions:
        """Validate proposals and build their log records, using one clock reading for all.

        Nothing is written, so the call can be repeated after a slow read. Due timers are taken out
        of the wheel only at the end, when no proposal needs a read. Deciding has one more side
        effect: a proposal from retention stops consumer groups from starting in segments about to
        be deleted.
        """
        state = self._state
        slide = self._slide_window
        if not 0 <= self._cycle.began_ms - self._window_checked_ms < self._window_check_ms:
            slide()
        next_offset = self._log.next_offset
        staging = Staging(
            now_ms,
            state,
            state.epoch,
            self._events,
            next_offset,
            self._limits,
            slide,
        )
        decisions = Decisions(staging)
        for item in gather_singles(proposals) if proposals else ():
            if isinstance(item, list):
                decisions.add_singles(item)
            else:
                decisions.add(item)
        if not decisions.reads:
            limit = self._options.group_bytes // _FIRE_SHARE
            decisions.expired = state.timers.expire(now_ms, limit)
        return decisions

    def _read(self, reads: Sequence[tuple[Proposal | None, ReadNeeded]]) -> None:
        """Have the task make the reads that the group needs, and then decide the group again.

        Each read comes with the proposal that needs it, if any, and a failed read refuses that
        proposal. After `READS_MAX` reads the later proposals return to the queue, because due
        timers wait for this group.
        """
        cycle = self._cycle
        cycle.enter(READING)
        cycle.waits += len(reads)
        if cycle.waits >= READS_MAX and (last := reads[-1][0]) is not None:
            self._queue.put_back(cycle.take(cycle.proposals.index(last) + 1))

        async def read_all() -> None:
            for proposal, needed in reads:
                try:
                    await needed.read()
                except READ_ERRORS as error:
                    if proposal is not None:
                        self._refuse([proposal], errors.from_log_error(error))
                    elif isinstance(error, CorruptRecord):
                        step_down(self._replication, error)
                    else:
                        raise
            self._rest(DECIDING)

        self._in_task(read_all)

    def _store(self, decisions: Decisions) -> None:
        """Give a decided group to the log writer, or answer it at once if it writes nothing.

        Refused proposals are answered first. The records are staged in the journal if possible, and
        are otherwise written directly by the task. `_stored` continues in both cases.
        """
        cycle = self._cycle
        # An exclusive proposal is the only one in its group: see `ProposalQueue.take`.
        is_exclusive = bool(cycle.proposals) and cycle.proposals[0].exclusive
        cycle.proposals = decisions.accepted
        cycle.reads.clear()
        for proposal, error in decisions.refused:
            self._answers.refuse([proposal], error)
        now_ms = decisions.staging.now_ms
        if (
            self._log.last_ts_ms > now_ms
            and not is_exclusive
            # No record may be added to the former epoch. `review_time` corrects the time later.
            and decisions.staging.epoch == self._state.epoch
            and self.stamper.needs_correction(now_ms)
        ):
            decisions.drafts.insert(0, self.stamper.correction(now_ms, self._state.epoch))
        group = decisions.group()
        if (self._state.times.offset_ms or self._env.clock.floor_ms) and group.drafts:
            group.drafts[0] = self.stamper.stamped(group.drafts[0], now_ms)
        if self._state.timers.horizon_ms is not None:
            self._loader.changed()
        must_sync = is_exclusive or group.has_effects
        if not (group.drafts or must_sync):
            self._answer(cycle.take())
            self._rest(IDLE)
            return
        cycle.enter(STORING)
        lsn = self._state.applied_lsn
        staged = group.drafts and self._writer.stage(group.drafts, group.nbytes, lsn, self._stored)
        if staged:
            self._appended(group, staged)
        else:
            self._in_task(partial(self._write_directly, group, must_sync))

    async def _write_directly(self, group: WriteGroup, must_sync: bool) -> None:
        """Write a group straight to the log, with an fsync of its own instead of the journal's.

        If the disk is full or the group is too large, its timers go back into the wheel, and
        `_save_space` or `_split` decides what to try next.
        """
        appended = partial(self._appended, group)
        # A transaction that only acks is synced like any other, but may use the reserve.
        adds_work = group.has_effects and any(one.sheddable for one in self._cycle.proposals)
        room = self._loop.effect_room.taken(self._log, group.nbytes, self._cycle.reserve_left)
        try:
            with room as has_room:
                written = await self._writer.write(
                    group.drafts,
                    group.nbytes,
                    emergency=has_room or not (group.published or adds_work),
                    must_sync=must_sync,
                    # Followers get the records before this node's own fsync begins.
                    before_sync=None if self._replication is None else appended,
                )
        except (DiskFull, TooLarge) as error:
            self._state.timers.put_back(group.expired)
            is_full = isinstance(error, DiskFull)
            self._rest(await self._save_space(error) if is_full else self._split(error))
        else:
            self._written = group, written
            self._stored()

    def _split(self, error: Exception) -> Phase:
        """Halve a group that is too large for the log, and return the phase to continue in.

        A single proposal that is too large is refused.
        """
        cycle = self._cycle
        if half := len(cycle.proposals) // 2:
            self._queue.put_back(cycle.take(half))
            return DECIDING
        if cycle.proposals:
            message = f"the request is too large to store ({error}); ask for less at once"
            self._answers.refuse(cycle.take(), InvalidArgument(message))
        elif self._refusal is None:
            raise error
        return IDLE

    async def _save_space(self, error: Exception) -> Phase:
        """Handle a full disk, and return the phase to continue in.

        The group's publishes are refused. Acks and firings are tried again without them, and may
        then use the disk's reserved space. So may some effects; see `effect_room.py`.
        """
        cycle = self._cycle
        self._writer.disk.full()
        self._loop.free_space()
        self._state.index.on_change()  # The indexer may have space to give back.
        if shed := [proposal for proposal in cycle.proposals if proposal.sheddable]:
            if (left := min(map(left_by, shed))) < cycle.reserve_left:
                cycle.reserve_left = left
                shed = [proposal for proposal in shed if left_by(proposal) > left]
            # Decide the rest again at once, before new publishes can join it and make it too large.
            self._refuse(shed, Overloaded(f"no disk space for more events: {error}; {SEE_STATUS}"))
            return DECIDING
        if self._stopping:
            # Do not wait for space: the topic may be being deleted to free some.
            message = f"the partition is stopping and the disk is full: {error}"
            self._answers.refuse(cycle.take(), Overloaded(message))
        else:
            # Even the reserve is used up. Acks and firing wait for space; nothing is dropped.
            self._queue.put_back(cycle.take())
            await trio.sleep(_FULL_DISK_PAUSE_S)
        return IDLE

    def _appended(self, group: WriteGroup, written: Sequence[Record]) -> None:
        """Remember the group's records, which are now in the log, and start replicating them."""
        self._written = group, written
        if (replication := self._replication) is not None:
            proposals = self._cycle.proposals
            acks_of = _raised_acks_of if replication.is_quorum_short else _acks_of
            replication.appended(by_all=Acks.ALL in map(acks_of, proposals))

    def _stored(self) -> None:
        """Continue with a write group that has become durable on this node.

        Proposals wait for a quorum, unless they have `acks=leader` or the node is standalone.
        """
        cycle = self._cycle
        if cycle.phase is CLOSED:  # The node is failing, and the journal's commit outlived `run`.
            return
        assert self._written is not None
        group = self._written[0]
        if group.nbytes:
            self._counters.disk.group_bytes.add(group.nbytes)
        if group.published:
            self._writer.disk.stored()
        if self._replication is not None:
            self._replication.synced()
            cycle.has_early = Acks.LEADER in map(_acks_of, cycle.proposals)
            if cycle.has_early:
                self._answer_early(self._replication)
        cycle.enter(REPLICATING)
        if self._replication is None:
            self._conclude(is_committed=True)
        else:
            self._respond()

    def _answer_early(self, replication: Replication) -> None:
        """Answer the stored proposals with `acks=leader`, if this node may."""
        if replication.may_ack_alone():
            self._cycle.has_early = False
            self.early_ack_lsn = self._log.end_lsn
            in_group = self._cycle.take()
            self._cycle.proposals += [one for one in in_group if one.acks != Acks.LEADER]
            self._answers.commit([one for one in in_group if one.acks == Acks.LEADER])

    def _respond(self) -> None:
        """Conclude the write group once a quorum has it, or leadership is lost.

        Also answer the earlier proposals with `acks=all` that every in-sync replica now has.
        """
        replication = self._replication
        assert replication is not None
        if self._cycle.phase is REPLICATING:
            is_committed = replication.high_watermark >= self._log.end_lsn
            if is_committed or self._refusal is not None:
                self._conclude(is_committed=is_committed)
            elif self._cycle.has_early:
                self._answer_early(replication)
        if self._deferred:
            lsn = replication.fully_replicated_lsn
            while self._deferred and self._deferred[0][0] <= lsn:
                self._answers.commit([self._deferred.popleft()[1]])

    def _conclude(self, *, is_committed: bool) -> None:
        """Apply and answer the write group if it is committed, or else refuse it. Become idle."""
        assert self._written is not None
        (group, written), self._written = self._written, None
        try:
            if is_committed:
                self._apply(group, written)
        except CorruptRecord as error:
            step_down(self._replication, error)
            is_committed = False
        # The records may yet be committed by the next leader. The error says that this is unknown.
        if not is_committed:
            assert self._refusal is not None
            self._answers.refuse(self._cycle.take(), copy_error(self._refusal))
        elif self._cycle.proposals:
            self._answer(self._cycle.take())
        self._rest(IDLE)

    def _answer(self, proposals: Sequence[Proposal]) -> None:
        """Answer committed proposals, except those that must wait for all in-sync replicas."""
        if self._replication is not None:
            acks_of = _raised_acks_of if self._replication.is_quorum_short else _acks_of
            if Acks.ALL in map(acks_of, proposals):
                # Duplicates wait too: the original may not be on all in-sync replicas yet.
                end_lsn = self._log.end_lsn
                for proposal in (one for one in proposals if acks_of(one) == Acks.ALL):
                    self._deferred.append((end_lsn, proposal))
                    if isinstance(proposal, CommitProposal):  # Its leases must not run out.
                        proposal.settle_inputs()
                self.replicated()
                proposals = [proposal for proposal in proposals if acks_of(proposal) != Acks.ALL]
        self._answers.commit(proposals)

    def _apply(self, group: WriteGroup, written: Sequence[Record]) -> None:
        """Apply committed records to the state, and notify the listeners.

        The group still has its events in decoded form. They are passed to the state and put in the
        cache, so that neither applying nor delivering them decodes the records again.
        """
        published = iter(group.published)
        for record in written:
            value: Stored | Fired | None = None
            ids: Mapping[bytes, int] | None = None
            if record.offsets:
                value, ids = next(published)
                if value.published_ms != record.ts_ms:
                    value = Stored(value.batch, value.start, record.ts_ms)
            elif record.positions:
                value = Fired(group.fired, record.position, record.ts_ms)
            if value is not None:
                self._events.cached.remember(value, len(record.body))
            self._state.apply(record, value, ids)
            self._counters.committed(record, self._state.hidden.visible)
            if self.watcher is not None:
                self.watcher.applied(record)
        self._state.timers.place()
        self._checkpointer.changed(has_ids=bool(group.published))
        self.end_offset = self._log.next_offset
        if len(group.fired.offsets):
            self.end_position = self._log.next_position
            waited_ms = self._env.clock.now_ms() - self._state.timers.waiting_since_ms
            if waited_ms >= LATE_MS + self._options.tick_ms:
                self._loop.lateness.add(waited_ms)
            self.on_fired()
        for listener in self.listeners[:]:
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
        self._rest(IDLE)

    def _slide_window(self) -> bool:
        """Move the dedup window, unless it moved within the last second. Return whether it moved.

        All attempts to decide a group use the time of the first attempt. With a later time, each
        attempt could need another slow read.
        """
        now_ms = self._cycle.began_ms
        if 0 <= now_ms - self._window_checked_ms < _WINDOW_CHECK_MS:
            return False
        window_ms = self._options.dedup_window_ms
        self._window_check_ms = min(window_ms // 1000, _WINDOW_CHECK_MAX_MS)
        self.observe_time()
        self._state.slide_window(self.stamper.reached_ms(now_ms), window_ms)
        self._window_checked_ms = now_ms
        return True


def _raised_acks_of(proposal: Proposal) -> Acks:
    """Return what a proposal waits for while a quorum is fewer disks than `min_insync`."""
    stores_events = isinstance(proposal, PublishProposal | ReceiveProposal) or (
        isinstance(proposal, CommitProposal) and proposal.has_effects
    )
    return Acks.ALL if stores_events and proposal.acks == Acks.QUORUM else proposal.acks
