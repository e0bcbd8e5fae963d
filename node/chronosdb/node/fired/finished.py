"""Reads what became of many fired events in all groups together, for listings and tallies."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby, islice, takewhile
from typing import Final, NamedTuple

from chronosdb.node.fired.attempts import read_attempts
from chronosdb.node.fired.level_9_words import outcome_of
from chronosdb.node.fired.outcomes import OutcomeReader, failures_among, read_failures
from chronosdb.node.fired.stories import Stories
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views import failed_jobs
from chronosdb.node.partition.views.outcomes import Mark
from chronosdb.node.peers.task_messages import FindFailures, Results, Stretch
from chronosdb.wire.causes import cause_of
from chronosdb.wire.choices import JobStatus
from chronosdb.wire.messages import Attempt, FailedAttempt
from chronosdb.wire.statuses import STATUSES

_URGENCY: Final = {status: n for n, status in enumerate(STATUSES)}
#: The positions that one step of heavy work covers, times the number of groups.
_STEP_OUTCOMES: Final = 128
_REASON_CHARS: Final = 200
#: The most positions that a search for failures returns.
_STRETCH: Final = 256


class Finished(NamedTuple):
    """An event's most urgent status in any group."""

    status: JobStatus
    #: The last failure in the group that has this status, unless the job has succeeded since.
    failure: Mark | None
    #: Its attempts in all groups, if they were asked for.
    attempts: list[Attempt]
    group: str = ""


async def read_statuses(
    stories: Stories, leader: Partition, positions: Sequence[int], kafka_groups: Collection[str]
) -> Results:
    """Return the status of each position, with the reason for its failure."""
    found = await read_finished(stories, leader, sorted(set(positions)), kafka_groups)
    for position, one in list(found.items()):
        if one.status == "failed" and await stories.is_copied(leader, one.group, position):
            found[position] = one._replace(status="retried")
    rows = []
    causes = []
    for at in range(0, len(positions), _STEP_OUTCOMES):
        await leader.give_way()
        some = [found[position] for position in positions[at : at + _STEP_OUTCOMES]]
        failures = await read_failures(leader, filter(None, (one.failure for one in some)))
        for one in some:
            failure = one.failure and failures.get(one.failure)
            reason = "" if failure is None else failure.reason or failure.error_type
            rows.append((outcome_of(one.status), reason[:_REASON_CHARS]))
            causes.append("" if failure is None else _cause(failure))
    return Results(rows, [found[position].status for position in positions], causes)


def _cause(failure: FailedAttempt) -> str:
    cause = cause_of(failure.reason, failure.traceback, failure.error_type, failure.error_place)
    return cause[:_REASON_CHARS]


def find_failures(leader: Partition, request: FindFailures) -> Stretch:
    """Serve a `FindFailures` from memory."""
    failed = leader.outcomes.failed
    stop = request.stop
    start = min(max(request.start, leader.first_position), stop)
    if request.newest_first:
        last = failed.last_before(stop)
        stop = start if last is None else max(start, last + 1)
        start = max(start, stop - _STRETCH)
    found = takewhile(lambda at: at < stop, failed.following(None, failed_jobs.STATUSES, start))
    if not (near := list(islice(found, _STRETCH))):
        edge = min(request.start, request.stop) if request.newest_first else stop
        return Stretch(edge, edge)
    return Stretch(near[0], max(at for at in near if at < near[0] + _STRETCH) + 1)


async def read_finished(
    stories: Stories,
    leader: Partition,
    positions: Sequence[int],
    kafka_groups: Collection[str],
    *,
    with_durations: bool = False,
) -> dict[int, Finished]:
    """Return the status of each of some ascending positions, in steps of heavy work."""
    found: dict[int, Finished] = {}
    if not positions:
        return found
    reader = await stories.reader(leader, leader.groups, (positions[0], positions[-1] + 1))
    for step in _steps(positions, max(1, _STEP_OUTCOMES // max(1, len(leader.groups)))):
        await leader.give_way()
        marks = await leader.read(_marks, leader, step[0], step[-1] + 1)
        for at in step:
            found[at] = _most_urgent(leader, reader, at, marks.get(at, {}), kafka_groups)
        if with_durations:
            marked = [(at, own) for at in step for own in marks.get(at, {}).values()]
            for (_, at), attempts in (await read_attempts(leader, marked)).items():
                found[at].attempts.extend(attempts)
    return found


def _steps(positions: Sequence[int], size: int) -> Iterator[list[int]]:
    return (list(step) for _, step in groupby(positions, lambda position: position // size))


def _marks(leader: Partition, start: int, stop: int) -> dict[int, dict[str, list[Mark]]]:
    """Return the marks of a range, by position and group."""
    marks = defaultdict[int, dict[str, list[Mark]]](dict)
    for mark in leader.outcomes.marks(start, stop, for_stories=True):
        for position in range(max(start, mark.start), min(stop, mark.stop)):
            marks[position].setdefault(mark.group, []).append(mark)
    return marks


def _most_urgent(
    leader: Partition,
    reader: OutcomeReader,
    position: int,
    marks: dict[str, list[Mark]],
    kafka_groups: Collection[str],
) -> Finished:
    if not leader.groups:
        return Finished(
            "cancelled" if position in leader.outcomes.withdrawn else "waiting", None, []
        )
    statuses = {name: reader.status(name, position, marks.get(name, ())) for name in leader.groups}
    for name in kafka_groups:  # A committed offset does not tell how a job has ended.
        if statuses.get(name) in {"succeeded", "skipped"}:
            statuses[name] = "unknown"
    group = min(statuses, key=lambda name: _URGENCY[statuses[name]])
    failures = [] if statuses[group] == "succeeded" else failures_among(marks.get(group, ()))
    return Finished(statuses[group], failures[-1] if failures else None, [], group)
