"""The delivery state machine of one consumer group in one partition.

An event is identified by its *position*: its number in firing order. Each event is in exactly one
state, from *fresh* (not yet delivered) to *settled* (finished for good). The arrows are methods:

    fresh --take--> leased --ack--> acked --commit--> settled
                    |    ^            ^      (and back, if no handler was given it)
     fail, expire,  |    | take,      | ack, from anywhere below:
     release        v    | when due   | a late ack of any attempt counts
                    waiting ----------+
                    parked -----------+   after the last attempt: being dead-lettered,
                                          then committed like an ack

`set_aside` takes an event out of any state before acked, until it is acked or revived. `rerun` takes a
settled one back to waiting.

The caller makes an ack durable, then calls `commit`. An event's attempts are numbered from 1 up to
ATTEMPTS_MAX.

Leases are not saved, so a queue that is built after a restart finds their events fresh or waiting.
The caller can `withhold` those for a while, and `resume` the leases that consumers report.

Leases end by the monotonic clock, and retries are due by the wall clock. A method that needs both
takes an `Instant`. An argument named `now_ms` is the wall clock's time.

Positions that a split has hidden are in no state. The queue passes over them by keeping spans
(`visible.py`). Its methods take any ranges, and return exact ones unless they say otherwise.

No call ends more than a few hundred leases. `expire` continues where it stopped, also with the leases
of a consumer that is gone, and `next_event_ms` asks for that call at once.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from chronosdb.sched.cursor import POSITION_MAX
from chronosdb.sched.lease import Lease, LeaseTable, Piece, Stage
from chronosdb.sched.retry import ATTEMPTS_MAX, DURATION_MAX_MS
from chronosdb.sched.retry_queue import RetryQueue
from chronosdb.sched.retry_table import Retry, RetryRows, RetryTable
from chronosdb.sched.runs import NO_RUNS, RunSet
from chronosdb.sched.suspects import Suspects, Suspicion

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.instant import Instant
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.runs import Run

#: The leases of a departed consumer that one call ends: some milliseconds of work.
RELEASE_STEP: Final = 128
#: About the number of events whose leases one call lets expire.
EXPIRE_STEP: Final = 4096
#: The failures of a saved retry that stands for a parked event, which is never delivered again.
GIVEN_UP: Final = ATTEMPTS_MAX


class Grant(NamedTuple):
    """A span of events just leased to a consumer, with their delivery attempt number."""

    start: int
    stop: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed delivery attempt. If `retry` is None, the event must be dead-lettered."""

    position: int
    attempt: int
    retry: Retry | None
    #: The consumer that had the event.
    member: int = field(default=0, compare=False)
    #: As in its `Lease`.
    leased_ms: int = field(default=0, compare=False)


class _Departure(NamedTuple):
    """A consumer that is gone, and whose leases are being ended in position order."""

    crashed: bool
    #: It holds no lease below this position.
    start: int = 0


class GroupQueue:
    """Tracks the delivery of one partition's events to one consumer group.

    Events are numbered from 0 in the order in which they fired; that number is an event's
    *position*. A *member* is a consumer, identified by an integer. The `end` argument of a method
    is the number of events whose firing is committed. Only those events can be delivered.
    """

    __slots__ = (
        "_acked",
        "_ahead",
        "_aside",
        "_cursor",
        "_departures",
        "_fresh",
        "_leases",
        "_parked",
        "_repeated",
        "_retries",
        "_returned_end",
        "_unparked",
        "borrowed",
        "policy",
        "present",
        "suspects",
        "visible",
        "withheld",
    )

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        """Build the queue from a consumer group's saved progress and retries.

        The queue modifies `cursor` in place, so the caller must not change it afterwards.
        """
        #: May be replaced at any time; leases and retries that exist keep their times.
        self.policy = policy
        #: The members that can extend leases; None means all. May be replaced at any time.
        self.present: Collection[int] | None = None
        #: The members' leases on events of other queues, which count as theirs here too.
        self.borrowed: LeaseTable | None = None
        self._repeated: list[Piece] | None = None
        #: The events that may have crashed a consumer. Callers must not modify it.
        self.suspects = Suspects()
        #: Fresh and waiting events that are not delivered, because a consumer may still hold them
        #: from before a restart. These are spans. Callers must not modify it.
        self.withheld = NO_RUNS
        self.visible = visible = cursor.visible
        self._cursor = cursor
        # Where the search for fresh events starts. Invariant: the fresh events are exactly the
        # positions at or above this that are not in `_ahead`.
        self._fresh = visible.first(cursor.low)
        # The positions at or above `_fresh` that are not fresh. They are settled, acked or
        # withheld, or were delivered before a restart or before `_fresh` moved back.
        self._ahead = cursor.above()
        # Fresh positions below this may have been sent and returned, so an ack for them counts.
        self._returned_end = 0
        # Invariant: positions in `_acked`, `_parked`, `_leases` and `_retries` are unsettled and
        # disjoint, and together with the settled ones are all below `_fresh` and all of `_ahead`.
        self._acked = RunSet()
        self._parked = RunSet()
        #: Events that were acked while parked, for `is_given_up`. Some may have been committed
        #: since.
        self._unparked = NO_RUNS
        #: The events that are set aside. The invariant for `_parked` holds for these too.
        self._aside = NO_RUNS
        self._leases = LeaseTable(visible)
        # Consumers that are gone, and whose leases have not all been ended yet. Nothing is
        # delivered meanwhile, so that their events keep their order.
        self._departures: dict[int, _Departure] = {}
        saved = RetryTable(retries)
        saved.drop(0, cursor.low)
        if saved:
            self._restore(saved)
        self._retries = RetryQueue(saved)

    def _restore(self, saved: RetryTable) -> None:
        """Reserve the events of saved retries. Drop the settled ones, and park the given-up ones."""
        rows = saved.rows()
        positions = rows["position"].copy()
        is_settled = self._ahead.holds(positions)
        for position in positions[is_settled].tolist():
            saved.drop(position, position + 1)
        if self.policy.gives_up:
            self._parked.add_many(positions[(rows["failures"] == GIVEN_UP) & ~is_settled])
        for run in self._parked:
            saved.drop(*run)
        positions = positions[~is_settled]
        self._ahead.add_many(positions[positions >= self.visible.end])
        for position in positions[positions < self.visible.end].tolist():
            self._ahead.add(*self.visible.span(position, position + 1))

    @property
    def cursor(self) -> Cursor:
        """The record of which events the group has finished. Callers must not modify it."""
        return self._cursor

    @property
    def retries(self) -> Mapping[int, Retry]:
        """The scheduled retry of each event, keyed by the event's number in firing order.

        The caller saves these so that attempt counts survive a restart.
        """
        return self._retries.view()

    @property
    def leased(self) -> int:
        """The number of events that are leased to consumers and await an ack."""
        return self._leases.count

    @property
    def maybe_leased(self) -> int:
        """The number of events that are leased or withheld."""
        withheld = self.visible.total(self.withheld) if self.visible.end else self.withheld.count
        return self._leases.count + withheld

    @property
    def retrying(self) -> int:
        """The number of events waiting to be delivered again."""
        return len(self._retries)

    @property
    def dead_letters(self) -> int:
        """The number of events waiting to be dead-lettered."""
        return len(self._parked)

    @property
    def is_full(self) -> bool:
        """Whether too many events are waiting to be retried or dead-lettered.

        While this is true, only retries are delivered.
        """
        return self._retries.count + self._parked.count >= self.policy.max_waiting

    @property
    def is_paused(self) -> bool:
        """Whether a memory limit keeps new events from being delivered."""
        return self.is_full

    def parked(self) -> list[Run]:
        """Return the ranges of events that are out of attempts and wait to be dead-lettered."""
        return list(self._parked)

    def is_open(self, start: int, stop: int) -> bool:
        """Return whether none of the events numbered `[start, stop)` is acked or settled."""
        unsettled = list(self._cursor.unsettled(start, stop))
        return unsettled == [(start, stop)] and not self._acked.overlaps(start, stop)

    def is_parked(self, position: int) -> bool:
        """Return whether the event numbered `position` is waiting to be dead-lettered."""
        return position in self._parked

    def is_given_up(self, position: int) -> bool:
        """Return whether an event is parked, or was until an ack that is not committed yet."""
        return self.is_parked(position) or (position in self._unparked and position in self._acked)

    def untouched(self, start: int, stop: int) -> list[Run]:
        """Return the events numbered `[start, stop)` that wait for their first delivery."""
        spans = self._untouched_spans(start, stop)
        return self.visible.exact(spans) if start < self.visible.end else spans

    def _untouched_spans(self, start: int, stop: int) -> list[Run]:
        start, stop = self.visible.span(start, stop)
        fresh = self._ahead.gaps(max(start, self._fresh), stop)
        if self.withheld.count:
            return sorted([*fresh, *self._withheld_fresh(start, stop)])
        return fresh

    def waiting(self, start: int, stop: int) -> RunSet:
        """Return the events in `[start, stop)` that are fresh or await a retry, unless withheld."""
        runs = RunSet(self.untouched(start, stop))
        retries = self.next_retries(start, stop - start)
        runs.add_many(retries["position"][retries["position"] < stop])
        for run in self.withheld.overlaps(start, stop):
            runs.remove(*run)
        return runs

    def leases(self, start: int, stop: int) -> list[Piece]:
        """Return the leases on the events numbered `[start, stop)`."""
        return self._leases.overlaps(start, stop)

    def next_leases(self, start: int, limit: int) -> list[Piece]:
        """Return the first `limit` leases from the event numbered `start` on."""
        return self._leases.following(start, limit)

    def next_retries(self, start: int, limit: int) -> RetryRows:
        """Return the first `limit` retries from the event numbered `start` on."""
        return self._retries.following(start, limit)

    def reschedule(self, rows: RetryRows) -> None:
        """Give retries new due times, unless they were delivered or settled meanwhile."""
        self._retries.reschedule(rows)

    def withhold(self, positions: RunSet, due_by_ms: int) -> None:
        """Keep `positions` from being delivered, because consumers may still hold them.

        Retries that are due after `due_by_ms` cannot have been delivered yet, and are not withheld.
        Call this before any other use of the queue.
        """
        self.withheld = RunSet()
        for fresh in [part for run in positions for part in self._untouched_spans(*run)]:
            self._reserve(*fresh)
            self.withheld.add(*fresh)
        if self._retries.count:
            self.withheld.add_many(self._retries.withhold(positions, due_by_ms)["position"].copy())

    def end_withholding(self) -> None:
        """Make the withheld events deliverable, in their places and with their attempt numbers."""
        for run in self._withheld_fresh(0, POSITION_MAX):
            self._unreserve(*run)
        self._retries.end_withholding()
        self.withheld = NO_RUNS

    def resume(
        self, start: int, stop: int, lease: Lease, replaces: Callable[[Lease], bool]
    ) -> None:
        """Restore a lease that a consumer reports on the fired events numbered `[start, stop)`.

        Events that have ended, or that wait for a later attempt than the lease's, are skipped. An
        event that is already leased changes hands only if `replaces` returns True for its lease.
        """
        for first, last, held in self._leases.overlaps(start, stop):
            if replaces(held):
                self._leases.settle(first, last)
                moved = lease._replace(failures=held.failures, leased_ms=held.leased_ms)
                self._leases.grant(first, last, moved)
        pieces = [(*run, lease) for run in self.untouched(start, stop)]
        for position, attempt, _, failures in self.next_retries(start, stop - start).tolist():
            if position < stop and attempt <= lease.attempt:
                pieces.append((position, position + 1, lease._replace(failures=failures)))
        for first, last, resumed in pieces:
            self._forget(first, last)
            self._reserve(first, last)
            self._leases.grant(first, last, resumed)

    def take(
        self,
        member: int,
        limit: int,
        end: int,
        now: Instant,
        *,
        buffered: bool = False,
        lease_ms: int = 0,
    ) -> list[Grant]:
        """Lease up to `limit` events to a consumer, and return the spans to deliver.

        Due retries come first, then events never delivered, each in firing order. Only events
        numbered below `end` are considered. With `buffered`, the events do not count as started
        until the consumer reports it. `lease_ms` replaces the ack timeout.
        """
        if self._departures:
            return []
        stage = Stage.BUFFERED if buffered else Stage.STARTED
        now_ms = now.monotonic_ms
        deadline_ms = now_ms + (lease_ms or self.policy.ack_timeout_ms)
        fresh_end = 0 if self.is_full else end
        grants = []
        if self._retries.count:
            retries = self._retries.take(limit, end, now.wall_ms)
            limit -= len(retries)
            for start, stop, lease in _coalesced(
                (position, Lease(member, retry.attempt, deadline_ms, retry.failures, stage, now_ms))
                for position, retry in retries
            ):
                self._leases.grant(start, stop, lease)
                grants.append(Grant(start, stop, lease.attempt))
        fresh = self._take_fresh(limit, fresh_end)
        # The caller divides grants by their suspicion levels, which must leave no part empty.
        for start, stop in (
            self.visible.exact(fresh) if self.visible.end and self.suspects else fresh
        ):
            self._leases.grant(start, stop, Lease(member, 1, deadline_ms, 0, stage, now_ms))
            grants.append(Grant(start, stop, 1))
        return grants

    def undo_take(self, grants: Sequence[Grant], sent: int, now_ms: int) -> None:
        """Cancel the leases that `take` just granted for events that were then not sent.

        The first `sent` events keep their leases. The others return to the front of the queue with
        unchanged attempt numbers.
        """
        unsent = self.visible.total(grants) - sent
        for start, stop, _ in reversed(grants):
            size = self.visible.count(start, stop)
            kept = max(0, size - unsent)
            unsent -= size - kept
            for span in self._leases.settle_spans(self.visible.after(start, kept), stop):
                self._requeue_unsent(span, now_ms)

    def ack(self, start: int, stop: int, end: int = 0, member: int | None = None) -> list[Run]:  # noqa: ARG002
        """Record an ack for the events numbered `[start, stop)`, whichever consumer holds them.

        `end` is the number of deliverable events in the partition. Any of those can be acked even
        without a lease, because it may have been delivered before a restart. `member`, the sender of
        the ack, matters only to a `KeyedQueue`.

        Returns:
            The newly acked spans. The caller makes these acks durable, then calls `commit`.
        """
        if start < self.visible.end:
            start, stop = self.visible.span(start, stop)
        ended = self._leases.settle_spans(start, stop)
        if len(ended) == 1 and ended[0][:2] == (start, stop):
            # Fast path: one lease covered the whole range, so no other state needs updating.
            return self._acked.add(start, stop)
        acked: list[Run] = []
        for run in self._delivered(start, stop, end):
            for unsettled in self._cursor.unsettled_spans(*run):
                acked += self._acked.add(*unsettled)
        if self._parked and (
            found := [part for run in acked for part in self._parked.overlaps(*run)]
        ):
            kept = (part for run in self._unparked for part in self._acked.overlaps(*run))
            self._unparked = RunSet([*kept, *found])
        for run in acked:
            self._forget(*run)
            self._reserve(*run)
        return acked

    def commit(self, start: int, stop: int) -> None:
        """Mark the events numbered `[start, stop)` as finished, once their ack is durable."""
        self._cursor.settle(start, stop)
        if start < self.visible.end:
            start, stop = self.visible.span(start, stop)
        if (acked := self._acked.remove(start, stop)) != [(start, stop)]:
            for run in RunSet(acked).gaps(start, stop):
                self._forget(*run)
                self._reserve(*run)
        self.suspects.clear(start, stop)

    def rerun(self, position: int, retry: Retry, key: bytes | None) -> None:  # noqa: ARG002
        """Give a retry to an event that the caller has just reopened in the cursor."""
        self._unreserve(position, position + 1)
        self._reserve(position, position + 1)
        self._retries.put(position, retry)

    def restore_reruns(self, reruns: Mapping[int, Retry]) -> None:
        """Name the saved retries that `rerun` has made, before any other use of the queue."""

    def set_aside(self, start: int, stop: int) -> None:
        """Stop delivering the events numbered `[start, stop)`, without settling them.

        This is for events that have expired by a clock that is not trusted yet. They hold up no
        other event, and are not counted as lag. The caller later acks them, or calls `revive`.
        """
        self._aside = self._aside or RunSet()
        for span in self.ack(start, stop, stop):
            self._acked.remove(*span)
            for run in self.visible.runs(*span):
                self._aside.add(*run)

    def revive(self, saved: RetryTable, now_ms: int) -> None:
        """Make all events that were set aside deliverable again.

        `saved` holds the logged retries. An event that has one keeps its attempt number, and is due
        now.
        """
        aside, self._aside = self._aside, NO_RUNS
        positions = saved.rows()["position"].copy()
        for position in positions[aside.holds(positions)].tolist():
            aside.remove(position, position + 1)
            retry = saved[position]
            self._retries.put(position, Retry(retry.attempt, now_ms, retry.failures))
        for start, stop in aside:
            self._unreserve(start, stop)

    def fail(
        self,
        start: int,
        stop: int,
        member: int,
        attempt: int,
        *,
        now_ms: int,
        unit: float,
        delay_ms: int | None = None,
        final: bool = False,
        counts: bool = True,
    ) -> list[Failure]:
        """Record that a consumer failed to process the events numbered `[start, stop)`.

        Only events still leased to that consumer for the given attempt are affected. `unit` is a
        random number in [0, 1) for jitter. `delay_ms` overrides the retry policy's backoff. `final`
        skips the remaining attempts, unless the policy retries forever. A failure that does not
        count leaves as many attempts as there were.
        """
        assert delay_ms is None or delay_ms >= 0
        failures: list[Failure] = []
        for piece in self._leases.revoke(start, stop, member, attempt):
            self.suspects.clear(*piece[:2])  # The consumer survived these events.
            if counts or final:
                failures += self._failed(piece, now_ms, unit, delay_ms, final=final)
            else:
                backoff_ms = self.policy.delay_ms(_next(piece[2].failures), unit)
                wait_ms = backoff_ms if delay_ms is None else delay_ms
                failures += self._postponed(piece, now_ms + wait_ms)
        return failures

    def expire(
        self, now: Instant, unit: float, is_lost: Callable[[int], bool] | None = None
    ) -> list[Failure]:
        """End the leases whose ack deadline has passed, and return the failed deliveries.

        A started event has failed. Other leases expire only if their consumer hangs, which is
        treated as a crash. A consumer that no longer has the partition could not extend its leases,
        so its events are queued for redelivery without counting a failure, unless it `is_lost`: its
        connection broke, and it has not come back.
        """
        if self._departures:
            return self._depart(next(iter(self._departures)), now.wall_ms, unit)[1]
        failures: list[Failure] = []
        for piece in self._leases.expired(now.monotonic_ms, EXPIRE_STEP):
            if is_lost is not None and is_lost(piece[2].member):
                failures += self._crashed(piece, now.wall_ms, unit)
            elif self.present is not None and piece[2].member not in self.present:
                self._requeue_next_attempt(piece, now.wall_ms)
            elif piece[2].stage is Stage.STARTED:
                self.suspects.clear(*piece[:2])
                failures += self._failed(piece, now.wall_ms, unit)
            else:
                failures += self._crashed(piece, now.wall_ms, unit)
        return failures

    def crash(self, member: int, now_ms: int, unit: float) -> list[Failure]:
        """End the leases of a consumer that vanished, and return the failed deliveries.

        Only an isolated event, which ran alone, counts as failed. The others are requeued, and may
        become suspects; see `suspects.py`.
        """
        failures: list[Failure] = []
        for run in self.suspects.isolated():  # First, so that this call returns all failures.
            for start, stop, lease in self._leases.overlaps(*run):
                failures += self.abort(start, stop, member, lease.attempt, now_ms=now_ms, unit=unit)
        self._departures.setdefault(member, _Departure(crashed=True))
        return failures + self._depart(member, now_ms, unit)[1]

    def abort(
        self, start: int, stop: int, member: int, attempt: int, *, now_ms: int, unit: float
    ) -> list[Failure]:
        """Like `crash`, for only the events numbered `[start, stop)` of a consumer that remains."""
        pieces = self._leases.revoke(start, stop, member, attempt)
        return [failure for piece in pieces for failure in self._crashed(piece, now_ms, unit)]

    def requeue(
        self,
        start: int,
        stop: int,
        member: int,
        attempt: int,
        *,
        now_ms: int,
        counts_attempt: bool | None,
    ) -> None:
        """Queue a consumer's events numbered `[start, stop)` for redelivery, without a failure.

        Their attempt number grows if `counts_attempt` is true. With None, it grows for the events
        whose leases say that a handler has started on them.
        """
        for piece in self._leases.revoke(start, stop, member, attempt):
            has_started = piece[2].stage is Stage.STARTED
            counts = has_started if counts_attempt is None else counts_attempt
            self._requeue(piece, now_ms, counts_attempt=counts)

    def claim(self, start: int, stop: int, member: int, attempt: int, now: Instant) -> list[Run]:
        """Let a consumer start the events numbered `[start, stop)`, and restart their ack timeout.

        Returns the ranges that the consumer still holds and had not claimed before.
        """
        self.begin(start, stop, member, attempt, now)
        deadline_ms = now.monotonic_ms + self.policy.ack_timeout_ms
        claimed = self._leases.claim(start, stop, member, attempt, deadline_ms)
        for run in claimed if self.suspects else ():
            self.suspects.note_claim(*run, now.wall_ms)
        return claimed

    def begin(self, start: int, stop: int, member: int, attempt: int, now: Instant) -> None:
        """Note that a consumer asks to start events. This is a hook for `FairQueue`'s limits."""

    def started(self, start: int, stop: int, member: int, attempt: int, monotonic_ms: int) -> None:
        """Note that a consumer has started events without asking. Also a hook for `FairQueue`."""

    def watch_members(self, callback: Callable[[int], None] | None) -> None:
        """Have `callback` called with a consumer whenever one of its leases has ended."""
        self._leases.on_member_freed = callback
        if self.borrowed is not None:
            self.borrowed.on_member_freed = callback

    def set_retries_back(self, by_ms: int, now_ms: int) -> RetryRows:
        """Move retries earlier after the wall clock jumped back by `by_ms`.

        Only retries that are now further away than the retry policy allows are moved. Returns the
        rescheduled retries, for the caller to save.
        """
        # After a step of years, long delays set by the correct clock can be told apart and kept.
        wait_ms = max(self.policy.backoff_max_ms, by_ms - DURATION_MAX_MS)
        return self._retries.set_back(by_ms, now_ms + wait_ms)

    def allow_renewals(self, monotonic_ms: int, grace_ms: int) -> None:
        """Give every lease at least half an ack timeout more, after renewals were impossible.

        Give it `grace_ms` if that is longer, because a client backs off between its attempts.
        """
        deadline_ms = monotonic_ms + max(self.policy.ack_timeout_ms // 2, grace_ms)
        self._leases.postpone(deadline_ms)
        if self.borrowed is not None:
            self.borrowed.postpone(deadline_ms)

    def release(self, member: int, now_ms: int) -> list[Run]:
        """End the leases of a consumer that left, and queue its events for immediate redelivery.

        The attempt number grows unless an event was only buffered. This is not a failure,
        and does not count towards `max_attempts`. Returns the ranges that this call has queued.
        """
        self._departures.setdefault(member, _Departure(crashed=False))
        return [(start, stop) for start, stop, _ in self._depart(member, now_ms, 0.0)[0]]

    def extend(
        self,
        start: int,
        stop: int,
        member: int,
        attempt: int,
        deadline_ms: int,
        *,
        started: bool = False,
    ) -> int:
        """Postpone a consumer's ack deadline for the events numbered `[start, stop)`.

        `deadline_ms` is on the monotonic clock. `started` reports that a handler has the events.
        Returns how many of them are still leased to the consumer.
        """
        return self._leases.extend(start, stop, member, attempt, deadline_ms, started=started)

    def in_flight(self, member: int) -> int:
        """Count the events that are leased to the consumer `member` and await its ack."""
        if self.borrowed is not None:
            return self._leases.in_flight(member) + self.borrowed.in_flight(member)
        return self._leases.in_flight(member)

    def next_event_ms(self, now: Instant) -> int | None:
        """Return the wall-clock time at which the next lease expires or retry becomes due.

        Retries already found to be due are ignored. Otherwise the caller would keep waking up while
        its consumers are too busy to accept them.
        """
        if self._departures:
            return 0
        lease_ms = self._leases.next_deadline_ms()
        retry_ms = self._retries.next_due_ms() if self._retries.count else None
        if lease_ms is None:
            return retry_ms
        lease_ms = now.to_wall(lease_ms)
        return lease_ms if retry_ms is None else min(lease_ms, retry_ms)

    def has_work(self, end: int, now: Instant) -> bool:
        """Tell whether a due retry or a new event is ready to be delivered.

        This also marks retries as due, after which `next_event_ms` no longer reports them.
        """
        if self._retries.count and self._retries.has_due(end, now.wall_ms):
            return not self._departures
        return self._has_fresh(end) and not self.is_full and not self._departures

    def lag(self, end: int) -> int:
        """Count how many of the partition's first `end` fired events the group has not finished."""
        return self._cursor.lag(end) - self._aside.count

    def _has_fresh(self, end: int) -> bool:
        """Tell whether any event below `end` awaits its first delivery."""
        return self._fresh < end and (
            not self._ahead.count or self._ahead.next_gap(self._fresh, end) is not None
        )

    def _take_fresh(self, limit: int, end: int) -> list[Run]:
        """Return the first `limit` fresh events below `end`, and move `_fresh` past them."""
        visible = self.visible
        is_plain = not self._ahead.count and self._fresh >= visible.end
        if is_plain and (stop := min(end, self._fresh + limit)) > self._fresh:
            start, self._fresh = self._fresh, stop
            return [(start, stop)]
        taken = []
        while (
            limit > 0
            and self._fresh < end
            and (gap := self._ahead.next_gap(self._fresh, end)) is not None
        ):
            start = gap[0]
            stop = min(visible.first(gap[1]), visible.after(start, limit))
            limit -= visible.count(start, stop)
            taken.append((start, stop))
            self._ahead.remove(self._fresh, stop)
            self._fresh = stop
        return taken

    def _delivered(self, start: int, stop: int, end: int) -> list[Run]:
        """Return which of the events numbered `[start, stop)` may have reached a consumer."""
        known = self.visible.first(max(self._fresh, self._returned_end, end))
        if stop <= known:
            return [(start, stop)]
        runs = self._ahead.overlaps(max(start, known), stop)
        return [(start, known), *runs] if start < known else runs

    def _forget(self, start: int, stop: int) -> None:
        """Stop tracking the events numbered `[start, stop)` as leased, retrying or failed."""
        start, stop = self.visible.span(start, stop)
        self._leases.settle_spans(start, stop)
        if self._retries.count:
            self._retries.drop(start, stop)
        if self._parked:
            self._parked.remove(start, stop)
        if self._aside:
            self._aside.remove(start, stop)
        if self.withheld.count:
            self.withheld.remove(start, stop)

    def _withheld_fresh(self, start: int, stop: int) -> list[Run]:
        """Return the withheld events in `[start, stop)` that have no retry."""
        retries = RunSet()
        retries.add_many(self.next_retries(start, stop - start)["position"].copy())
        gaps = [gap for run in self.withheld.overlaps(start, stop) for gap in retries.gaps(*run)]
        return self.visible.spans(gaps)

    def _reserve(self, start: int, stop: int) -> None:
        """Exclude the events numbered `[start, stop)` from those awaiting a first delivery."""
        if start < self.visible.end:
            start, stop = self.visible.span(start, stop)
        if stop > self._fresh and stop > start:
            self._ahead.add(max(start, self._fresh), stop)

    def note_repeated(self, piece: Piece) -> None:
        """Note an ended lease whose events get a new attempt number."""
        self._repeated = self._repeated or []
        self._repeated.append(piece)

    def take_repeated(self) -> list[Piece]:
        """Return the leases that were noted since the last call."""
        repeated, self._repeated = self._repeated, None
        return repeated or []

    def _depart(self, member: int, now_ms: int, unit: float) -> tuple[list[Piece], list[Failure]]:
        """End up to `RELEASE_STEP` more leases of a consumer that is gone.

        Return the ended leases and the failed deliveries. `expire` continues with any that remain.
        """
        crashed, start = self._departures[member]
        ended = self._leases.release(member, start, RELEASE_STEP)
        if self._leases.in_flight(member):
            self._departures[member] = _Departure(crashed, ended[-1][1])
        else:
            del self._departures[member]
        failures: list[Failure] = []
        for piece in ended:
            if crashed:
                failures += self._crashed(piece, now_ms, unit)
            else:
                self._requeue(piece, now_ms, counts_attempt=piece[2].stage is not Stage.BUFFERED)
        return ended, failures

    def _crashed(self, piece: Piece, now_ms: int, unit: float) -> list[Failure]:
        """Requeue the events of a crashed consumer's lease, by the rules in `suspects`."""
        lease = piece[2]
        failures: list[Failure] = []
        if lease.stage is not Stage.BUFFERED:
            self.suspects.note_crash(*piece[:2], now_ms)
        for start, stop, level in self.suspects.split(*piece[:2]):
            part = start, stop, lease
            if level is not Suspicion.NONE and lease.stage is Stage.BUFFERED:
                self._requeue_same_attempt(part, now_ms)
            elif level is Suspicion.ISOLATED:
                failures += self._failed(part, now_ms, unit)
            else:
                self.suspects.escalate(start, stop)
                self._requeue_next_attempt(part, now_ms)
        return failures

    def _requeue(self, piece: Piece, now_ms: int, *, counts_attempt: bool) -> None:
        """Requeue the events of a lease that was given up, with or without a new attempt number."""
        if counts_attempt:
            self._requeue_next_attempt(piece, now_ms)
        else:
            self._returned_end = max(self._returned_end, piece[1])
            self._requeue_same_attempt(piece, now_ms)

    def _requeue_unsent(self, span: Piece, now_ms: int) -> None:
        """Return the events of a lease on a span that were never sent."""
        for piece in [span] if span[2].attempt == 1 else self._leases.exact([span]):
            self._requeue_same_attempt(piece, now_ms)

    def _requeue_same_attempt(self, piece: Piece, now_ms: int) -> None:
        """Return an ended lease's events to the queue as if they had not been taken."""
        start, stop, lease = piece
        if lease.attempt > 1:
            self._retries.put(start, Retry(lease.attempt, now_ms, lease.failures), stop - start)
        else:
            self._unreserve(start, stop)

    def _unreserve(self, start: int, stop: int) -> None:
        """Make the events numbered `[start, stop)` await a first delivery again."""
        start, stop = self.visible.span(start, stop)
        if stop < self._fresh:  # The positions in between are not fresh.
            self._ahead.add(stop, self._fresh)
        self._ahead.remove(start, stop)
        self._fresh = min(self._fresh, start)

    def _requeue_next_attempt(self, piece: Piece, now_ms: int) -> None:
        """Queue a released lease's events for immediate redelivery, without counting a failure."""
        lease = piece[2]
        retry = Retry(_next(lease.attempt), now_ms, lease.failures)
        self._queue_retry(piece, retry)

    def _queue_retry(self, piece: Piece, retry: Retry) -> None:
        start, stop, _ = piece
        self._retries.put(start, retry, stop - start)
        self.note_repeated(piece)

    def _postponed(self, piece: Piece, due_ms: int) -> list[Failure]:
        """Queue a released lease's events for redelivery at `due_ms`, without counting a failure."""
        start, stop, lease = piece
        self._requeue_next_attempt(piece, due_ms)
        retry = Retry(_next(lease.attempt), due_ms, lease.failures)
        queued = (position for position in range(start, stop) if position in self._retries)
        return [Failure(position, lease.attempt, retry, lease.member) for position in queued]

    def _failed(
        self,
        piece: Piece,
        now_ms: int,
        unit: float,
        delay_ms: int | None = None,
        *,
        final: bool = False,
    ) -> list[Failure]:
        """Schedule retries for a failed lease, or hold it for dead-lettering if out of attempts."""
        start, stop, lease = piece
        failures = _next(lease.failures)
        if self.policy.exhausted(ATTEMPTS_MAX if final else failures):
            self._parked.add(start, stop)
            held = lease.member, lease.leased_ms
            return [Failure(at, lease.attempt, None, *held) for at in range(start, stop)]
        if delay_ms is None:
            delay_ms = self.policy.delay_ms(failures, unit)
        retry = Retry(_next(lease.attempt), now_ms + delay_ms, failures)
        self._queue_retry(piece, retry)
        return [Failure(at, lease.attempt, retry, lease.member) for at in range(start, stop)]


def _next(number: int) -> int:
    """Increment an attempt or failure count, saturating at ATTEMPTS_MAX."""
    return min(number + 1, ATTEMPTS_MAX)


def _coalesced(leases: Iterable[tuple[int, Lease]]) -> list[Piece]:
    """Merge consecutively numbered events with equal leases into (start, stop, lease) ranges."""
    pieces: list[Piece] = []
    for position, lease in leases:
        if pieces and pieces[-1][1:] == (position, lease):
            pieces[-1] = (pieces[-1][0], position + 1, lease)
        else:
            pieces.append((position, position + 1, lease))
    return pieces
