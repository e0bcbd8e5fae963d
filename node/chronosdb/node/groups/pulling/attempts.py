"""Acks and delays of pulled events, whose clients all share one member of their group."""

from collections.abc import Iterable

from chronosdb.node.partition.delivering.group import FORMER_HOLDER, Group
from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.sched import RunSet
from chronosdb.sched.runs import NO_RUNS
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages import WorkerInfo


def ack_attempts(
    group: Group, member: Member, attempts: Iterable[tuple[int, int]], worker: WorkerInfo
) -> list[Future[ChronosError | None]]:
    """Ack deliveries, given as (position, attempt), and return a future for each write.

    The ack of an earlier attempt counts too, but does not free the event's key, because another
    client may be handling the event.
    """
    wanted = set(attempts)
    acked = {position for position, _ in wanted}
    held = {
        position
        for run in _runs(acked)
        for start, stop, lease in group.queue.leases(*run)
        for position in range(start, stop)
        if lease.member == member.id and (position, lease.attempt) in wanted
    }
    late = acked - held
    if late and group.keeps_history:
        _add_late(group, sorted(one for one in wanted if one[0] in late), worker)
    writes = []
    for positions, holder in ((held, member.id), (late, FORMER_HOLDER)):
        if positions:
            written = Future[ChronosError | None]()
            group.ack(_runs(positions), written.set, member=holder)
            writes.append(written)
    return writes


def _add_late(group: Group, attempts: Iterable[tuple[int, int]], worker: WorkerInfo) -> None:
    """Add the acked attempts to the history whose leases began before a failover or a split."""
    moved = group.borrowed.positions if group.borrowed else NO_RUNS
    for position, attempt in attempts:
        if position in group.queue.withheld or position in moved:
            group.attempts.succeeded(worker, position, attempt)


def _runs(positions: set[int]) -> list[tuple[int, int]]:
    runs = [(position, position + 1) for position in sorted(positions)]
    return runs if len(runs) == 1 else list(RunSet(runs))


def delay_of_at_least(group: Group, position: int, least_ms: int) -> int | None:
    """Return the `delay_ms` for a nack that asks for the backoff, but at least `least_ms`.

    None stands for the usual backoff with its jitter, which is then always long enough.
    """
    policy = group.queue.policy
    leases = group.queue.leases(position, position + 1)
    failures = max((lease.failures for *_, lease in leases), default=0)
    backoff_ms = policy.delay_ms(1 + failures, 0)
    if least_ms <= backoff_ms * (1 - policy.jitter):
        return None
    return max(least_ms, backoff_ms)
