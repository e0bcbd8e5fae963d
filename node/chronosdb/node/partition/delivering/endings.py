"""Ends a group's leases without an ack, and reports what follows. No other code does that."""

import weakref
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, Protocol, final

from chronosdb.node.partition.delivering.attempt_log import AttemptLog
from chronosdb.node.partition.delivering.borrowed import Borrowed
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.delivering.failures import CRASH_TEXT, TIMED_OUT, Cause
from chronosdb.node.partition.delivering.grace import Grace
from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import PARENT, Member
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.delivering.reasons import HeldLeases, Reason
from chronosdb.node.partition.delivering.repeats import started
from chronosdb.node.partition.delivering.stops import Stops
from chronosdb.node.partition.stored.records import RetryRow
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.writing.proposals import AllOutcomes, Outcome, ignore
from chronosdb.sched import Failure, GroupQueue, Lease, RetryRows
from chronosdb.sched.group import GIVEN_UP
from chronosdb.sched.lease import Piece
from chronosdb.sched.retry import ATTEMPTS_MAX
from chronosdb.sched.runs import NO_RUNS
from chronosdb.wire.messages import WorkerInfo

#: A member that leaves for one of these reasons has not crashed.
_ORDERLY: Final = frozenset({Reason.INTERRUPTED, Reason.UNREPORTED})
_LETTERS_PER_STEP: Final = 1024


class _Group(Protocol):
    """What `Endings` uses of the `Group` that owns it."""

    host: Host
    name: str
    saved: GroupState
    queue: GroupQueue
    pool: Pool
    borrowed: Borrowed | None
    stops: Stops | None
    keeps_history: bool

    @property
    def attempts(self) -> AttemptLog: ...
    @property
    def grace(self) -> Grace: ...
    @property
    def leases(self) -> GroupQueue | Borrowed: ...
    def log_retries(self, rows: Sequence[RetryRow], outcome: Outcome) -> None: ...
    def settle_stopped(self) -> None: ...


@final
class Endings:
    """The ways in which one group's leases end. Each queues the events, and then calls `_conclude`.

    A `HeldLeases` names leases of the member in the `Cause`, or without one, of the parent partition.
    """

    __slots__ = ("_departing", "_group", "_host", "_queue")

    def __init__(self, group: _Group) -> None:
        self._group: _Group = weakref.proxy(group)
        self._host = group.host
        self._queue = group.queue
        #: By id: the departed members whose leases the queue ends in steps, and why.
        self._departing: dict[int, tuple[Member, Reason]] = {}

    def expire(self) -> None:
        """End the leases that are overdue."""
        group = self._group
        now = self._host.clock.instant()
        if group.borrowed:
            group.borrowed.expire(group.pool.members, group.grace.is_lost)
        self._conclude(TIMED_OUT, self._queue.expire(now, self._host.unit(), group.grace.is_lost))

    def depart(self, member: Member, reason: Reason) -> None:
        """End all leases of a member that is gone."""
        leases = self._group.leases
        now_ms = self._host.clock.now_ms()
        cause = Cause(reason, CRASH_TEXT, member=member)
        self._departing[member.id] = member, reason
        if reason in _ORDERLY or not member.cooperative:
            leases.release(member.id, now_ms)
            self._conclude(cause)
        else:
            if member.lost_ms is not None:  # The wait for it is no part of its jobs' running time.
                now_ms -= self._host.clock.monotonic_ms() - member.lost_ms
            self._conclude(cause, leases.crash(member.id, now_ms, self._host.unit()))

    def fail(self, cause: Cause, held: HeldLeases, outcome: Outcome = ignore) -> bool:
        """Retry or dead-letter failed events, and return whether any was leased.

        If so, `outcome` is called once the failure is recorded.
        """
        now_ms = self._host.clock.now_ms()
        failures = []
        for lease in _leases(cause, held):
            failures += self._queue.fail(
                *lease,
                now_ms=now_ms,
                unit=self._host.unit(),
                delay_ms=held.delay_ms,
                final=held.is_final,
                counts=cause.counts,
            )
        self._conclude(cause, failures, outcome)
        return bool(failures)

    def abort(self, cause: Cause, held: HeldLeases) -> None:
        """Requeue events that may have crashed their consumer, by the rules for suspects."""
        now_ms = self._host.clock.now_ms()
        failures = []
        for lease in _leases(cause, held):
            failures += self._group.leases.abort(*lease, now_ms=now_ms, unit=self._host.unit())
        self._conclude(cause, failures)

    def requeue(self, cause: Cause, held: HeldLeases, *, has_started: bool | None) -> None:
        """Requeue events without a failure. With None, their leases say which have started."""
        due_ms = self._host.clock.now_ms() + (held.delay_ms or 0)
        for lease in _leases(cause, held):
            self._group.leases.requeue(*lease, now_ms=due_ms, counts_attempt=has_started)
        self._conclude(cause)

    def reset(self, position: int) -> None:
        """Report the running jobs that a reset to `position` repeats. It discards this queue."""
        running = self._queue.leases(position, self._host.committer.end_position)
        self._report(running, Cause(Reason.RESET))

    def _conclude(
        self, cause: Cause, failures: Sequence[Failure] = (), outcome: Outcome = ignore
    ) -> None:
        """Report the leases that the queue has just ended, and record their failures."""
        repeated = self._queue.take_repeated()
        if cause.reason is not Reason.UNSTARTED:
            self._report(repeated, cause)
            if self._group.keeps_history:
                self._add_attempts(repeated, failures, cause)
        for member_id in [one for one in self._departing if not self._queue.in_flight(one)]:
            del self._departing[member_id]
        if failures:
            self._record(failures, cause, outcome)

    def _report(self, ended: Sequence[Piece], cause: Cause) -> None:
        """Report that the events of ended leases will run again, unless they are to stop (I41)."""
        group = self._group
        repeats = self._host.repeats
        stopping = NO_RUNS if group.stops is None else group.stops.positions
        by_member = defaultdict[int, list[Piece]](list)
        for start, stop, lease in ended:
            if start in self._queue.visible:
                by_member[lease.member] += ((*run, lease) for run in stopping.gaps(start, stop))
            elif group.borrowed is not None:  # The partition that has the event reports it.
                member, reason = self._holder(lease.member, cause)
                worker = member.holder(self._host.partition, start) if member else None
                passed_on = Cause(reason, worker=worker)
                group.borrowed.causes |= dict.fromkeys(range(start, stop), passed_on)
        for member_id, own in by_member.items():
            member, reason = self._holder(member_id, cause)
            if member is None:
                repeats.of_worker(group.name, reason, cause.worker, (one[:2] for one in own))
            else:
                repeats.of_member(group.name, reason, member, own)

    def _add_attempts(
        self, repeated: Sequence[Piece], failures: Sequence[Failure], cause: Cause
    ) -> None:
        """Add the started attempts to the history. That of a borrowed event is the lender's."""
        last = [
            (f.position, f.position + 1, Lease(f.member, f.attempt, 0, leased_ms=f.leased_ms))
            for f in failures
            if f.retry is None
        ]
        by_member = defaultdict[int, list[Piece]](list)
        for piece in (*repeated, *last):
            if piece[0] in self._queue.visible:
                by_member[piece[2].member].append(piece)
        for member_id, own in by_member.items():
            member, reason = self._holder(member_id, cause)
            parts: Iterable[tuple[WorkerInfo | None, Piece]] = [(cause.worker, one) for one in own]
            if member is not None:
                parts = started(member, self._host.partition, reason, own)
            for worker, piece in parts:
                self._group.attempts.ended(worker, piece, reason)

    def _holder(self, member_id: int, cause: Cause) -> tuple[Member | None, Reason]:
        """Return the member that had a started event, and the reason that applies to that member."""
        if member_id in self._departing:
            return self._departing[member_id]
        grace = self._group.grace
        member = cause.member or grace.member(member_id)
        if member is not None and grace.is_lost(member_id):
            return member, member.loss
        return member, cause.reason

    def _record(self, failures: Sequence[Failure], cause: Cause, outcome: Outcome) -> None:
        """Write RETRY records for failed deliveries, and dead-letter those with no attempts left."""
        group = self._group
        host = self._host
        writes = AllOutcomes(outcome)
        members = group.pool.members
        host.failures.write(group.name, group.saved, failures, cause, members, outcome=writes.add())
        if group.stops is not None:
            failures = group.stops.spare(failures)
            group.settle_stopped()
        now_ms = host.clock.now_ms()
        rows = [
            RetryRow(f.position, f.retry.attempt, f.retry.due_ms, f.retry.failures)
            if f.retry is not None
            else RetryRow(f.position, min(f.attempt + 1, ATTEMPTS_MAX), now_ms, GIVEN_UP)
            for f in failures
        ]
        dead = [
            DeadLetter(
                group.name, group.saved.since_ms, f.position, f.attempt, cause.text, cause.error
            )
            for f in failures
            if f.retry is None
        ]
        if dead:
            host.on_dead_letters(dead)
        if rows:
            group.log_retries(rows, writes.add())
        writes.seal()
        host.wake()


def post_given_up(host: Host, group: str, since_ms: int, saved: RetryRows) -> None:
    """Dead-letter, in steps, the events whose saved retries say that they were given up."""
    step = saved[:_LETTERS_PER_STEP]
    rows = step.compress(step["failures"] == GIVEN_UP).tolist()
    if letters := [DeadLetter(group, since_ms, at, after - 1, "") for at, after, *_ in rows]:
        host.on_dead_letters(letters)
    if len(rest := saved[_LETTERS_PER_STEP:]):
        host.agenda.soon(partial(post_given_up, host, group, since_ms, rest))


def _leases(cause: Cause, held: HeldLeases) -> Iterable[tuple[int, int, int, int]]:
    """Return the start, stop, member and attempt of each lease in `held`."""
    holder = cause.member.id if cause.member else PARENT
    return ((start, stop, holder, held.attempt) for start, stop in held.runs)
