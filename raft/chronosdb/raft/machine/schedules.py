"""The replicated state of recurring schedules and their progress.

Definitions are opaque here. A schedule's *generation* is the log index of the command that last
defined or resumed it. It is never reused, so work from different generations cannot be confused.
"""

from collections.abc import Iterator
from typing import Any, assert_never

from chronosdb.raft import limits
from chronosdb.raft.machine import former_levels
from chronosdb.raft.machine.commands import (
    AdvanceSchedules,
    DeleteSchedule,
    NoteDelayedRuns,
    PauseOverdueSchedule,
    PauseSchedule,
    PutOwnedSchedule,
    PutSchedule,
    RecordRuns,
    ResumeOwnedSchedule,
    ResumeSchedule,
    RewindSchedules,
    ScheduleCommand,
)
from chronosdb.raft.machine.names import name_problem, quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.sorted_map import SortedMap
from chronosdb.raft.machine.topics import too_many
from chronosdb.raft.machine.view import OverdueRuns, ScheduleInfo


class Schedules:
    """All schedules by name."""

    def __init__(self, schedules: SortedMap[str, ScheduleInfo] | None = None) -> None:
        self._schedules = schedules or SortedMap()
        #: Invariant: the sum of all definitions' lengths.
        self._nbytes = sum(map(_size, self._schedules.after()))

    @property
    def view(self) -> SortedMap[str, ScheduleInfo]:
        """The schedules, as an immutable object that each change replaces."""
        return self._schedules

    def apply(self, command: ScheduleCommand, index: int, level: int) -> Result:  # noqa: C901, PLR0911
        """Apply the schedule command at log `index`, under the cluster's feature `level`."""
        match command:
            case PutOwnedSchedule() | ResumeOwnedSchedule():
                return self._start_owned(command, index, level)
            case PutSchedule():
                return self._put(command, index, level)
            case PauseSchedule():
                return self._pause(command)
            case PauseOverdueSchedule():
                return self._pause_overdue(command)
            case ResumeSchedule():
                return self._resume(command, index)
            case DeleteSchedule():
                return self._delete(command)
            case AdvanceSchedules():
                return self._advance(command)
            case RewindSchedules():
                return self._rewind(command)
            case RecordRuns():
                return self._record_runs(command)
            case NoteDelayedRuns():
                return self._note_delayed(command)
        assert_never(command)

    def delete_of_topic(self, topic: str) -> None:
        """Delete all schedules that publish to `topic`, and forget the runs that others left in it."""
        for moved in [s for s in self._schedules.after() if s.run_topic == topic]:
            self._keep(moved._replace(run_id="", run_partition=0, run_topic=""))
        for late in [s for s in self._schedules.after() if s.overdue]:
            self._keep(late._replace(overdue=tuple(o for o in late.overdue if o.topic != topic)))
        kept = {s.name: s for s in self._schedules.after() if s.topic != topic}
        if len(kept) < len(self._schedules):
            self._schedules = SortedMap(kept.items())
            self._nbytes = sum(map(_size, kept.values()))

    def _put(self, c: PutSchedule, index: int, level: int) -> Result:
        problem = _problem(c)
        if problem:
            return Result(Status.INVALID, problem)
        known = self._schedules.get(c.name)
        if known and known.matches(c.topic, c.definition, paused=c.paused):
            return Result(Status.OK, id=known.generation)
        most = limits.SCHEDULES_MAX
        if level < former_levels.MANY_SCHEDULES:
            most = limits.FORMER_SCHEDULES_MAX
        if known is None and len(self._schedules) >= most:
            return too_many("schedules", most)
        grown = self._nbytes + len(c.definition) - (len(known.definition) if known else 0)
        if grown > limits.SCHEDULE_BYTES_TOTAL_MAX:
            return too_many("bytes of schedules", limits.SCHEDULE_BYTES_TOTAL_MAX)
        info = ScheduleInfo(c.name, c.topic, c.definition, c.paused, index, c.now_ms, c.now_ms)
        info = info._replace(delayed=known.delayed, overdue=known.overdue) if known else info
        if known is not None and known.run_id:
            run_topic = known.run_topic or known.topic
            if run_topic == c.topic or level >= former_levels.MOVED_RUNS:
                info = info._replace(
                    run_id=known.run_id,
                    run_partition=known.run_partition,
                    run_topic="" if run_topic == c.topic else run_topic,
                )
        held = known is not None and known.paused and not known.draft
        self._keep(
            info._replace(draft=c.paused and not held and level >= former_levels.MANY_SCHEDULES)
        )
        return Result(Status.OK, created=known is None, id=index)

    def _pause(self, c: PauseSchedule) -> Result:
        known = self._schedules.get(c.name)
        if known is None:
            return _missing(c.name)
        if not known.paused or known.draft:
            self._keep(known._replace(paused=True, draft=False))
        return Result(Status.OK, id=known.generation)

    def _pause_overdue(self, c: PauseOverdueSchedule) -> Result:
        """Pause a schedule. `created` says that its runs are kept, which the limits may prevent."""
        s = self._schedules.get(c.name)
        if (
            s is None
            or s.paused
            or not s.done_ms < c.now_ms <= limits.INTEGER_MAX
            or len(s.overdue) >= limits.SCHEDULE_OVERDUE_MAX
            or self._nbytes + len(s.definition) > limits.SCHEDULE_BYTES_TOTAL_MAX
        ):
            return self._pause(PauseSchedule(c.name))
        runs = OverdueRuns(
            s.topic, s.definition, s.generation, s.put_ms, s.done_ms, s.owner, c.now_ms
        )
        self._keep(s._replace(paused=True, overdue=(*s.overdue, runs)))
        return Result(Status.OK, created=True, id=s.generation)

    def _resume(self, c: ResumeSchedule, index: int) -> Result:
        known = self._schedules.get(c.name)
        if known is None:
            return _missing(c.name)
        if not known.paused:
            return Result(Status.OK, id=known.generation)
        running = known._replace(paused=False, draft=False, owner="")
        self._keep(running._replace(generation=index, done_ms=c.now_ms))
        return Result(Status.OK, id=index)

    def _start_owned(
        self, c: PutOwnedSchedule | ResumeOwnedSchedule, index: int, level: int
    ) -> Result:
        if problem := name_problem("user", c.owner):
            return Result(Status.INVALID, problem)
        result = (
            self._put(c, index, level) if isinstance(c, PutSchedule) else self._resume(c, index)
        )
        if result.status is Status.OK and (known := self._schedules[c.name]).owner != c.owner:
            self._keep(known._replace(owner=c.owner))
        return result

    def _delete(self, c: DeleteSchedule) -> Result:
        known = self._schedules.get(c.name)
        if known is None:
            return _missing(c.name)
        self._nbytes -= _size(known)
        self._schedules = self._schedules.without(c.name)
        return Result(Status.OK, id=known.generation)

    def _advance(self, c: AdvanceSchedules) -> Result:
        for mark, done_ms in c.marks.items():
            name, _, generation = mark.rpartition("/")
            known = self._schedules.get(name)
            if known and known.overdue:
                known = known._replace(overdue=tuple(_advanced(known, generation, done_ms)))
                self._keep(known)
            # Ignore progress that is outdated or belongs to another generation.
            if known and str(known.generation) == generation and done_ms > known.done_ms:
                self._keep(known._replace(done_ms=done_ms))
        return Result(Status.OK)

    def _rewind(self, c: RewindSchedules) -> Result:
        for mark, done_ms in c.marks.items():
            name, _, generation = mark.rpartition("/")
            known = self._schedules.get(name)
            if known and str(known.generation) == generation and 0 <= done_ms < known.done_ms:
                self._keep(known._replace(done_ms=done_ms, put_ms=min(known.put_ms, done_ms)))
        return Result(Status.OK)

    def _record_runs(self, c: RecordRuns) -> Result:
        for run_id, partition in c.runs.items():
            known = self._schedules.get(run_id.partition("/")[0])
            if known and len(run_id) <= limits.SCHEDULE_EVENT_ID_CHARS_MAX:
                self._keep(known._replace(run_id=run_id, run_partition=partition, run_topic=""))
        return Result(Status.OK)

    def _note_delayed(self, c: NoteDelayedRuns) -> Result:
        if (known := self._schedules.get(c.name)) is None:
            return _missing(c.name)
        self._keep(known._replace(delayed=c.occurrences[-limits.SCHEDULE_DELAYED_MAX :]))
        return Result(Status.OK)

    def _keep(self, schedule: ScheduleInfo) -> None:
        known = self._schedules.get(schedule.name)
        self._nbytes += _size(schedule) - (_size(known) if known else 0)
        self._schedules = self._schedules.with_item(schedule.name, schedule)

    def to_plain(self) -> list[Any]:
        """Serialize the schedules for a snapshot (FORMAT.md)."""
        return list(self.rows())

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Iterate over the snapshot rows of the current schedules, whatever changes meanwhile."""
        return (s[: _length(s)] for s in self._schedules.after())

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Schedules:
        """Load the schedules from a snapshot."""
        return cls(SortedMap((row[0], _from_plain(row)) for row in plain))


def _size(s: ScheduleInfo) -> int:
    return len(s.definition) + sum(len(runs.definition) for runs in s.overdue)


def _advanced(s: ScheduleInfo, generation: str, done_ms: int) -> Iterator[OverdueRuns]:
    """Yield the overdue runs that remain once a generation is complete up to `done_ms`."""
    for runs in s.overdue:
        if str(runs.generation) != generation:
            yield runs
        elif done_ms < runs.until_ms:
            yield runs._replace(done_ms=max(done_ms, runs.done_ms))


def _length(s: ScheduleInfo) -> int:
    """Count the fields of a snapshot row, which ends with the last optional one that is set."""
    optional = (
        (s.overdue, 14),
        (s.delayed, 13),
        (s.run_topic, 12),
        (s.run_id, 11),
        (s.draft, 9),
        (s.owner, 8),
    )
    return next((length for value, length in optional if value), 7)


def _from_plain(row: list[Any]) -> ScheduleInfo:
    info = ScheduleInfo(*row)
    if not (info.delayed or info.overdue):
        return info
    overdue = tuple(OverdueRuns(*runs) for runs in info.overdue)
    return info._replace(delayed=tuple(info.delayed), overdue=overdue)


def _problem(c: PutSchedule) -> str | None:
    if len(c.name) > limits.SCHEDULE_NAME_CHARS_MAX:
        return (
            f"schedule name {quoted(c.name)} must have at most"
            f" {limits.SCHEDULE_NAME_CHARS_MAX} characters"
        )
    if len(c.definition) > limits.SCHEDULE_BYTES_MAX:
        return (
            f"schedule {quoted(c.name)} has {len(c.definition)} bytes, payload and headers "
            f"included; at most {limits.SCHEDULE_BYTES_MAX} are allowed"
        )
    if not 0 <= c.now_ms <= limits.INTEGER_MAX:
        return f"time {c.now_ms} must be between 0 and {limits.INTEGER_MAX}"
    return name_problem("schedule", c.name)


def _missing(name: str) -> Result:
    return Result(Status.NOT_FOUND, f"there is no schedule {quoted(name)}")
