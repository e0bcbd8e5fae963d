"""One partition: its log, its state, and the tasks that write and deliver its events.

`Partition` only assembles the parts and passes requests to them. A write becomes a proposal to the
committer (`writing/`), and its result goes to an `outcome` callback. The dispatcher (`delivering/`)
sends fired events to consumer groups. Lookups use the views (`views/`), and `events` reads the
events themselves (`reading/`).
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from chronosdb.common.retention import CLEANUP
from chronosdb.common.reuse import REPLACE, Reuse
from chronosdb.node.partition.context import PartitionContext
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from chronosdb.node.partition.delivering.repeats import Repeats
from chronosdb.node.partition.delivering.withdrawal import Withdrawals
from chronosdb.node.partition.history import History
from chronosdb.node.partition.maintenance import maintenance
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.relay_gate import EffectRelayGate
from chronosdb.node.partition.standstill import Standstill
from chronosdb.node.partition.stored.firing import Firing
from chronosdb.node.partition.stored.reader import first_since
from chronosdb.node.partition.stored.records import RosterChange
from chronosdb.node.partition.stored.relay_records import Entry, Numbered, Serial
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.trimming.trimmer import LogTrimmer
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing import links, proposals
from chronosdb.node.partition.writing.acks import Acks, Replication, step_down, unless_corrupt
from chronosdb.node.partition.writing.changes import (
    ChangeOutcome,
    ChangeProposal,
    Hint,
)
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions, Committer, Watcher
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.deadlines import check_wait
from chronosdb.node.partition.writing.effects import RESULT_BYTES
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.partition.writing.guarded import GuardedProposal
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.phases import Phase
from chronosdb.node.partition.writing.produce import Forwarded, ProduceProposal, Sequenced
from chronosdb.node.partition.writing.proposals import (
    Outcome,
    Placement,
    PublishOutcome,
    PublishProposal,
    ignore,
)
from chronosdb.node.partition.writing.replace import ReplaceProposal
from chronosdb.node.partition.writing.sequencing import StreamPlace
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.node.partition.writing.transactions import (
    CommitProposal,
    CommitResult,
    ReceiveProposal,
    Transaction,
)
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.disk.loop_reads import read_retrying
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.resources.gc_tuning import drop_frames, weakly
from chronosdb.sched import PolicyError, RetryPolicy, RetryRows, RunSet
from chronosdb.wal import Log, LogOptions, WalError
from chronosdb.wire import EventBatch
from chronosdb.wire.effects import Effects
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotLeader, Overloaded
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages import REDRIVE_GROUP, LogName
from chronosdb.wire.single import SingleEvent


@dataclass(frozen=True, slots=True)
class Found:
    """An event looked up by id."""

    state: EventState
    offset: int
    #: The time to which it was rescheduled, if it was.
    moved_ms: int | None
    #: Whether it is beyond the dedup window, and found only because it is unfinished or has ended late.
    is_old: bool = False


class Partition:
    """A partition that this node leads.

    Other packages write to it and read it through its methods, and reach its consumer groups
    through `deliveries`.
    """

    #: For tasks that end with the committer. It is set before the committer takes its first turn.
    _nursery: trio.Nursery

    def __init__(
        self,
        env: Environment,
        identity: PartitionId,
        context: PartitionContext,
        *,
        loop: CommitLoop,
        log: Log,
        log_lock: LogLock,
        max_batch_bytes: int,
        state: PartitionState,
        reads: ReadResources,
        options: CommitOptions,
        retention: RetentionLimits,
        on_dead_letters: Callable[[Partition, Sequence[DeadLetter]], None],
        counters: Counters,
        replication: Replication | None,
        may_send: Callable[[], bool],
    ) -> None:
        self.id = identity
        self.ancestry = context.ancestry
        self._acks = Acks(options.acks)
        self._clock = env.clock
        self.dedup_window_ms = options.dedup_window_ms
        self._use_state(state)
        name = f"{identity.topic}/{identity.partition}"
        self.events = Fetcher(env, identity.log_id, state, reads)
        self._log = log
        self.log_lock = log_lock
        self._replication = replication
        self._env = env
        self._closing = loop.closing
        self._max_batch_bytes = max_batch_bytes
        self.relay_gate = EffectRelayGate()
        self._stopping = False
        self.closed = trio.Event()  #: Set when the log is closed, after `stop`.
        self.counters = counters
        self._on_dead_letters = on_dead_letters
        self._committer = Committer(
            env,
            log,
            state,
            loop=loop,
            lock=log_lock,
            events=self.events,
            options=options,
            counters=counters,
            limits=Limits(identity.topic, options.max_delay_ms, options.max_pending),
            name=name,
            created_ms=context.created_ms,
            replication=replication,
        )
        self._repeats = Repeats(identity, self.events, counters, context.repeat_log, may_send)
        #: The partition's consumer groups, with their members and leases.
        self.deliveries = Dispatcher(
            env,
            identity.partition,
            loop=loop,
            state=state,
            events=self.events,
            committer=self._committer,
            counters=counters,
            on_dead_letters=weakly(self._report_dead_letters),
            on_corruption=partial(step_down, replication),
            record_bytes=max_batch_bytes,
            fork=context.fork,
            grace_rules=context.grace_rules,
            repeats=self._repeats,
            may_send=may_send,
        )
        self.withdrawals = Withdrawals(env.clock, state, self._committer, self.deliveries)
        self._add_maintenance(env, loop, reads, options, retention, context=context)

    def _add_maintenance(
        self,
        env: Environment,
        loop: CommitLoop,
        reads: ReadResources,
        options: CommitOptions,
        retention: RetentionLimits,
        *,
        context: PartitionContext,
    ) -> None:
        """Create the parts that index, erase and trim the log in the background."""
        save = self._committer.save_views
        self._indexer = maintenance(
            env,
            self._state,
            reads,
            options,
            loop,
            lock=self.log_lock,
            save=save,
            identity=self.id,
            context=lambda: context,
        )
        self.trimmer = LogTrimmer(
            env,
            self._log,
            self._state,
            self._committer,
            events=self.events.bulk,
            counters=self.counters,
            limits=retention,
            window_ms=options.dedup_window_ms,
            record_bytes=self._max_batch_bytes,
            name=f"{self.id.topic}/{self.id.partition}",
        )

    def _use_state(self, state: PartitionState) -> None:
        """Keep the state, and expose some of its views as attributes.

        A lookup that may reach a view's saved rows must go through `read`.
        """
        self._state = state
        self.groups = state.groups
        self.times = state.times
        self.timers = state.timers
        self.outcomes = state.outcomes
        self.outbox = state.outbox
        self.producers = state.producers
        self.kept = state.kept

    def __del__(self) -> None:
        """Break the reference cycles between the parts of a closed partition.

        This cannot be done when the log closes, because late requests may still use the parts.
        """
        if self.closed.is_set():
            self.deliveries.dispose()

    def _report_dead_letters(self, letters: Sequence[DeadLetter]) -> None:
        self._on_dead_letters(self, letters)

    async def serve(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve as the partition's leader until shutdown or loss of leadership.

        The log must end with the record that begins the new leader epoch, or that record must be
        the first proposal.

        Raises:
            LogFailed: the disk failed; the partition is unusable until a restart.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unless_corrupt, self._replication, self.deliveries.run)
            nursery.start_soon(self._commit_until_stopped, nursery.cancel_scope)
            task_status.started()

    def begin_epoch(self, node_id: str, epoch: int, outcome: Outcome) -> None:
        """Record a new leader epoch in the log of a partition that has no other replicas."""
        self._committer.submit(proposals.begin_epoch(node_id, epoch, outcome))

    @property
    def now_ms(self) -> int:
        """The node's time, or the time of the last record if that is later."""
        return max(self._clock.now_ms(), self._committer.stamper.last_ms)

    @property
    def last_record_ms(self) -> int:
        """The time of the last record."""
        return self._committer.stamper.last_ms

    def reached_ms(self, now_ms: int) -> int:
        """Return the time by which events have expired; see `Stamper.reached_ms`."""
        return self._committer.stamper.reached_ms(now_ms)

    @property
    def first_position(self) -> int:
        """The earliest position at which a group can start."""
        return self._state.first_position

    @property
    def end_position(self) -> int:
        """The position after the last deliverable event."""
        return self._committer.end_position

    @property
    def end_offset(self) -> int:
        """The offset after the last committed event."""
        return self._committer.end_offset

    @property
    def applied_lsn(self) -> int:
        """The LSN after the last record that the views reflect."""
        return self._state.applied_lsn

    @property
    def early_ack_lsn(self) -> int:
        """The LSN after the last record that was acknowledged with `acks=leader`."""
        return self._committer.early_ack_lsn

    @property
    def is_writing(self) -> bool:
        """Whether a write group is under way."""
        return self._committer.is_writing

    @property
    def has_open_writes(self) -> bool:
        """Whether any proposal has yet to be committed or refused."""
        return self._committer.has_unanswered

    def submit(self, proposal: Proposal) -> None:
        """Queue a change to the log. The proposal's callbacks get the outcome.

        Raises:
            Overloaded: the write queue is full, or the node is stopping.
            NotLeader: this node no longer leads the partition.
        """
        self._committer.submit(proposal)

    def pause_writes(self, paused: bool) -> None:
        """Stop or resume writing, so that another replica can catch up and become the leader."""
        self._committer.pause(paused)

    def begin_standstill(
        self, ack_timeout_ms: Callable[[str], int], *, may_lend: bool
    ) -> Standstill:
        """Hold the deliveries for a split. `ack_timeout_ms` returns that setting of a group."""
        unknown_leases = partial(self.unknown_leases, ack_timeout_ms)
        return Standstill(
            self._state, self._committer, self.deliveries, unknown_leases, may_lend=may_lend
        )

    def unknown_leases(self, ack_timeout_ms: Callable[[str], int]) -> str:
        """Say which group may hold leases that this leader does not know; "" if none may."""
        if lending := self.lending():
            return f"group {lending[0]!r} has events that have been running since the last split"
        fired = RunSet([(0, self.end_position)] if self.end_position else [])
        for name in self._state.groups:
            if self.withdrawals.unknown_for_ms(name, fired, ack_timeout_ms(name)):
                return f"group {name!r} may have running events from before a change of leader"
        return ""

    def lending(self) -> list[str]:
        """Return the groups that have lent events to this partition's parent."""
        return [
            name
            for name, saved in self.groups.items()
            if saved.loans and saved.loans.lent and saved.loans.parent != self.id.partition
        ]

    def hurry_acks(self) -> None:
        """Commit the acks that would otherwise wait for the partition's next write."""
        self._committer.hurry()

    def set_watcher(self, watcher: Watcher | None) -> None:
        """Have each committed record passed to `watcher`."""
        self._committer.watcher = watcher

    def replicated(self) -> None:
        """Continue the write that waits for other replicas, because one has made progress."""
        self._committer.replicated()

    def review_time(self) -> None:
        """Correct the log's time now if it is ahead of the clock, instead of at the next write."""
        self._committer.review_time()

    def commit_activity(self) -> tuple[Phase, float]:
        """Return the phase of the current write, and its age in seconds."""
        return self._committer.activity()

    def may_show(self, offset: int) -> bool:
        """Tell whether the event at `offset` may be shown to clients: it has not been erased."""
        return self._state.may_show(offset)

    def is_stored(self, offset: int) -> bool:
        """Tell whether the log still holds the event at `offset`."""
        return self._state.is_stored(offset)

    def wake_readers(self) -> None:
        """Let deliveries, their reports and replays go on, after a change of the node's lease."""
        self._repeats.flush()
        self.deliveries.wake()
        for replay in list(self._committer.listeners):
            replay()

    @property
    def log_bytes(self) -> int:
        """The size of the partition's log on disk, in bytes."""
        return self._log.stored_bytes

    @property
    def leads(self) -> bool:
        """Whether no other node can have taken over, and this one means to go on."""
        return not self._stopping and self.deliveries.holds.may_send()

    @property
    def stopping(self) -> bool:
        """Whether the partition was told to shut down or to step down as leader.

        If so, its log may already be closed.
        """
        return self._stopping

    def reconfigure(self, options: CommitOptions, retention: RetentionLimits) -> None:
        """Apply changed topic settings while serving."""
        self._acks = Acks(options.acks)
        self.dedup_window_ms = options.dedup_window_ms
        limits = Limits(self.id.topic, options.max_delay_ms, options.max_pending)
        self._committer.reconfigure(options, limits)
        self.trimmer.reconfigure(retention, options.dedup_window_ms)

    def stop(self, *, checkpoint: bool = True) -> None:
        """Begin a clean shutdown: finish queued writes, write a `checkpoint` and close the log."""
        if self._replication is None:
            self.deliveries.hand_over()
        self._stopping = True
        self.trimmer.stop()
        self.deliveries.stop()
        self._committer.stop(checkpoint=checkpoint)

    def depose(self, error: ChronosError) -> None:
        """Step down as partition leader, and fail all waiting requests with `error`.

        Writes and deliveries stop. The running `serve` call returns once the log has been closed.
        """
        self._stopping = True
        self.trimmer.stop()
        self.deliveries.stop()
        self._committer.depose(error)

    def publish(
        self,
        batch: EventBatch | SingleEvent,
        outcome: PublishOutcome,
        acks: int | None = None,
        request_id: bytes = b"",
        reuse: Reuse = REPLACE,
        *,
        elsewhere: Sequence[Entry] = (),
        fired: FiredEvents | None = None,
        place: StreamPlace | None = None,
    ) -> None:
        """Queue a batch for storing, and call `outcome` once it is as durable as `acks` requires.

        Without a `request_id` this is a plain publish, in which a known message id is a duplicate.
        With one, `reuse` says what happens to earlier events with the same ids, such as being
        replaced, and the `request_id` lets a retry get the first result. `elsewhere` are cancels
        for other partitions, which the same record queues in the outbox. A `place` keeps a plain
        publish behind the earlier ones of its stream.

        Raises:
            InvalidArgument: the batch does not fit into a log record.
            Overloaded: the write queue is full.
            NotLeader: this node no longer leads the partition.
        """
        nbytes = len(batch.blob)
        if request_id:
            # The record also holds the request id, the cancelled offsets and results for each event.
            check_wait(reuse.max_wait_ms, self.id.topic, self.dedup_window_ms)
            results = int(reuse != REPLACE or self._state.results.has_deadlines)
            if reuse.terms.until_started or reuse.is_job:
                results += 3
            nbytes += 128 + (8 + RESULT_BYTES * results) * batch.count
        for entry in elsewhere:
            nbytes += 512 + len(entry.verbs) + len(entry.batch)
        if nbytes > self._max_batch_bytes:
            raise self._too_large(nbytes)

        on_outcome = partial(self._published, outcome)
        try:
            wanted = self._acks if acks is None else Acks(acks)
            self._committer.submit(
                ReplaceProposal(
                    batch,
                    on_outcome,
                    wanted,
                    request_id,
                    reuse=reuse,
                    elsewhere=elsewhere,
                    fired=fired,
                )
                if request_id
                else PublishProposal(batch, on_outcome, wanted, place)
            )
        except (Overloaded, NotLeader) as error:
            self.counters.record_outcome(error)
            raise

    def publish_guarded(
        self,
        batch: EventBatch,
        outcome: PublishOutcome,
        acks: int | None,
        request_id: bytes,
        headers: Mapping[str, object] | None,
    ) -> None:
        """Publish one event, which may replace a pending one only if that has `headers`."""
        if (nbytes := len(batch.blob) + 128 + 3 * RESULT_BYTES) > self._max_batch_bytes:
            raise self._too_large(nbytes)
        wanted = self._acks if acks is None else Acks(acks)
        counted = partial(self._published, outcome)
        self._committer.submit(GuardedProposal(batch, counted, wanted, request_id, headers))

    def produce(
        self,
        effects: Effects,
        sequenced: Sequenced | None,
        forwarded: Forwarded | None,
        outcome: PublishOutcome,
    ) -> None:
        """Store a Kafka producer's batch; see `publish` for the errors.

        This waits for at least a quorum, because only a commit makes positions final.
        """
        nbytes = len(effects.batch.blob) + 128  # With its stored results.
        if forwarded is not None:
            nbytes += forwarded.nbytes
        if nbytes > self._max_batch_bytes:
            raise self._too_large(nbytes)

        if sequenced is not None and self.ancestry.is_offspring(self.id.partition):
            sequenced = sequenced.within(self.id.partition)
        acks = max(self._acks, Acks.QUORUM)
        counted = partial(self._published, outcome)
        self._committer.submit(ProduceProposal(effects, sequenced, counted, acks, forwarded))

    def produce_single(self, event: SingleEvent, outcome: PublishOutcome) -> None:
        """Like `produce`, for one event that has a generated id and no sequence number.

        Such events share the work of their validation; see `coalescing`.
        """
        self.publish(event, outcome, None if self._acks >= Acks.QUORUM else Acks.QUORUM)

    def _published(self, outcome: PublishOutcome, placement: Placement | ChronosError) -> None:
        """Count a publish's duplicates or its error, and pass the result on."""
        self.counters.record_outcome(placement)
        outcome(placement)

    def _too_large(self, nbytes: int) -> InvalidArgument:
        return InvalidArgument(
            f"a batch of {nbytes} bytes exceeds the {self._max_batch_bytes} bytes that"
            " this node's segment_bytes allows: publish fewer events at a time"
        )

    @property
    def transaction_bytes(self) -> int:
        """The size limit of a transaction's record, which is the same for all topics."""
        limit = self._max_batch_bytes
        return limit * 4 // 5 if self.id.topic.endswith(SUFFIX) else limit

    def commit(
        self,
        transaction: Transaction,
        fired: FiredEvents,
        outcome: Callable[[CommitResult | ChronosError], None],
    ) -> None:
        """Commit a transaction, and call `outcome`. Raises Overloaded or NotLeader."""
        self._committer.submit(
            CommitProposal(
                self.log_name,
                self.transaction_bytes,
                transaction,
                outcome,
                self.dedup_window_ms,
                fired=fired,
            )
        )

    def receive(
        self,
        source: bytes,
        entries: Sequence[Numbered],
        fired: FiredEvents,
        outcome: Callable[[Serial | ChronosError], None],
    ) -> None:
        """Apply effects from another partition's outbox. Raises Overloaded or NotLeader."""
        self._committer.submit(
            ReceiveProposal(
                self.log_name, self.transaction_bytes, source, entries, outcome, fired=fired
            )
        )

    @property
    def log_name(self) -> LogName:
        """The name by which effects are addressed to this partition."""
        return LogName(self.id.topic, self.id.topic_id, self.id.partition)

    def create_group(self, name: str, start: str | int, outcome: Outcome) -> None:
        """Create a group at "earliest", "latest" or a time in ms, unless it already exists."""
        if name in self._state.groups:
            outcome(None)
        else:
            position = self.start_position(start)
            self._committer.submit(proposals.create_group(name, position, outcome))
            self._begin_roster(name)

    def _begin_roster(self, name: str) -> None:
        """Log an empty roster for a new or reset group, which says that nobody holds a lease.

        With no roster at all, the next leader would have to assume that any event may be leased.
        """
        self._committer.submit(proposals.roster(None, RosterChange(name), ignore))

    def reset_group(self, name: str, position: int, outcome: Outcome) -> None:
        """Move a consumer group's cursor to `position`, a sequence number in delivery order.

        The group's in-flight deliveries, scheduled retries and attempt counts are dropped.
        """

        def reset(error: ChronosError | None) -> None:
            if error is None:
                if self.deliveries.has_deliveries(name):
                    self.withdrawals.lose_leases(name)
                self.deliveries.renew_group(name)
            outcome(error)

        self._committer.submit(proposals.reset_group(name, position, reset))
        self._begin_roster(name)

    def end_group(self, name: str, outcome: Outcome) -> None:
        """Delete a group that has no members."""

        def ended(error: ChronosError | None) -> None:
            position = self.deliveries.close_group(name) if error is None else None
            if position is not None:
                self._recreate_group(name, position)
            outcome(error)

        self._committer.submit(proposals.end_group(name, ended))

    def _recreate_group(self, name: str, position: int) -> None:
        """Recreate a group that a member joined while its deletion was being replicated."""

        def begun(error: ChronosError | None) -> None:
            # If the deletion was repeated, this runs twice. Restart delivery only once, because
            # each restart sends the leased events again.
            if error is None and self.deliveries.is_stale(name):
                self.deliveries.renew_group(name)

        with suppress(Overloaded, NotLeader):  # The members have to rejoin anyway.
            self._committer.submit(proposals.create_group(name, position, begun))

    def start_position(self, start: str | int) -> int:
        """Return the delivery sequence number at which a consumer group should start.

        `start` is "earliest", "latest" or a timestamp in ms. A timestamp selects the first event
        that became deliverable at or after that time.
        """
        end = self._committer.end_position
        if isinstance(start, str):
            return self._state.first_position if start == "earliest" else end
        start = self._state.times.to_log(start)
        if (kept := self._state.kept.first_since(start)) is not None:
            return kept[0]
        record = first_since(self._log, start)
        if record is None:
            return end
        return max(self._state.first_position, min(record.position, end))

    def history(self) -> History:
        """Return read access to the committed log and its views, for replays and reports."""
        return History(self._log, self.events.bulk, self._committer, self._state)

    async def read[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a function that reads the views, such as `find`, without freezing the event loop.

        Raises:
            Overloaded: the partition stopped meanwhile.
        """
        return await read_retrying(function, *args, resumed=self.check_serving)

    async def give_way(self) -> None:
        """Wait before a step of heavy work on the event loop. Raises Overloaded after a stop."""
        await self._env.heavy.give_way()
        self.check_serving()

    def check_serving(self) -> None:
        """Raise Overloaded if the partition has stopped."""
        if self._stopping:
            raise Overloaded(f"topic {self.id.topic!r} stopped here during a read; try again")

    async def offsets_of(self, ids: Sequence[bytes]) -> list[int | None]:
        """Return the offset of the event that holds each id, inside the dedup window."""
        return await self.read(self._state.dedup.find, ids) or [None] * len(ids)

    def has_fired_any(self, ids: Sequence[bytes]) -> bool:
        """Tell whether one of some ids' `last_known` events has fired. Call through `read`."""
        offsets = (one for one in self.last_known(ids) if one is not None)
        return any(event_state(self.timers, one) is EventState.FIRED for one in offsets)

    async def earlier_offsets(self, offsets: Sequence[int]) -> list[int | None]:
        """Return the offset of the last event that had fired under each event's id; see `links`."""
        return await self.read(links.earlier_of_each, self._state, offsets)

    def is_id_reserved(self, offset: int) -> bool:
        """Tell whether an event is pending, or was published inside the dedup window."""
        return self._state.dedup.is_reserved(offset)

    async def may_have_replaced(self, ids: Sequence[bytes]) -> bool:
        """Tell whether an event with one of these ids may have replaced an earlier event.

        False is certain, but True may be wrong.
        """
        if not ids or not self._state.results.is_used:  # Every replacement leaves a stored result.
            return False
        return await self.read(self._state.dedup.find, ids) is not None

    async def firing(self, offset: int) -> Firing | None:
        """Find where an event fired. Return None if that record is deleted."""
        return await self.events.firing(offset, self.end_position)

    async def firings(self, offsets: Iterable[int]) -> dict[int, Firing]:
        """Do as `firing` for many events, by offset. Those that it does not find are left out."""
        return await self.events.firings(offsets, self.end_position)

    def stored_result(self, result_id: bytes) -> int | None:
        """Return the stored result of a request, or None if there is none.

        A retry gets that result instead of running again. This may read the disk, so call it as
        `await partition.read(partition.stored_result, result_id)`.
        """
        return self._state.results.get(result_id)

    def stored_results(self, result_ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return the stored results that exist for these ids. Call through `read`."""
        return self._state.results.get_many(result_ids)

    def newest(self, ids: Sequence[bytes]) -> list[int | None]:
        """Return the offset of each id's event in the dedup window, or of its latest unfinished one.

        Call this through `read`.
        """
        return self._with_old(ids, self._state.dedup.find(ids))

    def last_known(self, ids: Sequence[bytes]) -> list[int | None]:
        """Return the offset of the event that `find` gives for each id. Call this through `read`."""
        return self._with_earlier(ids, self._state.dedup.find(ids) or [None] * len(ids))

    def _with_earlier(self, ids: Sequence[bytes], recent: Sequence[int | None]) -> list[int | None]:
        unknown = [ids[i] for i, at in enumerate(recent) if at is None]
        lately = self._state.find_lingering(unknown)
        return self._with_old(ids, list(map(lately.get, ids, recent)) if lately else recent)

    def _with_old(
        self, ids: Sequence[bytes], recent: Sequence[int | None] | None
    ) -> list[int | None]:
        known = list(recent or [None] * len(ids))
        if unknown := [i for i, at in enumerate(known) if at is None]:
            old = self.events.old_offsets([ids[i] for i in unknown])
            for i, offsets in zip(unknown, old, strict=True):
                known[i] = offsets[0] if offsets else None
        return known

    def find(self, message_id: bytes) -> Found | None:
        """Look up the `newest` event with this id. An erased one is not found.

        This may read the store, so call it through `read`.
        """
        return self.find_many([message_id]).get(0)

    def find_at(self, offset: int) -> Found:
        """Do as `find` for a stored event, which need not be the newest of its id."""
        timers = self._state.timers
        return Found(event_state(timers, offset), offset, timers.dues_of([offset]).get(offset))

    def find_many(self, ids: Sequence[bytes]) -> dict[int, Found]:
        """Do as `find` for many ids, with few reads. Return the events by the index of their id."""
        state = self._state
        recent = state.dedup.find(ids) or [None] * len(ids)
        known = enumerate(self._with_earlier(ids, recent))
        offsets = {i: at for i, at in known if at is not None and state.may_show(at)}
        moved_ms = state.timers.dues_of(list(offsets.values())) if offsets else {}
        return {
            i: Found(event_state(state.timers, at), at, moved_ms.get(at), recent[i] is None)
            for i, at in offsets.items()
        }

    def change(
        self,
        message_id: bytes,
        due_ms: int | None,
        outcome: ChangeOutcome,
        key: bytes | None = None,
        offset: int | None = None,
        *,
        hint: Hint | None = None,
    ) -> None:
        """Reschedule an event to `due_ms`, or cancel it if `due_ms` is None.

        With `key`, an event that has a different key is not found. `offset` names one of the id's
        events instead of its newest.

        Raises:
            Overloaded: the node is stopping.
        """
        proposal = ChangeProposal(
            message_id, due_ms, outcome, key, offset, search=self._search, hint=hint
        )
        self._committer.submit(proposal)

    def _search(self, proposal: ChangeProposal) -> None:
        self._nursery.start_soon(self._change_old, proposal)

    async def _change_old(self, proposal: ChangeProposal) -> None:
        """Search the old events for a change's id, outside of any commit, and queue it again."""
        try:
            [old] = await self.read(self.events.old_offsets, [proposal.message_id])
            proposal.searched(old)
            self._committer.submit(proposal)
        except ChronosError as error:
            drop_frames(error)
            proposal.refused(error)
        except WalError as error:
            proposal.refused(errors.from_log_error(error))
        except trio.Cancelled:
            proposal.refused(Overloaded(f"topic {self.id.topic!r} has stopped here; try again"))
            raise

    def retry_now(self, name: str, rows: RetryRows, outcome: Outcome) -> None:
        """Give a group's waiting retries new due times. Raises Overloaded or NotLeader."""
        saved = self._state.groups[name]

        def written(error: ChronosError | None) -> None:
            if error is None and self._state.groups.get(name) is saved:
                # The RETRY record was counted as new failures, but these are the same retries.
                self.counters.retried -= len(rows)
                if (queue := self.deliveries.queue(name)) is not None:
                    queue.reschedule(rows)
                    self.deliveries.wake()
            outcome(error)

        self._committer.submit(proposals.retry(name, saved, rows, written))

    async def _commit_until_stopped(self, scope: trio.CancelScope) -> None:
        """Run the committer and the indexer. Afterwards close the log, and end `serve`."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._indexer.run)
            await self._committer.run()
            nursery.cancel_scope.cancel()
        self.events.close()
        self._state.outbox.on_added = lambda _target: None
        async with self.trimmer.passing, self.log_lock, self._closing.logs:
            with trio.CancelScope(shield=True):
                await self._env.threads.run(self._log.close)
        self.closed.set()
        scope.cancel()


def max_batch_bytes(log_options: LogOptions, topic: str) -> int:
    """Return the maximum size in bytes of one batch of events published to `topic`."""
    limit = min(log_options.max_record_bytes, log_options.segment_bytes // 3)
    # A dead letter adds headers to an event that may already have the maximum size.
    return limit + limit // 4 if topic.endswith(SUFFIX) else limit


def options_for(options: CommitOptions, settings: Mapping[str, int]) -> CommitOptions:
    """Return the node's default write options, overridden by a topic's own settings."""
    return replace(
        options,
        dedup_window_ms=settings.get("dedup_window_ms", options.dedup_window_ms),
        max_delay_ms=settings.get("max_delay_ms", options.max_delay_ms),
        max_pending=settings.get("max_pending", options.max_pending),
        acks=settings.get("acks", options.acks),
    )


def policy_for(policy: RetryPolicy, topic: str, settings: Mapping[str, int]) -> RetryPolicy:
    """Override the node's retry policy with a topic's settings.

    Events in a dead-letter topic are retried forever, because they have nowhere else to go.

    Raises:
        InvalidArgument: a setting is out of range or conflicts with another.
    """
    names = ("ack_timeout_ms", "max_attempts", "backoff_ms", "backoff_max_ms")
    own = {name: settings[name] for name in names if name in settings}
    try:
        return replace(policy, gives_up=not topic.endswith(SUFFIX), **own)
    except PolicyError as error:
        raise InvalidArgument(str(error)) from None


def retention_for(
    limits: RetentionLimits, topic: str, settings: Mapping[str, int]
) -> RetentionLimits:
    """Override the node's retention limits with a topic's settings.

    Dead letters stay until they are redriven or purged.
    """
    cleanup = CLEANUP[settings.get("cleanup", 0)]
    return RetentionLimits(
        settings.get("retention_ms", limits.ms) if "delete" in cleanup else 0,
        settings.get("retention_bytes", limits.nbytes) if "delete" in cleanup else 0,
        required_group=REDRIVE_GROUP if topic.endswith(SUFFIX) else None,
        compacts="compact" in cleanup,
        tombstone_ms=settings.get("tombstone_ms", limits.tombstone_ms),
        ignores_offsets=bool(settings.get("retention_ignores_offsets")),
    )
