"""Reads what became of many fired events in all groups together, for listings and tallies."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple, get_args

from chronosdb.node.fired.attempts import read_attempts
from chronosdb.node.fired.outcomes import (
    ended_as,
    failure_lsns,
    is_forgotten,
    read_failures,
    settled_state,
)
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.outcomes import Mark
from chronosdb.node.peers.task_messages import JobOutcome, Results

_URGENCY: Final[dict[JobOutcome, int]] = {one: n for n, one in enumerate(get_args(JobOutcome))}
_ENDED: Final[dict[str, JobOutcome]] = {
    "expired": "expired",
    "withdrawn": "withdrawn",
    "stopped": "withdrawn",
    "finished": "finished",
    "skipped": "skipped",
}
#: The positions that one step of heavy work covers, times the number of groups.
_STEP_OUTCOMES: Final = 256
_REASON_CHARS: Final = 200


class Finished(NamedTuple):
    """An event's outcome, as far as the log has it. A retried dead letter is an event of its own."""

    outcome: JobOutcome
    #: The last failure in the group that has this outcome, unless the job has succeeded since.
    failure_lsn: int | None
    #: Those of its attempts in all groups, if they were asked for.
    durations_ms: list[int]


async def read_results(
    leader: Partition, positions: Sequence[int], kafka_groups: Collection[str]
) -> Results:
    """Return the outcome of each position, with the reason for its failure."""
    found = await read_finished(leader, sorted(set(positions)), kafka_groups)
    rows = []
    for at in range(0, len(positions), _STEP_OUTCOMES):
        await leader.give_way()
        some = [found[position] for position in positions[at : at + _STEP_OUTCOMES]]
        failures = await read_failures(leader, filter(None, (one.failure_lsn for one in some)))
        for one in some:
            failure = failures.get(one.failure_lsn or -1)
            reason = "" if failure is None else failure.reason or failure.error_type
            rows.append((one.outcome, reason[:_REASON_CHARS]))
    return Results(rows)


async def read_finished(
    leader: Partition,
    positions: Sequence[int],
    kafka_groups: Collection[str],
    *,
    with_durations: bool = False,
) -> dict[int, Finished]:
    """Return the outcome of each of some ascending positions, in steps of heavy work."""
    found = {}
    for step in _steps(positions, max(1, _STEP_OUTCOMES // max(1, len(leader.groups)))):
        await leader.give_way()
        marks = await leader.read(_marks, leader, step[0], step[-1] + 1)
        for position in step:
            found[position] = _most_urgent(leader, position, marks.get(position, {}), kafka_groups)
        if with_durations:
            marked = [(at, own) for at in step for own in marks.get(at, {}).values()]
            for (_, at), attempts in (await read_attempts(leader, marked)).items():
                known = (one.duration_ms for one in attempts if one.duration_ms is not None)
                found[at].durations_ms.extend(known)
    return found


def _steps(positions: Sequence[int], size: int) -> Iterator[list[int]]:
    return (list(step) for _, step in groupby(positions, lambda position: position // size))


def _marks(leader: Partition, start: int, stop: int) -> dict[int, dict[str, list[Mark]]]:
    """Return the marks of a range, by position and group."""
    marks = defaultdict[int, dict[str, list[Mark]]](dict)
    for mark in leader.outcomes.marks(start, stop, with_attempts=True):
        for position in range(max(start, mark.start), min(stop, mark.stop)):
            marks[position].setdefault(mark.group, []).append(mark)
    return marks


def _most_urgent(
    leader: Partition, position: int, marks: dict[str, list[Mark]], kafka_groups: Collection[str]
) -> Finished:
    if not leader.groups:
        is_withdrawn = position in leader.outcomes.withdrawn
        return Finished("withdrawn" if is_withdrawn else "unfinished", None, [])
    outcomes = {
        name: _outcome(leader, name, position, marks.get(name, [])) for name in leader.groups
    }
    for name in kafka_groups:  # A committed offset does not tell how a job has ended.
        if outcomes.get(name) == "succeeded":
            outcomes[name] = "finished"
    group = min(outcomes, key=lambda name: _URGENCY[outcomes[name]])
    lsns = [] if outcomes[group] == "succeeded" else failure_lsns(marks.get(group, ()))
    return Finished(outcomes[group], lsns[-1] if lsns else None, [])


def _outcome(leader: Partition, group: str, position: int, marks: list[Mark]) -> JobOutcome:
    state = settled_state(leader, group, position, marks)
    if state is None:
        return "retrying" if failure_lsns(marks) else "unfinished"
    if state == "acked" and is_forgotten(leader, position, marks):
        return "finished"
    # An event that was acked before its job ran may have no ending yet.
    return _ENDED.get(state) or ended_as(leader, state, marks) or "unfinished"
