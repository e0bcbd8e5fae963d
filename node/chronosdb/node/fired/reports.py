"""Takes workers' reports of their jobs, and decides which of them give a job its status (I45).

A report that does so becomes a note with an outcome, in the same record as the job's ack. The first
committed ending is final (I47). A failure that comes after it, or while a later attempt has the job,
only joins the story's failures.
"""

import struct
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import astuple, replace

from chronosdb.common.json_payload import check_json_text
from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import await_callback_in_time
from chronosdb.node.fired.outcomes import MarkReader, deciding_mark, settled_state, status_of
from chronosdb.node.fired.result_room import ResultRoom
from chronosdb.node.fired.running import RunningJobs
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.partition.delivering.group import FORMER_HOLDER, Group
from chronosdb.node.partition.delivering.members import INHERITED, PARENT, Member
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.records import FailureNote, pack_runs
from chronosdb.node.partition.views.early_acks import Runner
from chronosdb.node.partition.views.outcomes import Mark
from chronosdb.node.partition.writing.proposals import AllOutcomes, Outcome
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.sched import Lease, Run, RunSet
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, InvalidArgument, Overloaded
from chronosdb.wire.limits import MAX_PROGRESS_BYTES, MAX_RESULT_BYTES, MAX_TRANSACTION_TOPICS
from chronosdb.wire.messages.reports import FAILED_OUTCOMES, MAX_REPORTED
from chronosdb.wire.statuses import ENDINGS

#: What a record takes besides a result.
_SPARE_BYTES: Final = 8192
#: A client merges at most this many transactions.
_EARLY_JOBS: Final = MAX_TRANSACTION_TOPICS


def check_report(request: m.Report) -> None:
    """Raise InvalidArgument unless each result and progress is JSON, and belongs to its ending."""
    for one in request.attempts:
        if (one.result_json and one.ended_as != "succeeded") or (
            one.progress_json and one.ended_as != "running"
        ):
            raise InvalidArgument(
                "only a success has a result, and only a running job has progress"
            )
        check_json_text("a result", one.result_json, MAX_RESULT_BYTES)
        check_json_text("progress", one.progress_json, MAX_PROGRESS_BYTES)


class Reports:
    """Serves the reports for the partitions that this node leads."""

    def __init__(self, broker: Broker, consumers: Consumers, running: RunningJobs) -> None:
        self._broker = broker
        self._consumers = consumers
        self._running = running
        self.room = ResultRoom()

    async def take(self, leader: Partition, request: m.Report) -> m.Done:
        """Record how a worker's attempts have ended. A deleted group needs no report."""
        if request.group not in leader.groups:
            return m.Done(NO_REQUEST)
        log = leader.history().log
        group = self._opened(leader, request)
        has_details = group.keeps_history or any(
            one.reason or one.error for one in request.attempts
        )
        warning = "the node's disk is full" if has_details and not log.has_space() else ""
        with self.room.taken(log, [one.result_json for one in request.attempts]):
            report = _Report(leader, group, request)
            await report.pass_on()
            await report.read_marks()
            self._running.note(leader, request.group, report.worker, report.own)
            await await_callback_in_time(report.write)
        return m.Done(NO_REQUEST, warning)

    async def notes_of_commit(
        self, leader: Partition, group: Group, member: Member, request: m.Commit, *, is_early: bool
    ) -> list[FailureNote]:
        """Return the notes for a transaction's record, and pass on those of moved events."""
        worker = member.holder(leader.id.partition, 0)
        held = list(struct.iter_unpack("<qqq", request.leases))
        is_batch = sum(stop - start for start, stop, _ in held) > _EARLY_JOBS
        if is_batch and request.is_early:
            raise InvalidArgument(f"a transaction acks at most {_EARLY_JOBS} jobs early")
        if worker is None or (is_early and is_batch):
            return []
        # A worker that has promised no report may never send one.
        status = "running" if request.is_early else "unknown" if is_early else "succeeded"
        reported = [
            m.Reported(at, attempt, status, 0, None, was_acked=True, result_json=text)
            for start, stop, attempt in held
            for at, text in (
                dict.fromkeys(range(start, stop), "") if is_early else request.results
            ).items()
            if start <= at < stop
        ]
        moved = [
            one
            for one in reported
            if one.position not in group.queue.visible
            and any(lease.member == member.id for *_, lease in group.leases.leases(*_run(one)))
        ]
        if moved and status != "unknown":
            reporter = m.Reporter(*astuple(worker))
            await await_callback_in_time(partial(group.attempts.pass_on, m.Report, reporter, moved))
        own = [one for one in reported if one.position in group.queue.visible]
        if is_early:
            return _shared_notes(group.name, worker if request.is_early else None, own)
        return [_note(group.name, worker, one) for one in own]

    def _opened(self, leader: Partition, request: m.Report) -> Group:
        name = request.group
        if leader.deliveries.opened_group(name) is None:
            mode = self._broker.group(request.topic, name).mode
            if mode == KAFKA_MODE:
                raise Conflict(f"group {name!r} belongs to Kafka consumers, and takes no reports")
            self._consumers.open_group(leader, name, mode)
        return leader.deliveries.group(name)


class _Report:
    """One request, in one group of a partition."""

    def __init__(self, leader: Partition, group: Group, request: m.Report) -> None:
        self._leader = leader
        self._group = group
        self._request = request
        self.worker = m.WorkerInfo(*astuple(request.worker))
        #: Whether the worker relies on this request for its acks.
        self._acks = isinstance(request, m.ReportJobs)
        # A job that was acked early runs on through a reset beyond it.
        end = leader.end_position if group.is_current(request.since_ms) else 0
        known = [one for one in request.attempts if one.position < end or self._runs_here(one)]
        self.own = [one for one in known if one.position in group.queue.visible]
        self._moved = [one for one in known if one.position not in group.queue.visible]
        #: Those of the jobs that something else has settled.
        self._marks: dict[int, list[Mark]] = {}
        self._reader = MarkReader(leader)

    async def pass_on(self) -> None:
        """Report the events that a split has moved, before their acks end the loans here."""
        if self._moved:
            request = self._request
            send = partial(self._group.attempts.pass_on, type(request), request.worker, self._moved)
            await await_callback_in_time(send)

    async def read_marks(self) -> None:
        """Read what is committed of the settled jobs. Raises Overloaded if the group is reset."""
        group = self._group
        changing = list(filter(_changes_status, self.own))
        if all(self._is_open(one) or self._is_own_turn(one) for one in changing):
            return
        while True:
            self._marks = await self._leader.read(self._marks_of, changing)
            if self._leader.deliveries.queue(group.name) is not group.queue:
                raise Overloaded(
                    f"group {group.name!r} was reset or deleted during a report; try again"
                )
            if not any(map(group.is_ending, self._marks)):
                return
            await await_callback_in_time(group.flush)

    def _marks_of(self, reported: Sequence[m.Reported]) -> dict[int, list[Mark]]:
        return {
            one.position: self._reader.now(self._group.name, one.position)
            for one in reported
            if not (self._is_open(one) or self._is_own_turn(one))
        }

    def _is_own_turn(self, one: m.Reported) -> bool:
        """Tell whether only this attempt can give its acked job an ending."""
        return self._runs_here(one) and one.position not in self._group.noting

    def write(self, outcome: Outcome) -> None:
        """Queue the notes and the acks, and call `outcome` when all are durable."""
        writes = AllOutcomes(outcome)
        if self._group.keeps_history:
            self._add_history(writes.add())
        succeeded = []
        for one in filter(_changes_status, self.own):
            if self._precedes_rerun(one):
                continue
            if one.ended_as == "succeeded" and not one.result_json and self._is_own_turn(one):
                succeeded.append(one)
            elif one.ended_as != "running" or not self._runs_here(one):
                self._end(one, self._note_of(one), writes)
        for note in _shared_notes(self._group.name, self.worker, succeeded):
            # The worker sends its next reports only after the response, and may have many.
            is_awaited = len(self._request.attempts) == MAX_REPORTED
            self._group.add_note(note, writes.add(), awaited=is_awaited)
        for one in filter(_changes_status, self._moved):
            self._end(one, None, writes)
        writes.seal()

    def _precedes_rerun(self, one: m.Reported) -> bool:
        """Tell whether this is a late word on the failure after which its job was run again."""
        reruns = self._group.saved.reruns
        first = reruns.get(one.position) if reruns else None
        return first is not None and one.attempt < first.attempt and one.ended_as != "succeeded"

    def _add_history(self, outcome: Outcome) -> None:
        attempts = self._group.attempts
        timed = []
        for one in filter(None, map(self._storable, self.own)):
            lease = None if one.is_exact or one.started_ms else self._lease(one)
            if one.ended_as in {"running", "unknown"}:
                continue
            if lease is None:
                timed.append(one)
            else:
                attempts.ended(self.worker, (*_run(one), lease), one.ended_as)
        attempts.report(self.worker, timed, outcome)

    def _storable(self, one: m.Reported) -> m.Reported:
        """Return an attempt without its result, if that does not fit in a record."""
        most = max(0, self._group.host.record_bytes - _SPARE_BYTES)
        if 4 * len(one.result_json) > most and len(one.result_json.encode()) > most:
            return one.without_result(f"the node's segment_bytes allows only {most} bytes")
        return one

    def _note_of(self, reported: m.Reported) -> FailureNote | None:
        """Return the note that an attempt needs, if any."""
        one = self._storable(reported)
        marks = self._marks.get(one.position)
        last = deciding_mark(marks or ())
        if one.ended_as == "running":  # Unless this is its ack, its worker has come back.
            is_news = self._is_open(one) or (last is not None and last.outcome == "lost")
            return _note(self._group.name, self.worker, one) if is_news else None
        if one.ended_as == "succeeded" and not (one.result_json or one.was_acked or marks):
            return None  # The ack says that by itself.
        host = self._group.host
        # An erasure withdraws its events, and removes only the texts that precede it (I25).
        if host.withdrawn(*_run(one)):
            one = replace(one, reason="", error=None, result_json="")
        elif (one.reason or one.error) and not host.committer.has_space():
            one = replace(one, reason="", error=None)
        note = _note(self._group.name, self.worker, one)
        if self._is_overtaken(one) or (marks is not None and self._is_outranked(one, marks)):
            is_known = any(mark.is_failure and mark.noted[0] == one.attempt for mark in marks or ())
            is_news = one.ended_as in FAILED_OUTCOMES and not (is_known and last)
            return replace(note, outcome="") if is_news else None
        return note

    def _is_overtaken(self, one: m.Reported) -> bool:
        """Tell whether an attempt has failed after its lease, while a later one may yet succeed."""
        if one.ended_as != "failed" or not self._is_open(one):
            return False
        return any(
            lease.attempt > one.attempt for *_, lease in self._group.queue.leases(*_run(one))
        )

    def _is_outranked(self, one: m.Reported, marks: Sequence[Mark]) -> bool:
        """Tell whether a settled job has its ending, or has gone on to a later attempt."""
        job = self._leader, self._group.name, one.position
        if settled_state(*job, marks) != "acked" or status_of(*job, "acked", marks) in ENDINGS:
            return True
        return any(mark.noted[0] > one.attempt for mark in marks if mark.outcome or mark.is_rerun)

    def _end(self, one: m.Reported, note: FailureNote | None, writes: AllOutcomes) -> None:
        """Queue an attempt's note, with its ack if that is due."""
        group = self._group
        run = _run(one)
        lease = self._lease(one)
        is_ack = self._acks or (lease is not None and lease.member != PARENT)
        if is_ack and not self._is_overtaken(one):
            member = FORMER_HOLDER if lease is None else lease.member
            group.ack([run], writes.add(), member=member, timings=None, note=note)
        elif note is not None:
            group.add_note(note, writes.add())

    def _lease(self, one: m.Reported) -> Lease | None:
        """Return the lease of a reported attempt, which the parent holds if its event has moved."""
        for *_, lease in self._group.leases.leases(*_run(one)):
            holder = self._holder(lease, one)
            is_own = lease.member == INHERITED or (holder and holder.member == self.worker.member)
            if (is_own and lease.attempt == one.attempt) or lease.member == PARENT:
                return lease
        return None

    def _holder(self, lease: Lease, one: m.Reported) -> m.WorkerInfo | None:
        if (member := self._group.grace.member(lease.member)) is None:
            return None
        # An HTTP client need not name itself.
        return (
            self.worker
            if member.is_polled
            else member.holder(self._request.partition, one.position)
        )

    def _is_open(self, one: m.Reported) -> bool:
        return self._group.queue.is_open(*_run(one))

    def _runs_here(self, one: m.Reported) -> bool:
        """Tell whether this worker has acked an attempt early, and its end is not yet known."""
        early = self._leader.outcomes.early
        return early.runs(self._group.name, Runner(self.worker, one.attempt), one.position)


def _changes_status(one: m.Reported) -> bool:
    """Tell whether a report says more than a job's progress, or the times of a failed attempt."""
    return one.was_acked if one.ended_as == "running" else one.ended_as in (*ENDINGS, "unknown")


def _run(one: m.Reported) -> Run:
    return one.position, one.position + 1


def _shared_notes(
    group: str, worker: m.WorkerInfo | None, reported: Sequence[m.Reported]
) -> list[FailureNote]:
    """Return one note for each attempt number and ending. They have neither texts nor results."""
    alike = defaultdict[tuple[int, str], RunSet](RunSet)
    for one in reported:
        alike[one.attempt, one.ended_as].add(*_run(one))
    return [
        FailureNote(group, pack_runs(positions), attempt, "", False, None, worker, ending)
        for (attempt, ending), positions in alike.items()
    ]


def _note(group: str, worker: m.WorkerInfo | None, one: m.Reported) -> FailureNote:
    runs = pack_runs([_run(one)])
    if one.ended_as in FAILED_OUTCOMES:
        details = one.reason or one.ended_as, False, one.error, worker
        return FailureNote(group, runs, one.attempt, *details, one.ended_as)
    named = worker if one.ended_as == "running" or not one.result_json else None
    return FailureNote(
        group, runs, one.attempt, "", False, None, named, one.ended_as, one.result_json
    )
