"""Leases, which record the consumer, attempt number and ack deadline of each event in flight.

Events are identified by *position*, their number in firing order. One entry covers a whole batch of
consecutive events, until part of the batch is acked. Entries are spans (`visible.py`), but methods
take any ranges, and return exact ones unless they say otherwise.

Leases are also indexed by deadline. To keep acks cheap, an ack only lowers a counter in that index.
The expired leases are looked up once, when the deadline passes. All times here are on the monotonic
clock.
"""

import sys
from enum import IntEnum
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from chronosdb.sched.heap import LazyHeap
from chronosdb.sched.runs import RunMap, RunSet
from chronosdb.sched.visible import ALL_VISIBLE, Visible

if TYPE_CHECKING:
    from collections.abc import Callable

    from chronosdb.sched.runs import Run

#: Ending a lease takes about as long as failing this many of its events.
_LEASE_COST: Final = 16
#: A member's list in `_granted` is cleaned once it has this many entries, plus four per held event.
_STALE_RUNS: Final = 64
#: If a member has less than 1/`_SPARSE` of the leases, looking its own up beats scanning them all.
_SPARSE: Final = 16


class Stage(IntEnum):
    """The progress of a leased event, as far as its consumer has reported it."""

    #: Sent to the consumer. A handler may have it, unless the event must be claimed first.
    BUFFERED = 0
    #: The consumer is about to give it to a handler.
    CLAIMED = 1
    #: A handler has it. This is assumed for consumers that report nothing.
    STARTED = 2


class Lease(NamedTuple):
    """One delivery attempt, which a group member must ack before `deadline_ms`."""

    member: int
    attempt: int
    deadline_ms: int
    #: How many attempts failed before this one.
    failures: int = 0
    stage: Stage = Stage.STARTED
    #: When the consumer was sent the event, or first reported it to this leader.
    leased_ms: int = 0


#: `(start, stop, lease)`: one lease on the events numbered `[start, stop)`.
Piece: TypeAlias = tuple[int, int, Lease]


class _Deadline:
    """The leased events that share one ack deadline."""

    __slots__ = ("expired", "positions", "runs")

    def __init__(self) -> None:
        # Invariant: how many positions are leased until this deadline; at 0 it is dropped.
        self.positions = 0
        # Invariant: `runs[expired:]` covers all those positions, and possibly others.
        self.runs: list[Run] = []
        self.expired = 0


class LeaseTable:
    """Tracks which consumer holds each in-flight event, for one group in one partition."""

    __slots__ = (
        "_deadlines",
        "_earliest",
        "_granted",
        "_in_flight",
        "_leases",
        "_visible",
        "count",
        "on_end",
        "on_member_freed",
    )

    def __init__(self, visible: Visible = ALL_VISIBLE) -> None:
        self._visible = visible
        #: Both are called whenever a lease ends: first `on_member_freed` with its member, and then
        #: `on_end` with its span. In that order, other partitions that wait for the member get
        #: their turns before this one.
        self.on_member_freed: Callable[[int], None] | None = None
        self.on_end: Callable[[int, int], None] | None = None
        # Invariant: runs are disjoint: no position ever has two holders.
        self._leases: RunMap[Lease] = RunMap()
        # Invariant: positions held by each member, no zeros.
        self._in_flight: dict[int, int] = {}
        # Invariant: for each member with leases, runs that cover its leases, and possibly ended
        # ones.
        self._granted: dict[int, list[Run]] = {}
        #: The number of leased events.
        self.count = 0
        # Invariant: one entry for every deadline of a lease; `_earliest` holds the same ones.
        self._deadlines: dict[int, _Deadline] = {}
        self._earliest: LazyHeap[int] = LazyHeap()

    def __len__(self) -> int:
        """Count the events that are leased to consumers."""
        return self.count

    def grant(self, start: int, stop: int, lease: Lease) -> None:
        """Record a consumer's lease on the events numbered `[start, stop)`.

        None of these events may be leased already.
        """
        size = stop - start
        if start < self._visible.end:
            start, stop = self._visible.span(start, stop)
            size = self._visible.count(start, stop)
        self._leases.put(start, stop, lease)
        held = self._in_flight[lease.member] = self._in_flight.get(lease.member, 0) + size
        self.count += size
        granted = self._granted.setdefault(lease.member, [])
        granted.append((start, stop))
        if len(granted) > 4 * held + _STALE_RUNS:
            self._drop_stale_runs(lease.member)
        deadline = self._deadlines.get(lease.deadline_ms)
        if deadline is None:
            deadline = self._deadlines[lease.deadline_ms] = _Deadline()
            self._earliest.add(lease.deadline_ms)
        deadline.positions += size
        deadline.runs.append((start, stop))

    def settle(self, start: int, stop: int) -> list[Piece]:
        """End and return all leases on the events numbered `[start, stop)`, whoever holds them."""
        return self.exact(self.settle_spans(start, stop))

    def settle_spans(self, start: int, stop: int) -> list[Piece]:
        """Like `settle`, but return spans."""
        if start < self._visible.end:
            start, stop = self._visible.span(start, stop)
        ended = self._leases.cut(start, stop)
        for piece in ended:
            self._uncount(*piece)
        return ended

    def exact(self, spans: list[Piece]) -> list[Piece]:
        """Split leases on spans into leases on exact runs."""
        if not self._visible.end:
            return spans
        runs = self._visible.runs
        return [(*run, lease) for start, stop, lease in spans for run in runs(start, stop)]

    def revoke(self, start: int, stop: int, member: int, attempt: int) -> list[Piece]:
        """Take back a consumer's leases on the events numbered `[start, stop)`, and return them.

        A lease is left alone if it belongs to another delivery attempt.
        """
        held = self._held(start, stop, member, attempt)
        for piece in held:
            self._end(piece)
        return self.exact(held)

    def release(self, member: int, start: int = 0, limit: int = sys.maxsize) -> list[Piece]:
        """End and return a member's first `limit` leases from the event numbered `start` on."""
        if not self.in_flight(member):
            return []
        if len(self._granted[member]) * _SPARSE < len(self._leases):
            self._drop_stale_runs(member)
            own = [run for run in self._granted[member] if run[1] > start]
            return [piece for run in own[:limit] for piece in self.settle(*run)]
        ended = self._leases.extract(start, limit, lambda lease: lease.member == member)
        for piece in ended:
            self._uncount(*piece)
        return self.exact(ended)

    def expired(self, now_ms: int, limit: int = sys.maxsize) -> list[Piece]:
        """End the leases whose deadline is at or before `now_ms`, up to about `limit` events."""
        ended: list[Piece] = []
        while (deadline_ms := self._earliest.min()) is not None and deadline_ms <= now_ms:
            if limit <= 0:
                break
            limit -= 1
            deadline = self._deadlines[deadline_ms]
            run = deadline.runs[deadline.expired]
            deadline.expired += 1
            for piece in self._leases.overlaps(*run):
                if piece[2].deadline_ms == deadline_ms:
                    self._end(piece)
                    ended.append(piece)
                    limit -= _LEASE_COST + piece[1] - piece[0]
        return self.exact(sorted(ended, key=itemgetter(0))) if ended else ended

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
        """Postpone the ack deadline of a consumer's leases on the events numbered `[start, stop)`.

        Only leases for the given delivery attempt change. No deadline is moved earlier. `started`
        also records that a handler has the events.

        Returns:
            How many of these events the consumer still holds; 0 means that it lost the lease.
        """
        held = self._held(start, stop, member, attempt)
        for piece in held:
            self._advance(piece, deadline_ms, Stage.STARTED if started else piece[2].stage)
        return sum(self._visible.count(start, stop) for start, stop, _ in held)

    def claim(
        self, start: int, stop: int, member: int, attempt: int, deadline_ms: int
    ) -> list[Run]:
        """Mark a consumer's buffered events in `[start, stop)` as claimed, and return them."""
        held = self._held(start, stop, member, attempt)
        buffered = [piece for piece in held if piece[2].stage is Stage.BUFFERED]
        for piece in buffered:
            self._advance(piece, deadline_ms, Stage.CLAIMED)
        return [piece[:2] for piece in self.exact(buffered)]

    def postpone(self, deadline_ms: int) -> None:
        """Let no lease end before `deadline_ms`."""
        for piece in [piece for piece in self._leases if piece[2].deadline_ms < deadline_ms]:
            self._advance(piece, deadline_ms, piece[2].stage)

    def holder(self, position: int) -> Lease | None:
        """Return the lease on the event numbered `position`, or None if no consumer holds it."""
        return self._leases.get(position) if position in self._visible else None

    def overlaps(self, start: int, stop: int) -> list[Piece]:
        """Return the leases on the events numbered `[start, stop)`."""
        if start < self._visible.end:
            return self.exact(self._leases.overlaps(*self._visible.span(start, stop)))
        return self._leases.overlaps(start, stop)

    def following(self, start: int, limit: int) -> list[Piece]:
        """Return the first `limit` leases from the event numbered `start` on."""
        pieces: list[Piece] = []
        for span in self._leases.following(self._visible.first(start), limit):
            if len(pieces) < limit:
                pieces += self.exact([span])
        return pieces[:limit]

    def next_deadline_ms(self) -> int | None:
        """Return the earliest lease deadline, if any."""
        return self._earliest.min() if self._deadlines else None

    def in_flight(self, member: int) -> int:
        """Count the events that are leased to the consumer `member` and await its ack."""
        return self._in_flight.get(member, 0)

    def _drop_stale_runs(self, member: int) -> None:
        """Rebuild a member's list in `_granted`, with exactly one run for each lease, in order."""
        pieces = (
            leased
            for run in RunSet(self._granted[member])
            for leased in self._leases.overlaps(*run)
        )
        self._granted[member] = [piece[:2] for piece in pieces if piece[2].member == member]

    def _held(self, start: int, stop: int, member: int, attempt: int) -> list[Piece]:
        """Return the leases in `[start, stop)` that `member` holds for this attempt, as spans."""
        if start < self._visible.end:
            start, stop = self._visible.span(start, stop)
        return [
            piece
            for piece in self._leases.overlaps(start, stop)
            if piece[2].member == member and piece[2].attempt == attempt
        ]

    def _advance(self, piece: Piece, deadline_ms: int, stage: Stage) -> None:
        """Set a lease's stage, and move its deadline to `deadline_ms` if that is later."""
        lease = piece[2]
        advanced = lease._replace(deadline_ms=max(lease.deadline_ms, deadline_ms), stage=stage)
        if advanced != lease:
            self._replace(piece, advanced)

    def _replace(self, piece: Piece, lease: Lease) -> None:
        """Change a lease's deadline or stage, without the callbacks for an ended lease."""
        start, stop, _ = piece
        self._leases.cut(start, stop)
        self._uncount(*piece, has_ended=False)
        self.grant(start, stop, lease)

    def _end(self, piece: Piece) -> None:
        self._leases.cut(piece[0], piece[1])
        self._uncount(*piece)

    def _uncount(self, start: int, stop: int, lease: Lease, *, has_ended: bool = True) -> None:
        """Update the counts and the deadline index for a lease that was cut out of `_leases`."""
        size = self._visible.count(start, stop) if start < self._visible.end else stop - start
        left = self._in_flight[lease.member] - size
        self.count -= size
        if left:
            self._in_flight[lease.member] = left
        else:
            del self._in_flight[lease.member]
            del self._granted[lease.member]
        deadline = self._deadlines[lease.deadline_ms]
        deadline.positions -= size
        if not deadline.positions:
            del self._deadlines[lease.deadline_ms]
            self._earliest.discard(lease.deadline_ms)
        if self.on_member_freed is not None and has_ended:
            self.on_member_freed(lease.member)
        if self.on_end is not None and has_ended:
            self.on_end(start, stop)
