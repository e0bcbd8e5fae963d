"""Works out what became of a fired event in a group, from its queue, its cursor and the log."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, cast

from msgspec.structs import astuple, replace

from chronosdb.node.broker.dead_letters import letter_id
from chronosdb.node.fired.holders import Holders
from chronosdb.node.fired.level_9_words import ending_of
from chronosdb.node.fired.running import RunningJobs
from chronosdb.node.partition.delivering.holds import Hold
from chronosdb.node.partition.notes import read_notes
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.views.outcomes import BLOCK, Mark, SavedRows, by_group, since_rerun
from chronosdb.sched import FairQueue, Instant, Lease, RetryRows
from chronosdb.sched.group import GIVEN_UP
from chronosdb.wire.choices import JobStatus, OutcomeState
from chronosdb.wire.messages import ErrorTrace, FailedAttempt, GroupOutcome
from chronosdb.wire.statuses import ENDINGS

_STATES: Final[dict[int, str]] = {
    SettleReason.DEAD_LETTERED: "dead",
    SettleReason.EXPIRED: "expired",
    SettleReason.PURGED: "skipped",
    SettleReason.WITHDRAWN: "withdrawn",
    SettleReason.STOPPED: "withdrawn",
}
#: The status of a job in each state but "acked".
_STATUSES: Final[dict[str, JobStatus]] = {
    "waiting": "waiting",
    "running": "running",
    "retrying": "retrying",
    "dead": "failed",
    "expired": "expired",
    "withdrawn": "cancelled",
    "stopped": "cancelled",
    "skipped": "skipped",
}
#: Beyond this much text in one response, older failures lose their tracebacks.
_TRACEBACK_BYTES: Final = 2 * 1024 * 1024
#: Beyond this much, they are left out.
_FAILURE_BYTES: Final = 8 * 1024 * 1024
_FAILURE_OVERHEAD: Final = 128
#: One read of results ends once it has this much.
_RESULT_BYTES: Final = 2 * 1024 * 1024
#: The blocks of marks that one request keeps in memory.
_BLOCKS_KEPT: Final = 4


def next_retries(leader: Partition, group: str, start: int, limit: int) -> RetryRows:
    """Return a group's first `limit` waiting retries from position `start` on."""
    if (queue := leader.deliveries.queue(group)) is not None:
        return queue.next_retries(start, limit)
    return leader.groups[group].retries.following(start, limit)


def settled_state(
    leader: Partition, group: str, position: int, marks: Sequence[Mark]
) -> str | None:
    """Return why a group is done with an event, or None if it is not. `marks` are its own."""
    outcomes = leader.outcomes
    if position in outcomes.withdrawn:
        return "withdrawn"
    if not leader.groups[group].cursor.is_settled(position):
        return None
    return "skipped" if is_left_behind(leader, group, position, marks) else _settled_as(marks)


def is_left_behind(leader: Partition, group: str, position: int, marks: Sequence[Mark]) -> bool:
    """Tell whether a group was created or moved beyond a job, and has not run it again since."""
    outcomes = leader.outcomes
    return position < outcomes.start_of(group) and not any(
        mark.is_rerun and mark.lsn > outcomes.start_lsn_of(group) for mark in marks
    )


def ended_state(
    leader: Partition, group: str, position: int, state: str, marks: Sequence[Mark]
) -> str:
    """Return the state that a job had reached if a reset has left it behind, and otherwise `state`."""
    is_behind = state == "skipped" and is_left_behind(leader, group, position, marks)
    is_ended = is_behind and not leader.outcomes.is_skipped(group, position)
    return _settled_as(marks) if is_ended else state


def letter_of(leader: Partition, group: str, position: int, marks: Sequence[Mark]) -> bytes:
    """Return the id of the dead letter that a job has, or will get if it fails now."""
    rerun = next((mark.noted for mark in marks if mark.is_rerun), None)
    return letter_id(leader, group, position, rerun)


def _settled_as(marks: Sequence[Mark]) -> str:
    is_stopped = False
    for mark in since_rerun(marks):
        is_stopped |= mark.tag == records.STOP_REQUEST
        if mark.tag in _STATES:
            return (
                "stopped" if is_stopped and mark.tag == SettleReason.STOPPED else _STATES[mark.tag]
            )
    return "acked"


def status_of(
    leader: Partition, group: str, position: int, state: str, marks: Sequence[Mark]
) -> JobStatus:
    """Return a job's status, given its `state` and its own marks. No other code decides that (I45)."""
    outcomes = leader.outcomes
    state = ended_state(leader, group, position, state, marks)
    noted = deciding_mark(marks) if marks else None
    if state != "acked":
        resolved = noted.outcome if noted and state == "dead" and noted.is_resolution else None
        return resolved or _STATUSES[state]
    if noted is not None and noted.outcome is not None:
        is_untracked = noted.outcome == "running" and not outcomes.early.runner_of(group, position)
        return "unknown" if is_untracked else noted.outcome
    latest = [mark for mark in since_rerun(marks) if mark.is_attempt][-1:]
    # Compaction keeps an event without the records of its notes.
    is_forgotten = not marks and position < leader.events.compacted_end
    is_early = any(mark.is_early_ack for mark in latest)
    if is_forgotten or is_early:
        return "unknown"
    return "succeeded"


def deciding_mark(marks: Sequence[Mark]) -> Mark | None:
    """Return the note that gives a settled job its status.

    It is a resolution, or belongs to the latest attempt. Within that, the worker's own word on the job's
    end counts most. No other note follows an ending, except in the logs of versions before 0.13.0.
    """
    notes = [mark for mark in since_rerun(marks) if mark.outcome]
    return max(notes, key=_rank, default=None)


def _rank(note: Mark) -> tuple[bool, int, bool, int]:
    return note.is_resolution, note.noted[0], note.outcome in ENDINGS, note.lsn


class MarkReader:
    """Reads marks for one request. All groups share a block, so it is kept until the log grows.

    A request for one job uses blocks of the `width` 1, and may have the `saved` rows of its position.
    """

    def __init__(
        self, leader: Partition, width: int = BLOCK, saved: Mapping[int, SavedRows | None] = {}
    ) -> None:
        self._leader = leader
        self._width = width
        self._saved = saved
        self._blocks: dict[int, dict[str, list[Mark]]] = {}
        self._applied_lsn = leader.applied_lsn

    async def of(self, group: str, position: int) -> list[Mark]:
        """Return a group's marks of one position, oldest first. They hold until the next `await`."""
        return await self._leader.read(self.now, group, position)

    def now(self, group: str, position: int) -> list[Mark]:
        """Do as `of`, inside `Partition.read` or a proposal's decision."""
        marks = self._block(position // self._width).get(group, ())
        return [mark for mark in marks if mark.start <= position < mark.stop]

    def _block(self, block: int) -> dict[str, list[Mark]]:
        leader = self._leader
        if self._applied_lsn != leader.applied_lsn or len(self._blocks) > _BLOCKS_KEPT:
            self._blocks = {}
            self._applied_lsn = leader.applied_lsn
        if block not in self._blocks:
            span = block * self._width, (block + 1) * self._width
            marks = leader.outcomes.marks(*span, for_stories=True, saved=self._saved.get(block))
            self._blocks[block] = by_group(marks)
        return self._blocks[block]


class OutcomeReader:
    """Reads outcomes in one partition, for one request."""

    def __init__(
        self, leader: Partition, holders: Holders, running: RunningJobs, now: Instant
    ) -> None:
        self._running = running
        self._leader = leader
        self._holders = holders
        self._now = now

    def outcome(
        self,
        group: str,
        position: int,
        key: bytes | None,
        expires_ms: int | None,
        marks: Sequence[Mark],
    ) -> GroupOutcome:
        """Return an event's outcome without its failures and attempts. The group must exist."""
        outcome = self._outcome(group, position, key, expires_ms, marks)
        has_failed = outcome.state in {"dead", "retrying"}
        if has_failed and self._leader.deliveries.failures.is_writing(group, position):
            outcome = GroupOutcome(group, "running")  # Its failure is not committed yet.
        status = status_of(self._leader, group, position, outcome.state, marks)
        outcome = with_status(outcome, status)
        if status == "running":
            outcome = self._while_running(outcome, position, marks)
        for stop_ms, user in filter(None, (mark.stop_request for mark in since_rerun(marks))):
            outcome = replace(
                outcome, stop_ts=self._leader.times.to_clock(stop_ms), stopped_by=user
            )
        return outcome

    def status(self, group: str, position: int, marks: Sequence[Mark]) -> JobStatus:
        """Return only the status of `outcome`, for an event that has not expired unsettled."""
        state = settled_state(self._leader, group, position, marks)
        if state is None:
            state = self._unsettled_state(group, position)
        return status_of(self._leader, group, position, state, marks)

    def _unsettled_state(self, group: str, position: int) -> str:
        if position in self._leader.groups[group].stopping:
            return self._stopping(group, position).state
        is_dead = self._is_given_up(group, position)
        return "dead" if is_dead else self._unsettled(group, position).state

    def _is_given_up(self, group: str, position: int) -> bool:
        if (queue := self._leader.deliveries.queue(group)) is not None:
            return queue.is_given_up(position)
        retry = self._leader.groups[group].retries.get(position)
        return retry is not None and retry.failures == GIVEN_UP

    def _while_running(
        self, outcome: GroupOutcome, position: int, marks: Sequence[Mark]
    ) -> GroupOutcome:
        """Add a job's progress, and who has started it when if that was after its ack."""
        leader = self._leader
        progress = self._running.progress(leader, outcome.group, position)
        runner = leader.outcomes.early.runner_of(outcome.group, position)
        if runner is None or (noted := deciding_mark(marks)) is None:
            return replace(outcome, progress_json=progress)
        return replace(
            outcome,
            progress_json=progress,
            attempt=runner.attempt,
            worker=runner.worker,
            started_ts=leader.times.to_clock(noted.noted[1]),
        )

    def _outcome(
        self,
        group: str,
        position: int,
        key: bytes | None,
        expires_ms: int | None,
        marks: Sequence[Mark],
    ) -> GroupOutcome:
        leader = self._leader
        queue = self._leader.deliveries.queue(group)
        state = settled_state(leader, group, position, marks)
        if state is None and position in leader.groups[group].stopping:
            return self._stopping(group, position)
        if state == "dead" or (state is None and self._is_given_up(group, position)):
            name = letter_of(leader, group, position, marks)
            return GroupOutcome(group, "dead", letter_id=name.decode())
        if state is not None:
            return GroupOutcome(group, cast("OutcomeState", state))
        outcome = self._unsettled(group, position)
        if (
            outcome.state != "running"
            and expires_ms is not None
            and expires_ms <= self._now.wall_ms
            and not leader.groups[group].is_rerun(position)
        ):
            return GroupOutcome(group, "expired")  # It is settled once a member asks for events.
        if outcome.state != "running" and outcome.worker is None:
            hold = leader.deliveries.held_by(group, position)
            if hold is not None and hold is not Hold.PAUSE:  # The metadata tells of a pause.
                outcome = replace(outcome, held_by=hold.value)
        if isinstance(queue, FairQueue) and outcome.state != "running":
            is_queued = not queue.leases(position, position + 1)
            is_limited = is_queued and queue.is_at_limit(key, self._now.monotonic_ms)
            return replace(outcome, key_limited=is_limited)
        return outcome

    def _stopping(self, group: str, position: int) -> GroupOutcome:
        """Return the outcome of an event that is to stop, and is not settled yet."""
        outcome = self._unsettled(group, position)
        queue = self._leader.deliveries.queue(group)
        if outcome.state == "running":
            return outcome
        return GroupOutcome(group, "running" if queue and position in queue.withheld else "stopped")

    def _leased(self, group: str, position: int, lease: Lease) -> GroupOutcome:
        if (member := self._holders.member(group, lease.member)) is None:
            return GroupOutcome(group, "running", lease.attempt)
        worker = member.holder(self._leader.id.partition, position)
        if not self._holders.is_buffered(member, position):
            if (running_ms := self._holders.running_ms(member, position)) is None:
                running_ms = max(0, self._now.monotonic_ms - lease.leased_ms)
            started_ts = self._now.wall_ms - running_ms
            return GroupOutcome(
                group, "running", lease.attempt, worker=worker, started_ts=started_ts
            )
        if lease.attempt == 1:
            return GroupOutcome(group, "waiting", worker=worker)
        return GroupOutcome(group, "retrying", lease.attempt, self._now.wall_ms, worker)

    def _unsettled(self, group: str, position: int) -> GroupOutcome:
        queue = self._leader.deliveries.queue(group)
        for _, _, lease in queue.leases(position, position + 1) if queue else ():
            return self._leased(group, position, lease)
        if queue is not None and not queue.is_open(position, position + 1):
            return GroupOutcome(group, "running")  # Its ack is not committed yet.
        if not (len(self._leader.groups[group].retries) if queue is None else queue.retrying):
            return GroupOutcome(group, "waiting")
        for found, attempt, due_ms, _ in next_retries(self._leader, group, position, 1).tolist():
            if found == position:
                return GroupOutcome(group, "retrying", attempt, due_ms)
        return GroupOutcome(group, "waiting")


def with_status(outcome: GroupOutcome, status: JobStatus) -> GroupOutcome:
    """Return an outcome with a status."""
    return replace(outcome, status=status, _ended_as=ending_of(status))


async def read_failures(leader: Partition, marks: Iterable[Mark]) -> dict[Mark, FailedAttempt]:
    """Read the newest of these failures, except those that retention has just deleted."""
    newest_first = sorted(set(marks), key=lambda mark: -mark.lsn)

    def read() -> dict[Mark, FailedAttempt]:
        found = {}
        nbytes = 0
        for mark, note, ts_ms in read_notes(leader, newest_first):
            if nbytes > _FAILURE_BYTES:
                break
            error = note.error or ErrorTrace()
            nbytes += _FAILURE_OVERHEAD + len(note.reason) + len(error.traceback)
            if nbytes > _TRACEBACK_BYTES:
                error = replace(error, traceback="")
            details: tuple[Any, ...] = note.reason, *astuple(error), note.counts, note.worker
            found[mark] = FailedAttempt(note.attempt, leader.times.to_clock(ts_ms), *details)
        return found

    return await leader.events.in_thread(read) if newest_first else {}


async def read_results(leader: Partition, marks: list[Mark]) -> dict[Mark, str | None]:
    """Read the result of the first note, and of as many others as fit. A deleted one is None."""

    def read() -> dict[Mark, str | None]:
        found: dict[Mark, str | None] = dict.fromkeys(marks)
        ordered = [marks[0], *sorted(marks[1:], key=lambda mark: mark.lsn)]
        nbytes = 0
        for mark, note, _ in read_notes(leader, ordered):
            found[mark] = note.result
            if (nbytes := nbytes + len(note.result)) > _RESULT_BYTES:
                return {one: found[one] for one in ordered[: ordered.index(mark) + 1]}
        return found

    return await leader.events.in_thread(read)


def failures_among(marks: Iterable[Mark]) -> list[Mark]:
    """Return the failures among an event's marks in one group, oldest first."""
    return [mark for mark in marks if mark.is_failure]
