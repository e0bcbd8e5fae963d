"""Runs failed jobs again in their places, and notes what has become of their dead letters (I47).

A RERUN record makes a job unsettled again in one group, with a retry whose attempts go on counting.
Each record is decided in a commit of its own, where the marks are those of all earlier records. So
it changes no job that has just got another ending, and can safely be repeated.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import Final, NamedTuple

import numpy as np
import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import await_callback_in_time
from chronosdb.node.fired.id_owners import judge_by_id
from chronosdb.node.fired.locating import readable
from chronosdb.node.fired.old_reruns import Original, find_repeated
from chronosdb.node.fired.outcomes import (
    MarkReader,
    ended_state,
    is_left_behind,
    letter_of,
    settled_state,
    status_of,
)
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.records import FailureNote, RetryRow, pack_runs
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views import failed_jobs
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.views.outcomes import Mark
from chronosdb.node.partition.writing.proposals import Outcome, WriteProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.node.peers.task_messages import (
    FailedJob,
    JobsResolved,
    Resolution,
    ResolveAction,
    ResolveJobs,
)
from chronosdb.sched import RunSet
from chronosdb.sched.retry import ATTEMPTS_MAX
from chronosdb.wal import Draft
from chronosdb.wire.errors import ChronosError, Overloaded

#: The most reruns that wait in one group of a partition. They take memory, as retries do.
RERUNS_MAX: Final = 100_000
#: How long a request waits for the jobs that are just becoming dead letters, and how often it looks.
_SETTLING_S: Final = 2.0
_LOOK_S: Final = 0.005
#: The jobs of one commit, which is decided and applied in one step (I40).
_STEP_RERUNS: Final = 64
_STEP_NOTES: Final = 128
#: The most that one job takes in a record, with a group of its own.
_JOB_BYTES: Final = 320


class _Placed(NamedTuple):
    """A job of a request, whose event is stored and has fired."""

    row: int
    job: FailedJob
    position: int
    event: Original


async def resolve_jobs(
    broker: Broker, consumers: Consumers, leader: Partition, request: ResolveJobs
) -> JobsResolved:
    """Serve a `ResolveJobs`."""
    modes = {info.group: info.mode for info in broker.groups(request.topic)}
    by_id = await _by_id(leader, request)
    placed = [
        one
        for one in await _place(leader, request.jobs)
        if modes.get(one.job.group, KAFKA_MODE) != KAFKA_MODE
        if by_id.get(one.row) not in {"superseded", "passed"}
    ]
    if request.action == "repeated":
        events = {one.job.offset: one.event for one in placed}
        repeated = await find_repeated(broker.router, leader, events)
        placed = [one for one in placed if one.job.offset in repeated]
    for name in {one.job.group for one in placed} & leader.groups.keys():
        if leader.deliveries.opened_group(name) is None:  # Only an open group settles letters.
            consumers.open_group(leader, name, modes[name])
    resolutions: list[Resolution] = ["unfit"] * len(request.jobs)
    step = _STEP_RERUNS if request.action == "rerun" else _STEP_NOTES
    settled_s = trio.current_time() + _SETTLING_S
    for some in batched(placed, step, strict=False):
        change = _Change(leader, request.action, some, resolutions)
        with trio.move_on_at(settled_s):
            while any(map(change.is_settling, some)):
                await trio.sleep(_LOOK_S)
                leader.check_serving()
        if request.dry_run:
            await leader.give_way()
            await leader.read(change.decide)
        else:
            await await_callback_in_time(change.submit)
    return JobsResolved(
        [by_id.get(row, word) if word == "unfit" else word for row, word in enumerate(resolutions)]
    )


async def _by_id(leader: Partition, request: ResolveJobs) -> dict[int, Resolution]:
    """Return those words of `judge_by_id` that bear on a request's action."""
    if request.action not in {"rerun", "purged"}:
        return {}
    words = await judge_by_id(leader, request.jobs)
    return {row: one for row, one in words.items() if request.action == "rerun" or one == "passed"}


async def _place(leader: Partition, jobs: Sequence[FailedJob]) -> list[_Placed]:
    """Find the positions and events of those jobs that are stored under their ids."""
    offsets = [
        offset
        for offset in await readable(leader, (job.offset for job in jobs))
        if event_state(leader.timers, offset) is EventState.FIRED
    ]
    events: dict[int, Original] = {}

    def note(first: int, page: Page) -> None:
        for row, offset in enumerate(offsets[first : first + page.batch.count]):
            name = as_published(page.batch, row)[1].message_id
            published_ms = leader.times.to_clock(page.published_at(row))
            events[offset] = Original(name, page.batch.key(row), published_ms)

    await leader.events.bulk.visit(np.array(offsets, np.int64), note)
    firings = await leader.firings(offsets)
    placed = [
        _Placed(row, job, firings[job.offset].position, events[job.offset])
        for row, job in enumerate(jobs)
        if job.offset in firings and events[job.offset].message_id == job.message_id
    ]
    return sorted(placed, key=lambda one: one.position)


class _Change:
    """The record for some jobs of a request. It fills in their `resolutions`."""

    def __init__(
        self,
        leader: Partition,
        action: ResolveAction,
        placed: Sequence[_Placed],
        resolutions: list[Resolution],
    ) -> None:
        self._leader = leader
        self._action = action
        self._placed = placed
        self._resolutions = resolutions
        #: By group and position: the jobs that the record changes, and their last attempts.
        self._chosen = defaultdict[str, dict[int, tuple[_Placed, int]]](dict)

    def is_settling(self, one: _Placed) -> bool:
        """Tell whether a job has ended, but its letter or the end of a late lease is to come."""
        if (queue := self._leader.deliveries.queue(one.job.group)) is None:
            return False
        is_leased = bool(queue.leases(one.position, one.position + 1))
        return queue.is_given_up(one.position) or (
            is_leased and queue.cursor.is_settled(one.position)
        )

    def submit(self, outcome: Outcome) -> None:
        """Queue the record. A purge frees space, so a full disk takes its notes."""
        written = partial(self._written, outcome)
        nbytes = _JOB_BYTES * len(self._placed)
        is_rerun = self._action == "rerun"
        self._leader.submit(WriteProposal(self._draft, written, nbytes, is_rerun, exclusive=True))

    def decide(self) -> None:
        """Choose the jobs to change. Call this in a proposal, or through `Partition.read`."""
        self._chosen.clear()
        reader = MarkReader(self._leader)
        for one in self._placed:
            marks = reader.now(one.job.group, one.position)
            self._resolutions[one.row] = resolution = self._resolution(one, marks)
            if resolution == "done":
                attempts = (mark.noted[0] for mark in marks if mark.is_failure or mark.is_rerun)
                last = max([1, one.job.attempts, *attempts])
                self._chosen[one.job.group][one.position] = one, last

    def _draft(self, staging: Staging) -> Draft | None:
        self.decide()
        when = staging.now_ms, staging.epoch
        parts = [self._part(name, *when) for name in self._chosen]
        return records.atomic(parts) if parts else None

    def _part(self, name: str, now_ms: int, epoch: int) -> Draft:
        chosen = self._chosen[name].items()
        if self._action == "rerun":
            rows = [
                RetryRow(at, min(last + 1, ATTEMPTS_MAX), now_ms, 0) for at, (_, last) in chosen
            ]
            return records.rerun(name, rows, now_ms, epoch)
        runs = pack_runs(RunSet((at, at + 1) for at, _ in chosen))
        word = "purged" if self._action == "purged" else "redriven"
        note = FailureNote(name, runs, 0, "", False, None, None, word)
        return records.failure(note, now_ms, epoch)

    def _resolution(self, one: _Placed, marks: Sequence[Mark]) -> Resolution:
        leader = self._leader
        name = one.job.group
        first = max(leader.first_position, leader.events.compacted_end)
        if name not in leader.groups or one.position < first:
            return "unfit"
        if self._action == "repeated" and any(mark.is_rerun for mark in marks):
            return "unfit"  # It has run again since its repeat.
        letter_id = one.job.letter_id
        is_behind = is_left_behind(leader, name, one.position, marks)
        if letter_id and letter_id != letter_of(leader, name, one.position, marks):
            reruns = [row for row, mark in enumerate(marks) if mark.is_rerun]
            is_earlier = any(
                one.job.attempts < marks[row].noted[0]
                or letter_id == letter_of(leader, name, one.position, marks[row + 1 :])
                for row in reruns
            )
            if is_earlier or not is_behind:
                return "passed" if is_earlier else "unfit"
        if one.position in self._chosen.get(name, ()):
            return "passed"
        return self._after_reset(one, marks) if is_behind else self._in_course(one, marks)

    def _in_course(self, one: _Placed, marks: Sequence[Mark]) -> Resolution:
        """Decide on a job that no reset has left behind."""
        leader = self._leader
        name = one.job.group
        if self.is_settling(one):
            raise Overloaded(f"a job of group {name!r} is just ending; try again")
        state = settled_state(leader, name, one.position, marks)
        if state is None:
            return "passed"
        status = status_of(leader, name, one.position, state, marks)
        has_failed = status in failed_jobs.STATUSES
        if self._action in {"purged", "redriven"} and state == "dead" and not has_failed:
            # Its letter was restored, or a change was cut short. What has run again is not purged.
            return "done" if (status, self._action) == ("purged", "redriven") else "unfit"
        if self._action != "rerun":
            return "done" if has_failed and (state == "dead" or not one.job.letter_id) else "passed"
        if not (has_failed or state == "dead"):
            return "passed"
        is_fit = self._has_room(name) and (one.job.letter_id or state != "dead")
        return "done" if is_fit else "unfit"

    def _after_reset(self, one: _Placed, marks: Sequence[Mark]) -> Resolution:
        """Decide on a job that ended before a reset, which has made its letter's id unknowable."""
        where = self._leader, one.job.group, one.position
        state = ended_state(*where, settled_state(*where, marks) or "waiting", marks)
        has_failed = status_of(*where, state, marks) in failed_jobs.STATUSES
        is_fit = has_failed and (state == "dead" or not one.job.letter_id)
        has_room = self._action != "rerun" or self._has_room(one.job.group)
        return "done" if is_fit and has_room else "unfit"

    def _has_room(self, name: str) -> bool:
        waiting = len(self._leader.groups[name].reruns or ()) + len(self._chosen.get(name, ()))
        return waiting < RERUNS_MAX

    def _written(self, outcome: Outcome, error: ChronosError | None) -> None:
        leader = self._leader
        for name, chosen in self._chosen.items() if not error and self._action == "rerun" else ():
            if (queue := leader.deliveries.queue(name)) is not None:
                retries = leader.groups[name].retries
                for position, (one, _) in chosen.items():
                    queue.rerun(position, retries[position], one.event.key)
                leader.deliveries.wake()
        outcome(error)
