"""The lender's side of a loan: events that a split has moved here while they ran elsewhere.

The group's queue leases them to a member that stands for the parent. They thus block their keys,
count against limits and show as running, until the parent says how the real leases have ended. The
usual rules then apply to that end; see `views/loans.py`.
"""

from collections.abc import Iterable

from chronosdb.node.partition.delivering.failures import Cause
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.members import ENDLESS_MS, PARENT
from chronosdb.node.partition.delivering.reasons import HeldLeases
from chronosdb.node.partition.stored.records import LoanChange, LoanEnd, Run
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.sched import Lease, RunSet
from chronosdb.wire.errors import ChronosError


def lease_to_parent(group: Group, runs: RunSet) -> None:
    """Take the lent events out of a new queue."""
    for start, stop in runs:
        _lease(group, start, stop, 1)
        for position, attempt, *_ in group.queue.next_retries(start, stop - start).tolist():
            if position < stop:
                _lease(group, position, position + 1, attempt)


def outstanding(group: Group) -> list[Run]:
    """Return the events that wait for the parent."""
    pieces = (piece for run in group.saved.lent for piece in group.queue.leases(*run))
    return [(first, last) for first, last, lease in pieces if lease.member == PARENT]


def fail(group: Group, end: LoanEnd, cause: Cause) -> None:
    """Retry or dead-letter events that have failed. The record of that also ends their loans."""
    cause = cause._replace(counts=end.how != "postponed")
    for start, stop, attempt in _at_attempt(group, end):
        held = HeldLeases([(start, stop)], attempt, end.delay_ms, end.how == "rejected")
        group.endings.fail(cause, held)


def requeue(group: Group, ends: list[tuple[LoanEnd, Cause]], outcome: Outcome) -> None:
    """Deliver events again that have not failed.

    The record comes first, because the next leader must not take new leases for the parent's.
    """

    def written(error: ChronosError | None) -> None:
        if error is None:
            _requeue(group, ends)
        outcome(error)

    change = LoanChange(group.name, [end for end, _ in ends])
    group.host.committer.submit(proposals.loans(group.saved, change, written))


def _requeue(group: Group, ends: Iterable[tuple[LoanEnd, Cause]]) -> None:
    for end, cause in ends:
        for start, stop, attempt in _at_attempt(group, end):
            held = HeldLeases([(start, stop)], attempt)
            if end.how == "crashed":  # It is no failure: no event is suspected when a group opens.
                group.endings.abort(cause, held)
            else:
                group.endings.requeue(cause, held, has_started=end.how != "unstarted")
    group.settle_stopped()  # A group without members gets no turn.
    group.host.wake()


def _at_attempt(group: Group, end: LoanEnd) -> list[tuple[int, int, int]]:
    """Give the parent's leases the attempt number of their end, and return them with it."""
    held = [
        (start, stop, max(lease.attempt, end.attempt))
        for start, stop, lease in group.queue.leases(end.start, end.stop)
        if lease.member == PARENT
    ]
    for one in held:
        _lease(group, *one)
    return held


def _lease(group: Group, start: int, stop: int, attempt: int) -> None:
    lease = Lease(PARENT, attempt, group.host.clock.monotonic_ms() + ENDLESS_MS)
    group.queue.resume(start, stop, lease, lambda held: held.member == PARENT)
