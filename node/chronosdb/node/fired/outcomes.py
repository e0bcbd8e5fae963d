"""Works out what became of a fired event in a group, from its queue, its cursor and the log."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, cast

from msgspec.structs import astuple, replace

from chronosdb.node.broker.dead_letters import letter_id
from chronosdb.node.fired.holders import Holders
from chronosdb.node.partition.delivering.holds import Hold
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.views.outcomes import BLOCK, Mark, by_group
from chronosdb.raft import FeatureLevel
from chronosdb.sched import FairQueue, Instant, Lease, RetryRows
from chronosdb.wal import OutOfRange
from chronosdb.wire.choices import JobEnding, OutcomeState
from chronosdb.wire.messages import ErrorTrace, FailedAttempt, GroupOutcome

_STATES: Final[dict[int, str]] = {
    SettleReason.DEAD_LETTERED: "dead",
    SettleReason.EXPIRED: "expired",
    SettleReason.PURGED: "skipped",
    SettleReason.WITHDRAWN: "withdrawn",
    SettleReason.STOPPED: "withdrawn",
}
#: Beyond this much text in one response, older failures lose their tracebacks.
_TRACEBACK_BYTES: Final = 2 * 1024 * 1024
#: Beyond this much of the log, they are left out.
_FAILURE_BYTES: Final = 8 * 1024 * 1024
#: The blocks of marks that one request keeps in memory.
_BLOCKS_KEPT: Final = 4


def next_retries(leader: Partition, group: str, start: int, limit: int) -> RetryRows:
    """Return a group's first `limit` waiting retries from position `start` on."""
    if (queue := leader.deliveries.queue(group)) is not None:
        return queue.next_retries(start, limit)
    return leader.groups[group].retries.following(start, limit)


def settled_state(
    leader: Partition, group: str, position: int, marks: Iterable[Mark]
) -> str | None:
    """Return why a group is done with an event, or None if it is not. `marks` are its own."""
    outcomes = leader.outcomes
    if position in outcomes.withdrawn:
        return "withdrawn"
    if not leader.groups[group].cursor.is_settled(position):
        return None
    is_stopped = False
    for mark in marks:
        is_stopped |= mark.tag == records.STOP_REQUEST
        if mark.tag in _STATES:
            return (
                "stopped" if is_stopped and mark.tag == SettleReason.STOPPED else _STATES[mark.tag]
            )
    if position < outcomes.start_of(group):
        return "skipped"
    return "acked" if position >= outcomes.known_from else "finished"


def is_forgotten(leader: Partition, position: int, marks: Sequence[Mark]) -> bool:
    """Tell whether compaction has kept an event, but perhaps not the records of its failures."""
    return not marks and position < leader.events.compacted_end


def ended_as(leader: Partition, state: str | None, marks: Sequence[Mark]) -> JobEnding | None:
    """Return `GroupOutcome.ended_as`, given an event's state and its own marks."""
    if state != "acked":
        return "failed" if state == "dead" else None
    if reported := [mark.outcome for mark in marks if mark.outcome]:
        return cast("JobEnding", reported[-1])
    latest = [mark for mark in marks if mark.is_attempt][-1:]
    if leader.feature_level < FeatureLevel.V8 or any(mark.is_early_ack for mark in latest):
        return None
    return "succeeded"


class MarkReader:
    """Reads marks for one request. All groups share a block, so it is kept until the log grows."""

    def __init__(self, leader: Partition) -> None:
        self._leader = leader
        self._blocks: dict[int, dict[str, list[Mark]]] = {}
        self._applied_lsn = leader.applied_lsn

    async def of(self, group: str, position: int) -> list[Mark]:
        """Return a group's marks of one position, oldest first. They hold until the next `await`."""
        marks = (await self._leader.read(self._block, position // BLOCK)).get(group, ())
        return [mark for mark in marks if mark.start <= position < mark.stop]

    def _block(self, block: int) -> dict[str, list[Mark]]:
        leader = self._leader
        if self._applied_lsn != leader.applied_lsn or len(self._blocks) > _BLOCKS_KEPT:
            self._blocks = {}
            self._applied_lsn = leader.applied_lsn
        if block not in self._blocks:
            self._blocks[block] = by_group(
                leader.outcomes.marks(block * BLOCK, (block + 1) * BLOCK, with_attempts=True)
            )
        return self._blocks[block]


class OutcomeReader:
    """Reads outcomes in one partition, for one request."""

    def __init__(self, leader: Partition, holders: Holders, now: Instant) -> None:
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
        if not is_forgotten(self._leader, position, marks):
            outcome = replace(outcome, ended_as=ended_as(self._leader, outcome.state, marks))
        for stop_ms, user in filter(None, (mark.stop_request for mark in marks)):
            outcome = replace(
                outcome, stop_ts=self._leader.times.to_clock(stop_ms), stopped_by=user
            )
        return outcome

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
        if state == "dead" or (state is None and queue is not None and queue.is_given_up(position)):
            name = letter_id(leader, group, leader.groups[group].since_ms, position)
            return GroupOutcome(group, "dead", letter_id=name.decode())
        if state is not None:
            return GroupOutcome(group, cast("OutcomeState", state))
        outcome = self._unsettled(group, position)
        if (
            outcome.state != "running"
            and expires_ms is not None
            and expires_ms <= self._now.wall_ms
        ):
            return GroupOutcome(group, "expired")  # It is settled once a member asks for events.
        if outcome.state != "running" and outcome.worker is None:
            hold = leader.deliveries.hold(group, position)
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
        for found, attempt, due_ms, _ in next_retries(self._leader, group, position, 1).tolist():
            if found == position:
                return GroupOutcome(group, "retrying", attempt, due_ms)
        return GroupOutcome(group, "waiting")


async def read_failures(leader: Partition, lsns: Iterable[int]) -> dict[int, FailedAttempt]:
    """Read the newest of these FAILURE records, except those that retention has just deleted."""
    log = leader.history().log
    newest_first = sorted(set(lsns), reverse=True)

    def read() -> dict[int, FailedAttempt]:
        found = {}
        nbytes = 0
        for lsn in newest_first:
            if nbytes > _FAILURE_BYTES:
                break
            with suppress(OutOfRange):
                record = log.read(lsn)
                note = records.read_failure(record)
                nbytes = nbytes + len(record.body)
                error = note.error or ErrorTrace()
                if nbytes > _TRACEBACK_BYTES:
                    error = replace(error, traceback="")
                details = note.reason, *astuple(error), note.counts, note.worker
                failed_ms = leader.times.to_clock(record.ts_ms)
                found[lsn] = FailedAttempt(note.attempt, failed_ms, *details)
        return found

    return await leader.events.in_thread(read) if newest_first else {}


def failure_lsns(marks: Iterable[Mark]) -> list[int]:
    """Return the LSNs of the FAILURE records among an event's marks in one group, oldest first."""
    return [mark.lsn for mark in marks if mark.is_failure]
