"""The committer: the only task that writes a partition's log and changes its state.

It uses group commit: turn the queued write requests (proposals) into records, add the events that
came due, append everything, sync once, apply, and only then respond. Followers receive the records
during the sync, and they are applied once a quorum has them. The first failed write or sync stops
the committer (fail-stop, guarantee I15).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import Struct

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due, joined
from chronosdb.node.partition.stored.reader import Fired, Stored
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.acks import Acks, Deposed, Replication, unless_corrupt
from chronosdb.node.partition.writing.checkpointer import Checkpointer
from chronosdb.node.partition.writing.coalescing import Published, coalesce, gather_singles
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.deferred_responses import DeferredResponses
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor
from chronosdb.node.partition.writing.inline import INLINE_BYTES
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.loader import Loader
from chronosdb.node.partition.writing.proposal_queue import ProposalQueue
from chronosdb.node.partition.writing.proposals import PublishProposal
from chronosdb.node.partition.writing.staging import Proposal, ReadNeeded, Staging
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.future import Future
from chronosdb.wal import CorruptRecord, DiskFull, Draft, Log, OutOfFiles, OutOfRange, Record
from chronosdb.wire.errors import ChronosError, Overloaded, Timeout

#: Timers (16 bytes each) may fill a sixteenth of a write group, so bursts cannot starve publishes.
_FIRE_SHARE: Final = 16 * 16
#: A write group is closed after this many disk reads for its proposals, because timers wait for it.
_READS_MAX: Final = 16
_WINDOW_CHECK_MS: Final = 1000
_FULL_DISK_PAUSE_S: Final = 0.1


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

    proposals: Sequence[Proposal]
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


@dataclass(slots=True)
class _Decisions:
    """The write requests of a group commit, split into accepted, refused and awaiting a read."""

    staging: Staging
    accepted: list[Proposal] = field(default_factory=list)
    drafts: list[Draft] = field(default_factory=list)
    refused: list[tuple[Proposal, ChronosError]] = field(default_factory=list)
    reads: list[tuple[Proposal, ReadNeeded]] = field(default_factory=list)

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
        self._log = log
        self._state = state
        self._events = events
        self._options = options
        self._counters = counters
        self._limits = limits
        self._disk = DiskMonitor(name, log, counters.disk)
        #: Called when `end_position` has grown.
        self.on_fired: Callable[[], None] = lambda: None
        self._checkpointer = Checkpointer(
            env,
            state,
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
        self._wake = Signal()
        self._stopping = False
        #: The error for all requests once this leader is deposed.
        self._refusal: ChronosError | None = None
        self._deferred = None if replication is None else DeferredResponses(replication)
        self._paused = False
        #: A write group is under way.
        self._writing = False
        self._was_inline = False
        #: `periodic` only: when the unsynced groups must be synced, on the monotonic clock.
        self._sync_due_ms: int | None = None
        self._window_checked_ms = 0
        #: A requested segment deletion: the new start LSN and the caller's future.
        self._drop: tuple[int, Future[ChronosError | None]] | None = None
        #: Positions below this are committed and may be delivered (I6, I11).
        self.end_position = log.next_position
        #: Offsets below this are committed.
        self.end_offset = log.next_offset
        #: Called after every commit.
        self.listeners: list[Callable[[], None]] = []

    @property
    def last_ts_ms(self) -> int:
        """Time of the newest record; log time never goes back, whatever the wall clock does."""
        return self._log.last_ts_ms

    def submit(self, proposal: Proposal) -> None:
        """Queue a write request. The outcome is reported later through the request's callbacks.

        Raises:
            Overloaded: the queue is full, or the partition is stopping. Nothing was stored.
            NotLeader: this node no longer leads the partition.
        """
        if self._refusal is not None:
            raise _copy_error(self._refusal)
        if self._stopping:
            raise Overloaded("the node is shutting down; try again when it is back")
        self._queue.add(proposal)
        self._wake.set()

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
            self._wake.set()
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
        self._wake.set()

    def pause(self, paused: bool) -> None:
        """Pause or resume writing. While paused, requests queue up and followers can catch up."""
        self._paused = paused
        self._wake.set()

    @property
    def is_writing(self) -> bool:
        """Whether a group commit is in progress; one may still be finishing after a pause."""
        return self._writing

    def depose(self, error: ChronosError) -> None:
        """Stop the write loop after a loss of leadership, failing queued requests with `error`.

        The next leader decides whether uncommitted records survive.
        """
        self._refusal = error
        self._wake.set()

    async def run(self) -> None:
        """Commit until stopped, or deposed.

        Raises:
            LogFailed: the disk failed; no later write was acknowledged.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unless_corrupt, self._replication, self._checkpointer.run)
            nursery.start_soon(self._loader.run)
            if self._deferred is not None:
                nursery.start_soon(self._deferred.run)
            with suppress(Deposed):
                await unless_corrupt(self._replication, self._commit_until_stopped)
            # After a clean stop, only committed publishes with acks=all can still be waiting.
            self._refuse_all(self._refusal or Timeout("the node is shutting down; try again"))
            nursery.cancel_scope.cancel()
        if self._refusal is not None:
            return
        await self._env.threads.run(self._log.sync)
        if self._log.has_space():
            await self._checkpointer.save()

    async def _commit_until_stopped(self) -> None:
        while not self._stopping or self._queue:
            if self._paused:
                await self._wake.wait()
            elif not self._queue and self._drop is None:
                await self._env.clock.wait(self._wake, self._next_deadline_ms())
            elif self._was_inline:
                await trio.lowlevel.checkpoint()  # An inline commit lets no other task run.
            self._wake.raised = False
            if self._refusal is not None:
                raise Deposed(self._refusal)
            if not self._paused:
                self._writing = True
                await self._drop_segments()
                # This may hit corruption, so it runs while `_refuse_all` can reach every proposal.
                self._slide_window(self._env.clock.now_ms())
                position = self.end_position
                await self._commit(self._admit(self._queue.take()))
                self._writing = False
                if self._was_inline and self.end_position > position:
                    # Have the fired events delivered before the next write blocks the event loop.
                    await trio.lowlevel.checkpoint()
        await self._drop_segments()

    def _admit(self, proposals: Sequence[Proposal]) -> Sequence[Proposal]:
        """Return the write requests that may proceed, refusing publishes if checkpoints lag."""
        if not self._checkpointer.is_lagging:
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

    def _refuse_all(self, error: ChronosError) -> None:
        """Fail all queued requests, both writes and segment deletions, with `error`."""
        deferred = [] if self._deferred is None else self._deferred.take_all()
        for proposal in [*deferred, *self._queue.take_all()]:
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

    async def _commit(self, proposals: Sequence[Proposal]) -> None:
        while (decisions := self._decide(proposals)).reads:
            proposals = await self._read_for(proposals, decisions.reads)
        group = self._group_of(decisions)
        self._loader.changed()
        # An exclusive proposal is the only one in its group: see `ProposalQueue.take`.
        exclusive = bool(proposals) and proposals[0].exclusive
        sync = exclusive or self._must_sync(writes=bool(group.drafts))
        sync |= decisions.staging.has_effects
        waiting = group.proposals
        if group.drafts or sync:
            try:
                written = await self._store(group, sync)
            except DiskFull as error:
                await self._save_space(group, error)
                return
            self._disk.count(group.nbytes)
            if group.published:
                self._disk.stored()
            self._sync_due_ms = None if sync else (self._sync_due_ms or self._next_sync_ms())
            if self._replication is not None:
                waiting = await self._replicate(self._replication, waiting)
            self._apply(group, written)
        for proposal in waiting:
            if self._deferred is not None and proposal.acks == Acks.ALL:
                # Duplicates wait too: the original may not be on all in-sync replicas yet.
                self._deferred.add(self._log.end_lsn, proposal)
            else:
                proposal.committed()

    async def _store(self, group: _Group, sync: bool) -> list[Record]:
        """Append a batch of records to the local log, and send it to followers before syncing."""
        monotonic_s = trio.lowlevel.current_clock().current_time
        run = self._env.threads.run
        if self._replication is None:
            return await self._store_standalone(group, sync, monotonic_s)
        written = await run(self._append, group)
        self._replication.appended()
        if sync:
            await run(self._disk.sync, monotonic_s)
        self._replication.synced()
        return written

    async def _store_standalone(
        self, group: _Group, sync: bool, monotonic_s: Callable[[], float]
    ) -> list[Record]:
        """Append and sync: on the event loop if that is expected to be brief, else in a thread."""
        threads, commits, began_s = self._env.threads, self._counters.disk.inline, monotonic_s()
        self._was_inline = inline = (
            commits.begin(self._name, began_s)
            and group.nbytes <= min(INLINE_BYTES, self._log.reserved_bytes)
            and self._options.fsync != "periodic"
        )
        try:
            run = threads.run_inline if inline else threads.run
            return await run(self._write, group, sync, monotonic_s)
        finally:
            now_s = monotonic_s()
            commits.end(self._name, now_s, now_s - began_s if inline else self._disk.took_s)

    async def _replicate(
        self, replication: Replication, proposals: Sequence[Proposal]
    ) -> Sequence[Proposal]:
        """Wait until a quorum has the appended records; return the unanswered write requests.

        Requests with acks=leader are answered first, without waiting.

        Raises:
            Deposed: leadership was lost, so the outcome is unknown.
        """
        for proposal in proposals:
            if proposal.acks == Acks.LEADER:
                proposal.committed()
        rest = [proposal for proposal in proposals if proposal.acks != Acks.LEADER]
        try:
            await replication.committed(self._log.end_lsn)
        except Deposed as deposed:
            for proposal in rest:
                proposal.refused(_copy_error(deposed.error))
            raise
        return rest

    def _decide(self, proposals: Sequence[Proposal]) -> _Decisions:
        """Validate write requests and build their log records, using one clock reading for all.

        Nothing is written, so the call is safe to repeat. Its only side effect comes from retention
        requests, which stop consumer groups from starting in segments about to be deleted.
        """
        state, now_ms = self._state, self._env.clock.now_ms()
        next_offset = self._log.next_offset
        staging = Staging(now_ms, state, state.epoch, self._events, next_offset, self._limits)
        decisions = _Decisions(staging)
        for item in gather_singles(proposals):
            if isinstance(item, list):
                decisions.add_singles(item)
            else:
                decisions.add(item)
        return decisions

    async def _read_for(
        self, proposals: Sequence[Proposal], reads: Sequence[tuple[Proposal, ReadNeeded]]
    ) -> list[Proposal]:
        """Read from disk the events that write requests need; return the requests to try again."""
        waiting = list(proposals)
        if len(reads) == _READS_MAX:
            stop = waiting.index(reads[-1][0]) + 1
            self._queue.put_back(waiting[stop:])
            del waiting[stop:]
        for proposal, needed in reads:
            try:
                await needed.read()
            except (CorruptRecord, OutOfFiles, OutOfRange) as error:
                proposal.refused(errors.from_log_error(error))
                waiting.remove(proposal)
        if self._refusal is not None:
            self._queue.put_back(waiting)
            raise Deposed(self._refusal)
        return waiting

    def _group_of(self, decisions: _Decisions) -> _Group:
        """Assemble a group commit: fail refused requests, and add a FIRE record for due timers."""
        for proposal, error in decisions.refused:
            proposal.refused(error)
        state, staging, drafts = self._state, decisions.staging, decisions.drafts
        now_ms = staging.now_ms
        expired = state.timers.expire(now_ms, self._options.group_bytes // _FIRE_SHARE)
        fired = joined([staging.remaining(expired), *staging.due]).ordered()
        if fired.size:
            drafts.append(records.fire(fired, now_ms, staging.epoch))
        adds_data = bool(staging.published) or staging.has_effects
        merged, published = coalesce(drafts, staging.published)
        nbytes = sum(draft.nbytes for draft in merged)
        return _Group(decisions.accepted, merged, published, expired, fired, adds_data, nbytes)

    def _must_sync(self, *, writes: bool) -> bool:
        if self._options.fsync != "periodic":
            return writes
        return self._sync_due_ms is not None and self._sync_due_ms <= self._env.clock.monotonic_ms()

    def _next_sync_ms(self) -> int:
        return self._env.clock.monotonic_ms() + self._options.fsync_interval_ms

    def _write(self, group: _Group, sync: bool, monotonic_s: Callable[[], float]) -> list[Record]:
        """Append and sync. May run in a worker thread."""
        written = self._append(group)
        if sync:
            self._disk.sync(monotonic_s)
        return written

    def _append(self, group: _Group) -> list[Record]:
        """Reserve space and append a group commit to the log. May run in a worker thread."""
        if group.nbytes > self._log.reserved_bytes:
            self._log.reserve(group.nbytes, emergency=not group.adds_data)
        return self._log.append(group.drafts)

    async def _save_space(self, group: _Group, error: DiskFull) -> None:
        """Handle a full disk: refuse publishes, and write acks and firings into reserved space."""
        self._disk.full()
        self._state.index.on_change()  # The indexer may have space to give back.
        self._state.timers.put_back(group.expired)
        kept = [p for p in group.proposals if not p.sheddable]
        for proposal in group.proposals:
            if proposal.sheddable:
                proposal.refused(Overloaded(f"no disk space for more events: {error}"))
        if len(kept) < len(group.proposals):
            # Retry at once, before new publishes make the group too large again.
            await self._commit(kept)
        elif self._stopping:
            # Do not wait for space: the topic may be being deleted to free some.
            for proposal in kept:
                proposal.refused(
                    Overloaded(f"the partition is stopping and the disk is full: {error}")
                )
        else:
            # Even the reserve is used up. Acks and firing wait for space; nothing is dropped.
            self._queue.put_back(kept)
            if self._sync_due_ms is not None:  # A periodic sync must not wait for space too.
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
            elif record.kind == Kind.FIRE:
                value = Fired(group.fired, record.position)
            if value is not None:
                self._events.cached.remember(value, len(record.body))
            self._state.apply(record, value, ids)
            self._counters.committed(record)
        self._state.timers.place()
        self._checkpointer.changed()
        self.end_offset = self._log.next_offset
        if group.fired.size:
            self.end_position = self._log.next_position
            self.on_fired()
        for listener in self.listeners:
            listener()

    async def _drop_segments(self) -> None:
        """Carry out a requested segment deletion while no write is in progress."""
        if self._drop is None:
            return
        lsn, future = self._drop
        error: ChronosError | None = None
        try:
            await self._env.threads.run(self._log.drop_before, lsn)
        except DiskFull as full:
            error = errors.from_log_error(full)
        if self._replication is not None:
            self._replication.trimmed()
        self._state.index.on_change()
        self._drop = None
        future.set(error)

    def _slide_window(self, now_ms: int) -> None:
        """Update the dedup window once a second, or at once if the clock stepped back."""
        if not 0 <= now_ms - self._window_checked_ms < _WINDOW_CHECK_MS:
            self._window_checked_ms = now_ms
            self.observe_time()
            log_ms = max(now_ms, self._log.last_ts_ms)
            self._state.slide_window(log_ms, self._options.dedup_window_ms)


def _copy_error(error: ChronosError) -> ChronosError:
    """Copy an error, so that each receiver raises its own instance."""
    return type(error)(error.message, details=error.details)
