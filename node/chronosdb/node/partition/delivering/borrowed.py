"""The parent's side of a loan: the leases on events that a split has moved away while they ran.

These events are hidden here, so the group's queue knows nothing of them. Their leases are resumed,
renewed and ended like any other. What follows from an end, such as a retry or a dead letter, is left
to the partition that has the event; see `views/loans.py`.

`Borrowed` has the queue's methods for leases, and passes each call on to the queue. While there are
loans, `Group.leases` returns it in the queue's place, so callers need not know whose event they have.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from chronosdb.node.partition.delivering.failures import TIMED_OUT, Cause
from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.stored.records import LoanChange, LoanEnd, LoanEnding, Run
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.sched import Failure, GroupQueue, Lease, LeaseTable, RunSet, Stage
from chronosdb.sched.lease import Piece
from chronosdb.sched.visible import ALL_VISIBLE
from chronosdb.wire.errors import ChronosError

_RETRY_MS: Final = 100
#: The most ends in one record.
_RECORD_ENDS: Final = 1024


class Borrowed:
    """The borrowed events of one group."""

    visible: Final = ALL_VISIBLE

    def __init__(self, host: Host, name: str, saved: GroupState, queue: GroupQueue) -> None:
        assert saved.loans is not None
        self._host = host
        self._name = name
        self._saved = saved
        self._queue = queue
        #: The events that are leased, or whose workers may still report them.
        self.positions = saved.loans.borrowed.copy()
        self.table = queue.borrowed = LeaseTable()
        #: Why leases have ended. An erasure would not find these texts in this log.
        self.causes: dict[int, Cause] = {}
        #: The ends that wait to be logged, and the callbacks that wait for that.
        self._unlogged: list[tuple[LoanEnd, Outcome | None]] = []
        self._is_closed = False

    def __bool__(self) -> bool:
        """Tell whether any loan has yet to end."""
        return self.positions.count > 0

    @property
    def is_unreported(self) -> bool:
        """Whether some events wait for their workers to resume them."""
        return self.positions.count > self.table.count

    def close(self) -> None:
        """Leave the loans to the next leader."""
        self._is_closed = True
        self._host.agenda.cancel(self._write)
        self._write()

    def leases(self, start: int, stop: int) -> list[Piece]:
        """Return the leases on the events in `[start, stop)`."""
        return self._queue.leases(start, stop) + self.table.overlaps(start, stop)

    def is_open(self, start: int, stop: int) -> bool:
        """Tell whether none of the events in `[start, stop)` is acked or settled."""
        return all(self._queue.is_open(*own) for own in self.positions.gaps(start, stop))

    def resume(
        self, start: int, stop: int, lease: Lease, replaces: Callable[[Lease], bool]
    ) -> None:
        """Restore a reported lease."""
        self._queue.resume(start, stop, lease, replaces)
        for run in self.positions.overlaps(start, stop):
            for first, last, held in self.table.overlaps(*run):
                if replaces(held):
                    self.table.settle(first, last)
            for first, last in self._unleased(*run):
                self.table.grant(first, last, lease)

    def end_unreported(self) -> None:
        """Give back the events that no worker has reported, as the end of a grace period does."""
        unreported = [gap for run in self.positions for gap in self._unleased(*run)]
        for start, stop in unreported:
            self._end(LoanEnd(start, stop, 1, "unstarted"))

    def forget(self, runs: Iterable[Run]) -> list[Run]:
        """End the loans and the leases of settled events, and return those that were borrowed."""
        ended = [part for run in runs for part in self.positions.remove(*run)]
        for run in ended:
            self.table.settle(*run)
        return ended

    def settle(self, runs: Iterable[Run], how: LoanEnding, outcome: Outcome) -> Outcome:
        """Log that the borrowed events in `runs` are acked or erased, and end any leases on them.

        Return a callback for the caller's own write. `outcome` is called after both have ended.
        """
        if not (ended := self.forget(runs)):
            return outcome
        errors: list[ChronosError | None] = []

        def committed(error: ChronosError | None) -> None:
            errors.append(error)
            if len(errors) > len(ended):
                outcome(next(filter(None, errors), None))

        for start, stop in ended:
            self._end(LoanEnd(start, stop, 1, how), committed)
        return committed

    def extend(
        self, start: int, stop: int, member: int, attempt: int, deadline_ms: int, *, started: bool
    ) -> int:
        """Postpone the deadline of a member's leases, and return how many it holds."""
        lease = start, stop, member, attempt, deadline_ms
        return sum(one.extend(*lease, started=started) for one in (self._queue, self.table))

    def fail(self, member: Member, end: LoanEnd, cause: Cause, outcome: Outcome) -> bool:
        """Apply the nack of one event, and return whether `member` held its lease."""
        if not self.table.revoke(end.start, end.stop, member.id, end.attempt):
            return False
        worker = member.holder(self._host.partition, end.start)
        self.causes[end.start] = cause._replace(member=None, worker=worker)
        self._end(end, outcome)
        return True

    def requeue(self, *lease: int, now_ms: int, counts_attempt: bool | None) -> None:
        """End a (start, stop, member, attempt) lease without a failure."""
        for piece in self.table.revoke(*lease):
            self._give_up(piece, counts_attempt)
        self._queue.requeue(*lease, now_ms=now_ms, counts_attempt=counts_attempt)

    def abort(self, *lease: int, now_ms: int, unit: float) -> list[Failure]:
        """End such a lease because its consumer has crashed."""
        for piece in self.table.revoke(*lease):
            self._end_lease(piece, "crashed")
        return self._queue.abort(*lease, now_ms=now_ms, unit=unit)

    def release(self, member: int, now_ms: int) -> None:
        """End the leases of a member that has left."""
        for piece in self.table.release(member):
            self._give_up(piece, None)
        self._queue.release(member, now_ms)

    def crash(self, member: int, now_ms: int, unit: float) -> list[Failure]:
        """End the leases of a member that has crashed."""
        for piece in self.table.release(member):
            self._end_lease(piece, "crashed")
        return self._queue.crash(member, now_ms, unit)

    def expire(self, present: Collection[int], is_lost: Callable[[int], bool]) -> None:
        """End the overdue leases by the rules of `GroupQueue.expire`, and wait for the next."""
        now_ms = self._host.clock.monotonic_ms()
        for piece in self.table.expired(now_ms):
            start, stop, lease = piece
            if is_lost(lease.member) or lease.stage is not Stage.STARTED:
                self._end_lease(piece, "crashed")
            elif lease.member not in present:
                self._end_lease(piece, "interrupted")
            else:
                self.causes |= dict.fromkeys(range(start, stop), TIMED_OUT)
                self._end_lease(piece, "failed")
        if (deadline_ms := self.table.next_deadline_ms()) is not None:
            self._host.agenda.after(deadline_ms - now_ms, self._host.wake)

    def _unleased(self, start: int, stop: int) -> list[Run]:
        return RunSet(piece[:2] for piece in self.table.overlaps(start, stop)).gaps(start, stop)

    def _give_up(self, piece: Piece, counts: bool | None) -> None:
        counts = piece[2].stage is not Stage.BUFFERED if counts is None else counts
        self._end_lease(piece, "interrupted" if counts else "unstarted")

    def _end_lease(self, piece: Piece, how: LoanEnding) -> None:
        start, stop, lease = piece
        self._end(LoanEnd(start, stop, lease.attempt, how))
        if how in {"crashed", "interrupted"}:
            self._queue.note_repeated(piece)

    def _end(self, end: LoanEnd, outcome: Outcome | None = None) -> None:
        self.positions.remove(end.start, end.stop)
        self._unlogged.append((end, outcome))
        self._host.agenda.soon(self._write)
        self._host.wake()

    def _write(self) -> None:
        unlogged, self._unlogged = self._unlogged, []
        for first in range(0, len(unlogged), _RECORD_ENDS):
            self._submit(unlogged[first : first + _RECORD_ENDS])

    def _submit(self, ends: list[tuple[LoanEnd, Outcome | None]]) -> None:
        """Log some ends. No lease is left to cause them again, so a failed write is repeated."""

        def written(error: ChronosError | None) -> None:
            for _, outcome in ends:
                if outcome is not None:
                    outcome(error)
            if error is not None and not self._is_closed:
                self._unlogged += ((end, None) for end, _ in ends)
                self._host.agenda.after(_RETRY_MS, self._write)

        change = LoanChange(self._name, [end for end, _ in ends])
        try:
            self._host.committer.submit(proposals.loans(self._saved, change, written))
        except ChronosError as error:
            written(error)
