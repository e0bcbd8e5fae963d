"""Reads what became of a range of fired events in one group, for listings and statistics."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from chronosdb.node.events.attempts import read_attempts
from chronosdb.node.events.outcomes import ended_as, failure_lsns, settled_state
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.outcomes import Mark
from chronosdb.wire.choices import JobEnding
from chronosdb.wire.messages import Attempt


class Finished(NamedTuple):
    """An event's outcome, as far as the log has it. Leases and retried dead letters are left out."""

    #: As in `GroupOutcome`, but None unless the group is done with the event.
    state: str | None
    ended_as: JobEnding | None
    #: For `OutcomeReader.failures`, oldest first.
    failure_lsns: list[int]
    attempts: list[Attempt]


async def read_finished(
    leader: Partition, group: str, start: int, stop: int, *, with_attempts: bool = False
) -> list[Finished]:
    """Return the outcome of each position in `[start, stop)`, or nothing if the group is unknown.

    This takes two scans of the views, and reads the log only `with_attempts`. It is one step, so
    ask for about a thousand positions at most.
    """
    found = await leader.read(lambda: leader.outcomes.marks(start, stop, with_attempts=True))
    if group not in leader.groups:
        return []
    marks = defaultdict[int, list[Mark]](list)
    for mark in found:
        if mark.group == group:
            for position in range(max(start, mark.start), min(stop, mark.stop)):
                marks[position].append(mark)
    outcomes = []
    for position in range(start, stop):
        own = marks.get(position, [])
        state = settled_state(leader, group, position, own)
        outcomes.append(Finished(state, ended_as(leader, state, own), failure_lsns(own), []))
    if with_attempts:
        for (_, position), attempts in (await read_attempts(leader, marks.items())).items():
            outcomes[position - start].attempts.extend(attempts)
    return outcomes
