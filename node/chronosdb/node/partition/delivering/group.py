"""A consumer group in one partition: its members, their leases, and what ends a lease.

A delivery carries its group's `generation`, which the consumer returns (0 if unknown). Messages call
that field `since_ms`. A request with an outdated generation has no effect.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from chronosdb.node.partition.delivering import isolation
from chronosdb.node.partition.delivering.attempt_log import AttemptLog, PassReport
from chronosdb.node.partition.delivering.borrowed import Borrowed
from chronosdb.node.partition.delivering.buffers import Buffers
from chronosdb.node.partition.delivering.endings import Endings
from chronosdb.node.partition.delivering.failures import CRASH_TEXT, Cause
from chronosdb.node.partition.delivering.grace import Grace, GraceRules
from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import PARENT, Member, Need, ReturnRequests
from chronosdb.node.partition.delivering.modes import Rules
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.delivering.reasons import HeldLeases, Reason
from chronosdb.node.partition.delivering.regulator import Regulator
from chronosdb.node.partition.delivering.stops import Stops
from chronosdb.node.partition.reading.group_reader import GroupReader
from chronosdb.node.partition.stored.records import (
    FailureNote,
    LoanEnd,
    LoanEnding,
    RetryRow,
    Run,
    SettleReason,
    unpack_runs,
)
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.proposals import Outcome, SettleProposal, ignore
from chronosdb.sched import (
    PERMIT_MS,
    FairQueue,
    GroupQueue,
    KeyLimiter,
    KeyLimits,
    RetryPolicy,
    RetryRows,
    RunSet,
    Stage,
)
from chronosdb.sched.lease import Piece
from chronosdb.sched.runs import NO_RUNS
from chronosdb.wire.errors import ChronosError, LeaseLost, NotLeader, Overloaded
from chronosdb.wire.messages import ErrorTrace, ReleaseCause

_ARRIVALS: Final = 256
#: Failed deliveries in one RETRY record.
_RETRY_ROWS: Final = 4096
#: Before a transaction is written, its leases are extended to last at least this long, or one ack
#: timeout if that is shorter.
_COMMIT_MS: Final = 5000
#: A group's deliveries pause while its unpublished dead letters take this much memory.
_LETTER_BYTES_MAX: Final = 16 * 1024 * 1024
#: An id that no member has.
FORMER_HOLDER: Final = 0

type PassOn = Callable[[Group, Sequence[Run], Outcome, ChronosError | None], None]


@dataclass(slots=True, weakref_slot=True, kw_only=True)
class Group:
    """The delivery state of one group, from its creation or last reset on."""

    host: Host
    name: str
    #: Invariant: `queue` was built from this state. A reset replaces both.
    saved: GroupState
    queue: GroupQueue
    reader: GroupReader
    #: The topic's retry policy, and the group's settings that override it in `queue.policy`.
    policy: RetryPolicy
    settings: Mapping[str, int] = field(default_factory=dict)
    mode: str
    rules: Rules
    #: See `Dispatcher.generation`.
    generation: int
    #: The time that consumers are given as `since_ms`, or 0 if the generation is that time.
    reset_ms: int
    #: None unless the group is paused or limited.
    regulator: Regulator | None = None
    #: The members that receive this partition; at most one in an ordered group.
    pool: Pool = field(default_factory=Pool)
    #: In an ordered group, the member that `pool` last had.
    owner: Member | None = None
    #: Members whose leases must end before anything more is delivered, because later events would
    #: overtake theirs. These are cooperative members that lost this partition while they held
    #: leases, and an ordered group's member that was asked to empty its buffer.
    former: list[Member] = field(default_factory=list)
    #: Whether the group has any member on this node, for this partition or another.
    joined: bool = False
    #: When its last member left this node, on the monotonic clock.
    left_ms: int | None = None
    #: The latest SETTLE proposal per reason. More positions can be added while it is open.
    settling: dict[SettleReason, SettleProposal] = field(default_factory=dict)
    #: Below this position, the gaps that compaction has left are already settled.
    gapless: int = 0
    #: Whether its members may hold deliveries from an earlier leader.
    is_recovered: bool
    #: How many small batches had events to skip since the last sweep, and whether a sweep is
    #: running; see `Sender._pass_over`.
    passed: int = 0
    is_sweeping: bool = False
    #: Memory of its unpublished dead letters.
    letter_bytes: int = 0
    return_requests: ReturnRequests = field(default_factory=ReturnRequests)
    #: The limits of a fair group's keys, if it has any.
    limiter: KeyLimiter | None = None
    #: None until the group has sent events to a worker.
    buffers: Buffers | None = None
    #: None unless it has opened with leases on events that a split has moved away.
    borrowed: Borrowed | None = None
    #: None unless some of its running events are to stop.
    stops: Stops | None = None
    #: None unless the partition has been split. It then takes the result of an ack that has come
    #: without a lease, and passes that ack to the partitions which may have its events now.
    pass_on: PassOn | None
    pass_report: PassReport | None
    #: Whether it has the setting `history`.
    keeps_history: bool = False
    #: The arguments for creating `grace`. That is done on first use, so an idle group saves the
    #: memory.
    grace_rules: GraceRules
    led_ms: int
    _grace: Grace | None = None
    _endings: Endings | None = None
    _attempts: AttemptLog | None = None
    #: The acked jobs that have a note on its way to the log.
    noting: RunSet = NO_RUNS
    #: Its place among the pool's partitions, and the place that it had before its last delivery.
    _turn: int = 0
    _former_turn: int = 0
    #: While it waits for members: the partition's end positions, and when each was first seen.
    _arrivals: list[tuple[int, float]] | None = None

    @property
    def grace(self) -> Grace:
        """The object that keeps the group's leases through a change of leader or a reconnect."""
        if self._grace is None:
            self._grace = Grace(self, self.grace_rules, self.led_ms)
        return self._grace

    @property
    def endings(self) -> Endings:
        """The object that ends leases without an ack."""
        if self._endings is None:
            self._endings = Endings(self)
        return self._endings

    @property
    def attempts(self) -> AttemptLog:
        """The object that records how attempts have ended."""
        if self._attempts is None:
            own = self.host, self.name, self.saved, self.queue
            self._attempts = AttemptLog(*own, generation=self.generation, pass_on=self.pass_report)
        return self._attempts

    @property
    def leases(self) -> GroupQueue | Borrowed:
        """The table of the members' leases, including any on events that a split has moved."""
        return self.borrowed or self.queue

    def greet(self, members: Iterable[Member]) -> None:
        """Ask any of `members` that may hold earlier leases to report them; see `Grace.greet`."""
        if self._grace is not None:
            self._grace.greet(members)

    @property
    def has_letter_backlog(self) -> bool:
        """Whether deliveries pause until some of its dead letters are published."""
        return self.letter_bytes >= _LETTER_BYTES_MAX

    def set_policy(self, policy: RetryPolicy) -> None:
        """Set the topic's retry policy."""
        self.policy = policy
        self.queue.policy = policy.overridden(self.settings)

    @property
    def key_limits(self) -> KeyLimits:
        """The limits of each key."""
        return KeyLimits() if self.limiter is None else self.limiter.limits

    def limit_keys(self, limits: KeyLimits) -> None:
        """Set a fair group's limits per key.

        A new rate continues from the last starts that the previous leader handed over.
        """
        before = self.key_limits
        if limits == before or not isinstance(self.queue, FairQueue):
            return
        # Take buffered events back only for stricter limits, which they would escape. Otherwise
        # leave them, because later events could overtake them on their way back.
        if limits.is_stricter_than(before):
            self.empty_buffers()
        self.queue.set_limits(limits)
        self.limiter = self.queue.limiter
        handover = self.saved.roster and self.saved.roster.handover
        if self.limiter is not None and limits.rate and not before.rate and handover:
            now = self.host.clock.instant()
            starts = [(key, now.to_monotonic(start_ms)) for key, start_ms in handover.last_starts]
            self.limiter.rates.restore(starts, now.monotonic_ms + PERMIT_MS)

    def close(self, *, moves: bool = False) -> None:
        """Detach the group from its pool, regulator and timers. With `moves`, a leader follows."""
        self.grace.close()
        if self.stops is not None:
            self.host.agenda.cancel(self.stops.tell)
        if self.borrowed is not None:
            self.borrowed.close()
        if self.buffers is not None:
            self.buffers.close()
            self.buffers = None
        self._leave_pool()
        self.host.agenda.cancel(self.host.wake)
        self.reader.release()
        if self.regulator is not None:
            self.regulator.detach(self.queue, moves=moves)

    def _leave_pool(self) -> None:
        """Stop waiting for the pool's members, and keeping them free for isolated events."""
        isolation.forget(self.queue, self.pool)
        self.pool.forget(self.host.wake)
        self._turn = self._former_turn = 0

    def awaits_former(self) -> bool:
        """Tell whether any of the `former` members still has a lease, and forget them if not.

        A borrowed event does not count. It holds up the partition that has it now.
        """
        borrowed = self.borrowed.table.in_flight if self.borrowed else lambda _member: 0
        if not any(self.queue.in_flight(one.id) > borrowed(one.id) for one in self.former):
            self.former.clear()
        return bool(self.former)

    def wait_for_members(self, *, has_events: bool = False) -> None:
        """Have the group woken when a member can accept events again."""
        if has_events and self.pool.note_backlog(self.host.wake, has_events=True):
            self.pool.turns += 1
            self._turn = self.pool.turns  # It joins the end of the line.
        self.pool.when_ready(self.host.wake, self._turn, self._waiting_since_ms())

    def pass_turn(self) -> None:
        """Go to the end of the line of the pool's partitions, after a delivery."""
        self.pool.turns += 1
        self._former_turn = self._turn
        self._turn = self.pool.turns

    def _waiting_since_ms(self) -> float:
        """Return about when the next event began to wait. A fair group only takes turns."""
        end = self.host.committer.end_position
        unsent = self.queue.lag(end) - self.queue.leased
        arrivals = self._arrivals = self._arrivals or []
        del arrivals[: bisect_right(arrivals, (end - unsent, inf))]
        if not unsent or self.rules.queue is FairQueue:
            return inf
        if not arrivals or (arrivals[-1][0] < end and len(arrivals) < _ARRIVALS):
            arrivals.append((end, self.host.clock.monotonic_ms()))
        return arrivals[0][1]

    def count_slots(self, member: Member) -> None:
        """Count the leases that a member has just gained against its slots."""
        if member.slots is not None:
            self.buffers = self.buffers or Buffers(self.host, self.queue, self.pool)
            self.buffers.count(member, member.slots)

    def take_back(self, member: Member, need: Need) -> bool:
        """Ask a member for its unstarted events, and return whether it may have any."""
        held = self.queue.in_flight(member.id) if member.cooperative else 0
        if held:
            member.take_back(self.host.partition, held, need)
        return held > 0

    def set_members(self, pool: Pool, *, joined: bool) -> None:
        """Set the consumers that receive this partition; see `Dispatcher.set_members`."""
        self.former = [
            holder
            for holder in (*self.former, self.owner)
            if holder
            and holder.cooperative
            and holder is not pool.sole
            and self.queue.in_flight(holder.id)
        ]
        for member in self.former:
            self.take_back(member, Need.ALL)
        if pool is not self.pool:
            self._leave_pool()
        self.pool = pool
        pool.numbers[self.host.wake] = self.host.partition
        self.owner = pool.sole if self.rules.is_ordered else None
        if self.owner is not None:  # If it falls silent, it holds up the partition without a lease.
            self.owner.begin_lease(self.queue.policy.ack_timeout_ms)
        if self.joined and not joined:
            self.left_ms = self.host.clock.monotonic_ms()
        self.joined = joined
        if self.buffers is not None:
            self.buffers.set_pool(pool)
        self.queue.present = pool.members
        if not pool.members:
            self.reader.release()

    def resume(
        self,
        member: Member,
        runs: Iterable[Run],
        attempt: int,
        generation: int,
        stage: Stage = Stage.STARTED,
    ) -> None:
        """Restore a lease from a former leader or connection, because a request refers to it.

        A member's nack or renewal can arrive before its report of leases, and must not fail for
        that.
        """
        if generation and self.is_current(generation):
            self.grace.resume(member, runs, attempt, stage=stage)

    def resumed(self, member: Member) -> None:
        """Let a member's resumed leases count for the group's order and limits."""
        member.begin_lease(self.queue.policy.ack_timeout_ms)
        if self.rules.is_ordered and member not in (self.owner, *self.former):
            self.former.append(member)
        if self.regulator is not None:
            self.regulator.attach(self.queue)
        self.count_slots(member)
        if self.stops is not None:
            self.host.agenda.soon(self.stops.tell)
        self.host.wake()

    def stop_jobs(self, runs: Iterable[Run]) -> None:
        """Let running events never start again. Their members are told by `Stops.tell`."""
        self.stops = self.stops or Stops(
            self.host, self.queue, self.borrowed, self.grace, self.generation
        )
        for run in runs:
            self.stops.positions.add(*run)

    def is_stopping(self, start: int, stop: int) -> bool:
        """Tell whether any event in `[start, stop)` is to stop."""
        return self.stops is not None and bool(self.stops.positions.overlaps(start, stop))

    def settle_stopped(self) -> None:
        """Settle the events that are to stop and have no lease. Call this before any delivery."""
        # A sealed log takes no record, and its partition delivers nothing.
        if self.stops is not None and not self.host.committer.is_sealed:
            if ended := self.stops.take_ended():  # Even an empty skip may wake the group again.
                self.skip(ended, SettleReason.STOPPED)
            if not self.stops.positions:
                self.stops = None

    def empty_buffers(self) -> None:
        """Ask the members to return the events that no handler has started."""
        for member in self.pool.members.values():
            held = self.take_back(member, Need.ALL)
            if held and self.rules.is_ordered and member not in self.former:
                self.former.append(member)  # Later events must not overtake the returned ones.

    def release(self, member: Member, reason: Reason) -> None:
        """Release a departed member's leases. If it did not unsubscribe, it may have crashed."""
        self.return_requests.remove(member)
        if self.buffers is not None:
            self.buffers.remove(member)
        with suppress(Overloaded, NotLeader):  # This node is about to stop delivering.
            self.endings.depart(member, reason)
        self.host.wake()

    def requeue(
        self,
        member: Member,
        runs: Sequence[Run],
        attempt: int,
        *,
        cause: ReleaseCause,
        generation: int,
        reported_as: Reason = Reason.INTERRUPTED,
    ) -> None:
        """Requeue events that a member will not finish. Leases that it has lost are ignored.

        `cause` decides the cost. "unstarted" keeps the attempt number, "interrupted" raises it
        without counting a failure, and "crashed" follows the rules for suspects.
        """
        if not self.is_current(generation):
            return
        if cause != "unstarted":
            self.resume(member, runs, attempt, generation)
        elif self._turn != self._former_turn:  # A turn passes only when an event starts.
            self.pool.returned += 1
            self.pool.note_backlog(self.host.wake, has_events=True)
            self._turn = self._former_turn
            self.wait_for_members()
        held = self.queue.in_flight(member.id)
        interrupted = Cause(reported_as, member=member)
        if cause == "crashed":
            self.endings.abort(
                Cause(Reason.CRASHED, CRASH_TEXT, member=member), HeldLeases(runs, attempt)
            )
        elif cause == "interrupted":
            self.endings.requeue(interrupted, HeldLeases(runs, attempt), has_started=True)
        else:
            if member.has_windows and not self.rules.is_ordered:
                put_off = isolation.put_off(self.queue, runs, attempt)
                self.endings.requeue(interrupted, put_off, has_started=None)
            self.endings.requeue(interrupted, HeldLeases(runs, attempt), has_started=None)
        returned = held - self.queue.in_flight(member.id)
        if cause == "unstarted" and self.regulator is not None:
            self.regulator.refund(returned)
        if member.slots is not None:
            member.slots.slow_down(returned)
        member.idle = False
        self.return_requests.add(member)
        self.host.wake()

    def requeue_unstarted(self, member: Member, runs: Sequence[Run], attempt: int) -> None:
        """Requeue events that are known not to have started, keeping their attempt number."""
        held = self.queue.in_flight(member.id)
        cause = Cause(Reason.UNSTARTED, member=member)
        self.endings.requeue(cause, HeldLeases(runs, attempt), has_started=False)
        if self.regulator is not None:
            self.regulator.refund(held - self.queue.in_flight(member.id))
        self.host.wake()

    def claim(
        self, member: Member, runs: Sequence[Run], attempt: int, generation: int
    ) -> list[Run]:
        """Record that a member is about to start events, and return those that it may start."""
        if not self.is_current(generation):
            return []
        if self.stops is not None:
            for run in self.stops.within(runs):
                self.requeue_unstarted(member, self.buffered(member.id, run, attempt), attempt)
        now = self.host.clock.instant()
        claimed = [held for run in runs for held in self.queue.claim(*run, member.id, attempt, now)]
        for run in claimed if self.queue.suspects else ():
            isolation.begin(self.host, self.queue, member, run, attempt)
        return claimed

    def end_permits(
        self, member: Member, runs: Sequence[Run], generation: int, *, were_used: bool
    ) -> None:
        """Record that a member has started events under their permits, or gives those up."""
        if self.is_current(generation) and isinstance(self.queue, FairQueue):
            now = self.host.clock.instant()
            for run in runs:
                self.queue.end_permits(*run, member.id, now, were_used=were_used)

    def ack(
        self,
        runs: Sequence[Run],
        outcome: Outcome,
        generation: int = 0,
        member: int | None = None,
        *,
        awaited: bool = True,
        timings: bytes | None = b"",
        note: FailureNote | None = None,
    ) -> None:
        """Ack delivered events, and call `outcome` once the ack is durable. Idempotent.

        Events that a previous partition leader delivered can be acked too. An ack that is not
        `awaited` may wait for the partition's next commit. `timings` is as in `Ack`, or None if
        this is part of a report. A `note` is written in the same record.
        """
        end = self.host.committer.end_position if self.is_recovered else 0
        self.pool.note_finished(member)
        runs = runs if self.is_current(generation) else ()
        if self.keeps_history and runs and timings is not None and member is not None:
            self._add_acked(runs, member, timings)
        if self.pass_on is None:
            acked = self._acked(runs, end, member)
        else:
            acked, outcome = self._acked_in_parent(runs, end, member, outcome)
        awaited |= self.rules.awaits_commits
        self._settle(acked, SettleReason.ACKED, outcome, awaited=awaited, note=note)

    def _add_acked(self, runs: Sequence[Run], member_id: int, timings: bytes) -> None:
        """Add the attempts that a member acks to the history."""
        if (member := self.grace.member(member_id)) is not None:
            self.attempts.acked(member, self._held_by(member_id, runs), timings)

    def _held_by(self, member_id: int, runs: Sequence[Run]) -> list[Piece]:
        pieces = (piece for run in runs for piece in self.leases.leases(*run))
        return [piece for piece in pieces if piece[2].member == member_id]

    def add_note(self, note: FailureNote, outcome: Outcome, *, awaited: bool = True) -> None:
        """Log what has become of acked jobs, and call `outcome` when that is committed."""
        self._settle((), SettleReason.ACKED, outcome, awaited=awaited, note=note)

    def _noted(self, runs: Sequence[Run], outcome: Outcome, error: ChronosError | None) -> None:
        for run in runs:
            self.noting.remove(*run)
        outcome(error)

    def is_ending(self, position: int) -> bool:
        """Tell whether a job's ack, or a note that follows it, is not committed yet."""
        if self.queue.cursor.is_settled(position):
            return position in self.noting
        return not self.queue.is_open(position, position + 1)

    def flush(self, outcome: Outcome) -> None:
        """Call `outcome` once the acks and notes so far are committed."""
        self.host.committer.submit(proposals.WriteProposal(lambda _: None, outcome, 0))

    def _acked_in_parent(
        self, runs: Sequence[Run], end: int, member: int | None, outcome: Outcome
    ) -> tuple[list[Run], Outcome]:
        """Ack events of a split partition. The returned callback also passes on late acks."""
        assert self.pass_on is not None
        borrowed = self.borrowed.positions if self.borrowed else NO_RUNS
        expected = sum(last - first for run in runs for first, last in borrowed.gaps(*run))
        leased = self.queue.leased
        acked = self._acked(runs, end, member)
        if leased - self.queue.leased < expected:
            outcome = partial(self.pass_on, self, runs, outcome)
        return acked, self.borrowed.settle(runs, "acked", outcome) if self.borrowed else outcome

    def ack_moved(self, runs: Sequence[Run], generation: int, outcome: Outcome) -> None:
        """Ack events that a split has moved here, for a worker that has them from the parent."""
        runs = runs if self.is_current(generation) else ()
        fired = self.host.committer.end_position
        leases = (piece for run in runs for piece in self.queue.leases(*run))
        lent = [(start, stop) for start, stop, lease in leases if lease.member == PARENT]
        # A worker that has an event from this partition keeps its key, as after any late ack.
        acked = self._acked(lent, fired, PARENT) + self._acked(runs, fired, FORMER_HOLDER)
        self._settle(acked, SettleReason.ACKED, outcome)

    def buffered(self, member_id: int, run: Run, attempt: int) -> list[Run]:
        """Return the parts of `run` that a member holds for this attempt and has not started."""
        return [
            (start, stop)
            for start, stop, lease in self.leases.leases(*run)
            if lease[:2] == (member_id, attempt) and lease.stage is Stage.BUFFERED
        ]

    def has_leases(
        self, member: Member, leases: Iterable[tuple[int, int, int]], generation: int
    ) -> bool:
        """Tell whether a member holds all these (start, stop, attempt) leases.

        If so, the leases are extended, so that none expires while a transaction is written.
        """
        if not self.is_current(generation):
            return False
        now = self.host.clock.instant()
        deadline_ms = now.monotonic_ms + min(_COMMIT_MS, self.queue.policy.ack_timeout_ms)
        for start, stop, attempt in leases:
            if not self.leases.is_open(start, stop) or self.is_stopping(start, stop):
                return False
            # A consumer that acks before it starts does that with a transaction, and not a claim.
            self.queue.begin(start, stop, member.id, attempt, now)
            held = self.leases.extend(start, stop, member.id, attempt, deadline_ms, started=False)
            if held != stop - start:
                return False
        self.pool.note_finished(member.id)
        return True

    def add_attempts(self, member: Member, runs: Sequence[Run], ending: str) -> None:
        """Add the attempts that a member acks in a transaction to the history, if there is one."""
        if self.keeps_history:
            for worker, piece in member.by_holder(
                self.host.partition, self._held_by(member.id, runs)
            ):
                self.attempts.ended(worker, piece, ending)

    def transacted(self, runs: Sequence[Run]) -> None:
        """End the leases of events that a committed transaction has acknowledged."""
        self._acked(runs, 0)
        if self.borrowed:
            self.borrowed.forget(runs)
        self._commit(runs)

    def purge(self, runs: Iterable[Run], reason: SettleReason, outcome: Outcome) -> None:
        """Finish events without an ack, even if they were never delivered."""
        self._settle(self._acked(runs, self.host.committer.end_position), reason, outcome)

    def skip(self, runs: Iterable[Run], reason: SettleReason) -> None:
        """Purge events in the background, unless this node is about to stop delivering."""
        if new := self._acked(runs, self.host.committer.end_position):
            with suppress(Overloaded, NotLeader):
                self._settle(new, reason, ignore)

    def pass_hidden(self) -> None:
        """Move the cursor off a hidden position. Only acks would, and there may be none to come."""
        low = self.queue.cursor.low
        if low not in self.queue.visible:
            with suppress(Overloaded, NotLeader):
                self._settle([(low, self.queue.visible.first(low))], SettleReason.MOVED, ignore)

    def nack(
        self,
        member: Member,
        position: int,
        attempt: int,
        *,
        delay_ms: int | None,
        reason: str,
        outcome: Outcome,
        final: bool = False,
        counts: bool = True,
        error: ErrorTrace | None = None,
        reported_as: Reason = Reason.NACKED,
        generation: int = 0,
    ) -> None:
        """Record a failed delivery, and schedule a retry or (always, if `final`) a dead letter.

        Raises:
            LeaseLost: the member no longer holds the lease.
            Overloaded: the log is sealed for a split, so a dead letter could not be settled.
        """
        if not self.is_current(generation):
            raise _lease_lost(position, attempt)
        if self.host.committer.is_sealed:
            raise Overloaded("the topic is being split; try again")
        self.resume(member, [(position, position + 1)], attempt, generation)
        now = self.host.clock.instant()
        self.queue.started(position, position + 1, member.id, attempt, now.monotonic_ms)
        self.pool.note_finished(member.id)
        cause = Cause(reported_as, reason or "nack", error, counts or final, member)
        if self.borrowed:
            how: LoanEnding = "rejected" if final else "failed" if counts else "postponed"
            end = LoanEnd(position, position + 1, attempt, how, delay_ms)
            if self.borrowed.fail(member, end, cause, outcome):
                return
        # A later correction would mistake a long delay from now for one from before the step.
        self.host.correct_retries(now.wall_ms)
        held = HeldLeases([(position, position + 1)], attempt, delay_ms, final)
        if self.endings.fail(cause, held, outcome):
            return
        if self._was_erased(held.runs):
            outcome(None)
        else:
            self.host.wake()  # The nack of an event that was acked meanwhile may have freed its key.
            raise _lease_lost(position, attempt)

    def extend(
        self,
        member: Member,
        runs: Sequence[Run],
        attempt: int,
        extend_ms: int,
        *,
        started: bool = False,
        generation: int = 0,
    ) -> None:
        """Give a consumer more time to ack the given events, by extending its leases on them.

        Raises:
            LeaseLost: the member holds none of the leases, or the partition now belongs to another
                member and no handler has `started` on the events.
        """
        if not self.is_current(generation):
            raise _lease_lost(runs[0][0] if runs else 0, attempt)
        monotonic_ms = self.host.clock.monotonic_ms()
        if started:
            self.resume(member, runs, attempt, generation)
            for run in runs if self.limiter is not None else ():
                self.queue.started(*run, member.id, attempt, monotonic_ms)
        deadline_ms = monotonic_ms + extend_ms
        if not started and member.id not in self.pool.members:
            raise LeaseLost(
                f"partition {self.host.partition} has moved to another member of {self.name!r}"
            )
        held = [
            self.leases.extend(*span, member.id, attempt, deadline_ms, started=started)
            for span in self.leases.visible.spans(runs)
        ]
        if not any(held) and not self._was_erased(runs):
            raise _lease_lost(runs[0][0] if runs else 0, attempt)
        if started or self.borrowed:  # Otherwise the turn at the former deadline is soon enough.
            self.host.wake()

    def _was_erased(self, runs: Sequence[Run]) -> bool:
        """Tell whether some delivered events were erased, which ended their leases.

        Their handlers may finish as usual. Nothing else withdraws a started event from all groups.
        """
        loans = self.saved.loans
        return any(self.host.withdrawn(*run) or (loans and loans.was_erased(*run)) for run in runs)

    def log_retries(self, rows: Sequence[RetryRow] | RetryRows, outcome: Outcome) -> None:
        """Write RETRY records, and call `outcome` after the last."""
        for first in range(0, len(rows), _RETRY_ROWS):
            chunk = rows[first : first + _RETRY_ROWS]
            callback = outcome if first + _RETRY_ROWS >= len(rows) else ignore
            self.host.committer.submit(proposals.retry(self.name, self.saved, chunk, callback))

    def is_current(self, generation: int) -> bool:
        """Tell whether a request is for the group's present deliveries. 0 always passes."""
        return generation in {0, self.generation}

    def _acked(self, runs: Iterable[Run], end: int, member: int | None = None) -> list[Run]:
        """Mark fired positions as acked in memory, and return the newly acked ranges.

        `end` and `member` are as for `GroupQueue.ack`. The group is woken if the ended leases may
        let it deliver again.
        """
        fired = self.host.committer.end_position
        if self.queue.withheld.count:
            self.host.agenda.soon(self.grace.review)
        may_unpause = (
            self.queue.is_full or self.former or self.regulator is not None or self.saved.loans
        )
        acked: list[Run] = []
        # Copy the runs first, because they may be a view of the queue that we change.
        visible = self.queue.visible
        for start, stop in visible.spans(runs) if visible.end else list(iter(runs)):
            if start < fired:
                acked += self.queue.ack(start, min(stop, fired), end, member)
        if may_unpause:
            self.host.wake()  # Last, so that partitions which wait for the member go first.
        return acked

    def _settle(
        self,
        runs: Sequence[Run],
        reason: SettleReason,
        outcome: Outcome,
        *,
        awaited: bool = True,
        note: FailureNote | None = None,
    ) -> None:
        """Have positions logged in a SETTLE record, and call `outcome` when that is committed.

        They join the group's queued proposal for this reason, if that can still take more.
        """
        committer = self.host.committer
        if not awaited and committer.watcher is not None:
            awaited = committer.watcher.awaits(runs if note is None else unpack_runs(note.runs))
        proposal = self.settling.get(reason)
        if proposal is None or not proposal.open or (note and not proposal.has_room_for(note)):
            proposal = SettleProposal(self.name, self.saved, reason, self._commit)
            if note is not None:  # Before `submit`, which counts the proposal's size.
                proposal.add_note(note, with_ack=bool(runs))
            committer.submit(proposal, awaited=awaited)
            self.settling[reason] = proposal
        else:
            if note is not None:
                proposal.add_note(note, with_ack=bool(runs))
            if awaited:
                committer.hurry()
        if note is not None and note.outcome and not runs:
            noted = unpack_runs(note.runs)
            self.noting = self.noting or RunSet()
            for run in noted:
                self.noting.add(*run)
            outcome = partial(self._noted, noted, outcome)
        proposal.add(runs, outcome)

    def _commit(self, runs: Iterable[Run]) -> None:
        """Tell the queue that a SETTLE record is committed, which may unblock keys."""
        for start, stop in runs:
            self.queue.commit(start, stop)
        if self.rules.awaits_commits:
            self.host.wake()


def _lease_lost(position: int, attempt: int) -> LeaseLost:
    return LeaseLost(
        f"the lease on position {position}, attempt {attempt}, was lost: its ack timeout passed"
        " or it was settled; an ack would still count"
    )
