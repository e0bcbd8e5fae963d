"""The leases of HTTP clients that a former leader has handed over (guarantee I44).

Such a client cannot be asked, and need not call before its deadline. So the group's queue leases
its events to a member that stands for all of them. The events thus block their keys, count against
limits and show as running. A lease ends at its own deadline, unless a receipt has claimed it.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Protocol, final

from chronosdb.node.partition.delivering.borrowed import Borrowed
from chronosdb.node.partition.delivering.members import ENDLESS_MS, INHERITED
from chronosdb.node.partition.stored.records import PulledLease, Run
from chronosdb.sched import GroupQueue, Instant, Lease, RunSet
from chronosdb.sched.lease import Piece
from chronosdb.sched.runs import RunMap
from chronosdb.wire.limits import MAX_EXTEND_MS


class _Group(Protocol):
    """What `InheritedLeases` uses of its `Group`."""

    queue: GroupQueue

    @property
    def leases(self) -> GroupQueue | Borrowed: ...


@final
class InheritedLeases:
    """The inherited leases of one group. Times are on the monotonic clock."""

    def __init__(self, group: _Group, leases: Iterable[PulledLease], now: Instant) -> None:
        self._group = group
        self._deadlines = RunMap[int]()
        #: The deadline and the positions of each lease, the next to end last.
        self._ends: list[tuple[int, Run]] = []
        # This node's wall clock may be behind the former leader's.
        latest_ms = now.monotonic_ms + max(MAX_EXTEND_MS, group.queue.policy.ack_timeout_ms)
        for one in sorted(leases, key=attrgetter("deadline_ms"), reverse=True):
            leased_ms = min(now.to_monotonic(one.leased_ms), now.monotonic_ms)
            lease = Lease(INHERITED, one.attempt, latest_ms + ENDLESS_MS, leased_ms=leased_ms)
            group.leases.resume(one.start, one.stop, lease, lambda _held: False)
            deadline_ms = min(now.to_monotonic(one.deadline_ms), latest_ms)
            self._deadlines.put(one.start, one.stop, deadline_ms)
            self._ends.append((deadline_ms, (one.start, one.stop)))

    def __bool__(self) -> bool:
        """Tell whether any lease has neither ended nor been claimed."""
        return self._group.queue.in_flight(INHERITED) > 0

    @property
    def next_end_ms(self) -> int:
        """The next deadline. There is one for as long as there are leases."""
        return self._ends[-1][0]

    def within(self, start: int, stop: int) -> list[Piece]:
        """Return the leases on the events in `[start, stop)`, with their real deadlines."""
        return [
            (first, last, lease._replace(deadline_ms=deadline_ms))
            for *run, lease in self._group.leases.leases(start, stop)
            if lease.member == INHERITED
            for first, last, deadline_ms in self._deadlines.overlaps(*run)
        ]

    def end_overdue(self, now: Instant) -> RunSet:
        """Requeue and return the events whose deadlines have passed.

        That is no failure and keeps the attempt number, as at the end of a grace period.
        """
        ended = RunSet()
        while self._ends and self.next_end_ms <= now.monotonic_ms:
            for start, stop, lease in self.within(*self._ends.pop()[1]):
                if self._group.leases.is_open(start, stop):
                    ended.add(start, stop)
                self._group.leases.requeue(
                    start, stop, INHERITED, lease.attempt, now_ms=now.wall_ms, counts_attempt=False
                )
        return ended
