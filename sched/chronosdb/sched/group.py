"""The delivery state machine of one consumer group in one partition.

Each position is in exactly one state:

    fresh --take--> leased --ack--> acked --commit--> settled
                    |    ^            ^      (and back, by untake, if it was not sent after all)
     fail, expire,  |    | take,      | ack, from anywhere below:
     release        v    | when due   | a late ack of any attempt counts
                    waiting ----------+
                    parked -----------+   after the last attempt: being dead-lettered,
                                          then committed like an ack

The caller makes an ack durable, then calls `commit` to settle it. A position's attempts are
numbered from 1 up to ATTEMPTS_MAX. A restart loses leases and unsaved retries; their positions
become fresh and are delivered again, in position order.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosdb.sched.lease import Lease, LeaseTable, Piece
from chronosdb.sched.retry import ATTEMPTS_MAX, DURATION_MAX_MS
from chronosdb.sched.retry_queue import RetryQueue
from chronosdb.sched.retry_table import Retry, RetryRows, RetryTable
from chronosdb.sched.runs import RunSet

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.runs import Run


@dataclass(frozen=True, slots=True)
class Grant:
    """Permission to deliver positions `[start, stop)` with the given attempt number."""

    start: int
    stop: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed delivery attempt. If `retry` is None, the event must be dead-lettered."""

    position: int
    attempt: int
    retry: Retry | None


class GroupQueue:
    """The deliveries of one partition to one consumer group.

    Positions count from 0, and members are integers chosen by the caller. In every method, `end` is
    the partition's committed end position: only lower positions are leased.
    """

    __slots__ = (
        "_acked",
        "_ahead",
        "_cursor",
        "_fresh",
        "_leases",
        "_parked",
        "_retries",
        "policy",
        "present",
    )

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        """Start from a group's durable state. The queue takes ownership of `cursor`."""
        #: May be replaced at any time; leases and retries that exist keep their times.
        self.policy = policy
        #: The members that can extend leases; None means all. May be replaced at any time.
        self.present: Collection[int] | None = None
        self._cursor = cursor
        # Invariant: no position at or above this was delivered, except those in `_ahead`.
        self._fresh = cursor.low
        # Invariant: exactly the positions at or above `_fresh` that are settled, acked, or were
        # delivered before a restart.
        self._ahead = cursor.above()
        # Invariant: positions in `_acked`, `_parked`, `_leases` and `_retries` are unsettled and
        # disjoint, and together with the settled ones are all below `_fresh` and all of `_ahead`.
        self._acked = RunSet()
        self._parked = RunSet()
        self._leases = LeaseTable()
        saved = RetryTable(retries)
        saved.drop(0, cursor.low)
        self._retries = RetryQueue(saved)
        if saved:
            positions = saved.rows()["position"].copy()
            is_settled = self._ahead.holds(positions)
            for position in positions[is_settled].tolist():
                self._retries.drop(position, position + 1)
            self._ahead.add_many(positions[~is_settled])

    @property
    def cursor(self) -> Cursor:
        """The delivery positions that the group is done with. Callers must not modify them."""
        return self._cursor

    @property
    def retries(self) -> Mapping[int, Retry]:
        """The scheduled retries by position. Save them to keep attempt counts across restarts."""
        return self._retries.view()

    @property
    def leased(self) -> int:
        """The number of positions leased to any member."""
        return len(self._leases)

    @property
    def retrying(self) -> int:
        """The number of positions waiting for a retry."""
        return len(self._retries)

    @property
    def dead_letters(self) -> int:
        """The number of positions waiting to be dead-lettered."""
        return len(self._parked)

    @property
    def is_full(self) -> bool:
        """Whether new deliveries are paused because too many failed ones wait. Retries continue."""
        return len(self._retries) + len(self._parked) >= self.policy.max_waiting

    def parked(self) -> list[Run]:
        """Return the ranges of delivery positions waiting to be dead-lettered."""
        return list(self._parked)

    def is_parked(self, position: int) -> bool:
        """Tell whether `position` is waiting to be dead-lettered."""
        return position in self._parked

    def take(self, member: int, limit: int, end: int, now_ms: int) -> list[Grant]:
        """Lease up to `limit` positions below `end` to `member`.

        Due retries come first, then positions never delivered, each in ascending order.
        """
        deadline_ms = now_ms + self.policy.ack_timeout_ms
        fresh_end = 0 if self.is_full else end
        retries = self._retries.take(limit, end, now_ms)
        pieces = _coalesced(
            (position, Lease(member, retry.attempt, deadline_ms, retry.failures))
            for position, retry in retries
        )
        first = Lease(member, 1, deadline_ms)
        pieces += [(*run, first) for run in self._take_fresh(limit - len(retries), fresh_end)]
        for piece in pieces:
            self._leases.grant(*piece)
        return [Grant(start, stop, lease.attempt) for start, stop, lease in pieces]

    def undo_take(self, grants: Sequence[Grant], sent: int, now_ms: int) -> None:
        """Cancel the leases just granted by `take`, except for the first `sent` positions.

        The unsent positions are leased next, with the same attempt numbers.
        """
        unsent = sum(grant.stop - grant.start for grant in grants) - sent
        for grant in reversed(grants):
            start = max(grant.start, grant.stop - unsent)
            unsent -= grant.stop - start
            ended = self._leases.settle(start, grant.stop)
            if grant.attempt > 1:
                for first, stop, lease in ended:
                    retry = Retry(lease.attempt, now_ms, lease.failures)
                    self._retries.put(first, retry, stop - first)
            elif start < grant.stop:
                if grant.stop < self._fresh:  # The gap up to the next run was not fresh.
                    self._ahead.add(grant.stop, self._fresh)
                self._fresh = start

    untake = undo_take  # Former name, kept for compatibility.

    def ack(self, start: int, stop: int, end: int = 0) -> list[Run]:
        """Mark delivery positions `[start, stop)` as acked, regardless of member and attempt.

        Positions below `end` are accepted even if this queue never leased them, because they may
        have been delivered before a restart.

        Returns:
            The ranges of positions that were delivered and not acked before. The caller makes
                them durable, then calls `commit`.
        """
        ended = self._leases.settle(start, stop)
        if len(ended) == 1 and ended[0][:2] == (start, stop):
            # Fast path: one lease covered the whole range, so no other state needs updating.
            return self._acked.add(start, stop)
        acked: list[Run] = []
        for run in self._delivered(start, stop, end):
            for unsettled in self._cursor.unsettled(*run):
                acked += self._acked.add(*unsettled)
        for run in acked:
            self._forget(*run)
            self._reserve(*run)
        return acked

    def commit(self, start: int, stop: int) -> None:
        """Mark delivery positions `[start, stop)` as done, once their ack is durable."""
        if self._acked.remove(start, stop) != [(start, stop)]:
            self._forget(start, stop)
            self._reserve(start, stop)
        self._cursor.settle(start, stop)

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
    ) -> list[Failure]:
        """Fail the positions in `[start, stop)` that `member` still holds on `attempt`.

        `unit` is a random number in [0, 1) for jitter. `delay_ms` overrides the policy's backoff.
        """
        assert delay_ms is None or delay_ms >= 0
        return [
            failure
            for piece in self._leases.reclaim(start, stop, member, attempt)
            for failure in self._failed(piece, now_ms, unit, delay_ms)
        ]

    def expire(self, now_ms: int, unit: float) -> list[Failure]:
        """Fail every delivery whose lease has expired, in position order.

        A member that lost the partition could not extend its leases, so they count as no failure.
        """
        failures: list[Failure] = []
        for piece in self._leases.expired(now_ms):
            if self.present is None or piece[2].member in self.present:
                failures += self._failed(piece, now_ms, unit)
            else:
                self._take_back(piece, now_ms)
        return failures

    def set_back(self, by_ms: int, now_ms: int) -> RetryRows:
        """Move lease and retry deadlines earlier after the clock stepped back by `by_ms`.

        A deadline no further away than the retry policy allows is kept: it may have been set before
        the clock went wrong. Returns the rescheduled retries, for the caller to save.
        """
        self._leases.set_back(by_ms, now_ms + self.policy.ack_timeout_ms)
        # After a step of years, long delays set by the correct clock can be told apart and kept.
        wait_ms = max(self.policy.backoff_max_ms, by_ms - DURATION_MAX_MS)
        return self._retries.set_back(by_ms, now_ms + wait_ms)

    def release(self, member: int, now_ms: int) -> list[Run]:
        """End a departed member's leases, and make their positions due immediately.

        The attempt number grows, because the member may have seen the delivery. This is not a
        failure, and does not count towards `max_attempts`.
        """
        released = self._leases.release(member)
        for piece in released:
            self._take_back(piece, now_ms)
        return [(start, stop) for start, stop, _ in released]

    def extend(self, start: int, stop: int, member: int, attempt: int, deadline_ms: int) -> int:
        """Extend a member's leases. Return the number of positions that it still holds."""
        return self._leases.extend(start, stop, member, attempt, deadline_ms)

    def in_flight(self, member: int) -> int:
        """Count the positions leased to `member`."""
        return self._leases.in_flight(member)

    def next_event_ms(self) -> int | None:
        """Return when the next lease expires or the next retry becomes due.

        Retries that `take` or `has_work` already found due are excluded, so that a caller whose
        members have no credit is not woken repeatedly.
        """
        times = (self._leases.next_deadline_ms(), self._retries.next_due_ms())
        return min((time_ms for time_ms in times if time_ms is not None), default=None)

    def has_work(self, end: int, now_ms: int) -> bool:
        """Tell whether a due retry or a new event is ready to be delivered."""
        if self._retries.has_due(end, now_ms):
            return True
        return self._ahead.next_gap(self._fresh, end) is not None and not self.is_full

    def lag(self, end: int) -> int:
        """Count the unsettled positions below `end`."""
        return self._cursor.lag(end)

    def _take_fresh(self, limit: int, end: int) -> list[Run]:
        taken = []
        while limit > 0 and (gap := self._ahead.next_gap(self._fresh, end)) is not None:
            start, stop = gap[0], min(gap[1], gap[0] + limit)
            limit -= stop - start
            taken.append((start, stop))
            self._ahead.remove(self._fresh, stop)
            self._fresh = stop
        return taken

    def _delivered(self, start: int, stop: int, end: int) -> list[Run]:
        """Return the ranges of positions in `[start, stop)` that a consumer may have received."""
        known = max(self._fresh, end)
        if stop <= known:
            return [(start, stop)]
        runs = self._ahead.overlaps(max(start, known), stop)
        return [(start, known), *runs] if start < known else runs

    def _forget(self, start: int, stop: int) -> None:
        """Drop the leases, retries and dead letters within `[start, stop)`."""
        self._leases.settle(start, stop)
        if self._retries:
            self._retries.drop(start, stop)
        if self._parked:
            self._parked.remove(start, stop)

    def _reserve(self, start: int, stop: int) -> None:
        """Prevent positions `[start, stop)` from being delivered later as new events."""
        if stop > self._fresh:
            self._ahead.add(max(start, self._fresh), stop)

    def _take_back(self, piece: Piece, now_ms: int) -> None:
        """Queue a released lease's events for immediate redelivery, without counting a failure."""
        start, stop, lease = piece
        retry = Retry(_next(lease.attempt), now_ms, lease.failures)
        self._retries.put(start, retry, stop - start)

    def _failed(
        self, piece: Piece, now_ms: int, unit: float, delay_ms: int | None = None
    ) -> list[Failure]:
        """Schedule retries for a failed lease, or hold it for dead-lettering if out of attempts."""
        start, stop, lease = piece
        failures = _next(lease.failures)
        if self.policy.exhausted(failures):
            self._parked.add(start, stop)
            return [Failure(position, lease.attempt, None) for position in range(start, stop)]
        if delay_ms is None:
            delay_ms = self.policy.delay_ms(failures, unit)
        retry = Retry(_next(lease.attempt), now_ms + delay_ms, failures)
        self._retries.put(start, retry, stop - start)
        return [Failure(position, lease.attempt, retry) for position in range(start, stop)]


def _next(number: int) -> int:
    """Increment an attempt or failure count, saturating at ATTEMPTS_MAX."""
    return min(number + 1, ATTEMPTS_MAX)


def _coalesced(leases: Iterable[tuple[int, Lease]]) -> list[Piece]:
    """Merge consecutive delivery positions with equal leases into (start, stop, lease) ranges."""
    pieces: list[Piece] = []
    for position, lease in leases:
        if pieces and pieces[-1][1:] == (position, lease):
            pieces[-1] = (pieces[-1][0], position + 1, lease)
        else:
            pieces.append((position, position + 1, lease))
    return pieces
