"""Chooses the workers for events that must run alone, so that those do not idle a group (I19).

An isolated event takes a whole worker: first until its other calls have ended, and then until it
has run for longer than before its crashes. After two killed deploys, every long job is such an
event. So they get at most half of a group's members, and empty ones first. The others wait in the
queue, where later events pass them.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.delivering.reasons import HeldLeases
from chronosdb.sched import Grant, GroupQueue, Run, Stage, Suspicion

#: When an isolated event is offered again: if it has no worker, and if a better one is waiting.
_RETRY_MS: Final = 500
_SOON_MS: Final = 10
#: How many idle members are searched for an empty one.
_SEARCHED: Final = 64


def place(
    queue: GroupQueue, pool: Pool, member: Member, grants: Sequence[Grant], now_ms: int
) -> list[Grant]:
    """Return the part of new leases that a worker is sent, and undo the rest.

    It gets either one isolated event, or only others.
    """
    parts = [
        (Grant(start, stop, grant.attempt), level is Suspicion.ISOLATED)
        for grant in grants
        for start, stop, level in queue.suspects.split(grant.start, grant.stop)
    ]
    isolated = [part for part, is_isolated in parts if is_isolated]
    others = [part for part, is_isolated in parts if not is_isolated]
    if not isolated:
        return list(grants)
    if pool.sole is not None:  # It runs them one by one, but a second member may join.
        member.isolated_stages()  # Forgets those that have ended.
        member.isolated += tuple((queue, at) for part in isolated for at in range(*part[:2]))
        member.is_crowded = True
        pool.isolating[member.id] = member
        return list(grants)

    def undo(undone: Sequence[Grant], delay_ms: int) -> None:
        for start, stop, attempt in undone:
            due_ms = now_ms + delay_ms
            queue.requeue(start, stop, member.id, attempt, now_ms=due_ms, counts_attempt=False)

    if delay_ms := _delay_ms(pool, member):
        undo(isolated, delay_ms)
        return others
    start, stop, attempt = isolated[0]
    rest = [Grant(start + 1, stop, attempt)] if start + 1 < stop else []
    undo([*rest, *isolated[1:], *others], 0)
    member.isolated += ((queue, start),)
    member.is_crowded = member.slots is not None and member.slots.held > member.slots.least
    pool.isolating[member.id] = member
    return [Grant(start, start + 1, attempt)]


def put_off(queue: GroupQueue, runs: Sequence[Run], attempt: int) -> HeldLeases:
    """Pick the isolated events that a busy worker hands back. They wait, so that it gets others."""
    parts = (part for run in runs for part in queue.suspects.split(*run))
    isolated = [(start, stop) for start, stop, level in parts if level is Suspicion.ISOLATED]
    return HeldLeases(isolated, attempt, _RETRY_MS)


def alone_ms(queue: GroupQueue, positions: Sequence[int]) -> int:
    """Return for how long a frame's isolated events must run alone, or 0 if until they end."""
    times = [queue.suspects.alone_ms(position) for position in positions]
    return 0 if None in times else max(filter(None, times), default=0)


def begin(host: Host, queue: GroupQueue, member: Member, claimed: Run, attempt: int) -> None:
    """Schedule the end of the isolation of events that a member has just claimed."""
    for position in range(*claimed):
        if delay_ms := queue.suspects.alone_ms(position):
            host.agenda.after(delay_ms, partial(_end, queue, member, position, attempt))


def _end(queue: GroupQueue, member: Member, position: int, attempt: int) -> None:
    """Let a member run other events beside an isolated one, if that is still running there."""
    if member.lost_ms is not None:  # It may have crashed in time, which must count.
        return
    if any(lease[:2] == (member.id, attempt) for *_, lease in queue.leases(position, position + 1)):
        queue.suspects.end_isolation(position)
        member.isolated = tuple(one for one in member.isolated if one != (queue, position))
        member.wake()


def is_making_room(pool: Pool, member: Member) -> bool:
    """Tell whether a member must keep an isolated event that waits for its other calls to end.

    The event would only begin the same wait again on any other member but an empty one. But a
    member cannot return its other buffered events without it, and those must not wait.
    """
    if member.is_crowded or not member.isolated:
        return False
    if set(member.isolated_stages()) != {Stage.BUFFERED}:
        return False
    return not (member.slots and member.slots.held > 1 and _empty_member(pool))


def forget(queue: GroupQueue, pool: Pool) -> None:
    """Free the workers that hold isolated events of a queue which no longer delivers."""
    for member in pool.isolating.values():
        member.isolated = tuple(one for one in member.isolated if one[0] is not queue)
        member.wake()


def _delay_ms(pool: Pool, member: Member) -> int:
    """Return how long an isolated event must wait, or 0 if this member may have it."""
    pool.isolating = {key: one for key, one in pool.isolating.items() if one.isolated_stages()}
    if len(pool.isolating) >= len(pool.members) // 2:
        return _RETRY_MS
    if member.slots is not None and member.slots.held and (empty := _empty_member(pool)):
        pool.prefer(empty)
        return _SOON_MS
    return 0


def _empty_member(pool: Pool) -> Member | None:
    """Return an idle worker that has none of this node's events."""
    return next((one for one in pool.idle(_SEARCHED) if one.slots and not one.slots.held), None)
