"""Messages that report fired events' outcomes in each group, make retries due, and withdraw."""

import json
from typing import Annotated, Any, Final, Literal, TypeAlias

from msgspec import Meta, Struct, field

from chronosdb.wire.choices import AttemptEnding, JobStatus, OutcomeState
from chronosdb.wire.errors import Conflict
from chronosdb.wire.limits import MAX_MESSAGE_ID_BYTES
from chronosdb.wire.messages.base import (
    Answer,
    ChosenOf,
    Count,
    Key,
    Message,
    Millis,
    Name,
    PartitionRequest,
    RequestId,
)
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS
from chronosdb.wire.messages.events import MAX_BATCH_IDS, GetReply
from chronosdb.wire.statuses import has_ended

#: The events in one `GroupEventsPage`, each of which may have a traceback.
MAX_GROUP_EVENTS: Final = 100

RawId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_MESSAGE_ID_BYTES)]
ActiveState: TypeAlias = Literal["running", "retrying"]


class WorkerInfo(Struct, frozen=True, array_like=True):
    """The group member that was given an event; see `GroupMember`."""

    client: str
    member: str
    host: str
    pid: int


class FailedAttempt(Struct, frozen=True, array_like=True):
    """A delivery that was nacked, timed out, crashed its consumer, or was reported as failed.

    The exception's type, place and traceback are empty if the consumer reported none. `counts` is
    false if the attempt did not count towards `max_attempts`.
    """

    attempt: int
    failed_ts: int
    reason: str
    error_type: str
    error_place: str
    traceback: str
    counts: bool
    worker: WorkerInfo | None


class Attempt(Struct, frozen=True, array_like=True):
    """An attempt that has ended, in a group with the setting `history`.

    Attributes:
        ended_as: What its worker has reported, such as "succeeded"; "started" if it was acked before
            it ran, and has reported no end; or else the reason for a repeat, such as "worker_lost".
        started_ts: When it began, in epoch ms; None if that is not known.
        is_exact: Whether the worker has measured the times. Otherwise they are those of its lease.
    """

    attempt: int
    ended_as: AttemptEnding
    started_ts: int | None
    duration_ms: int | None
    is_exact: bool
    worker: WorkerInfo | None


class GroupOutcome(Struct, frozen=True, array_like=True):
    """What became of a fired event in one consumer group.

    Attributes:
        state: "waiting", "running", "retrying", "acked", "expired", "withdrawn" or "dead";
            "stopped" if `cancel(running=True)` has ended an attempt;
            "skipped" if the group began after the event; "finished" if a node of the
            previous release does not know why the group is done with it.
        attempt: The running attempt, or the next one of a retry; otherwise 0.
        next_ts: When the retry is due, in epoch ms.
        worker: The member that runs the event, or has it in its buffer.
        letter_id: The id of a dead event's letter in the dead-letter topic.
        letter_state: "listed", "redriven" or "purged"; None if the letter cannot be found now.
        failures: The last ten failed attempts, oldest first.
        paused: Whether the group is paused, so that it starts no attempt.
        key_limited: Whether it waits, and its key is at `key_concurrency` or `key_rate`.
        held_by: What else keeps the group from being sent it now, such as "limit" or "split".
        started_ts: When the running attempt began, in epoch ms; None if that is not known.
        stop_ts: When a stop of its running attempt was requested. The state is "running" until
            the handler has ended, and then "stopped", or "acked" if the handler finished first.
        stopped_by: The user who requested that stop.
        attempts: The last ten attempts that have ended, oldest first, if the group has `history`.
        status: What is known of the job, whereas `state` describes its delivery: "waiting",
            "running", "retrying", "succeeded", "failed", "lost", "retried", "ignored", "cancelled",
            "terminated", "expired", "purged", "skipped" or "unknown".
        result_json: A succeeded job's result as JSON text, or None; see `result`.
        result_bytes: The size of that result, or 0. If the results of all groups do not fit into
            one story, some have only this size: ask for the story in their `group`.
        progress_json: A running job's latest progress as JSON text, or None; see `progress`.
    """

    group: str
    state: OutcomeState
    attempt: int = 0
    next_ts: int | None = None
    worker: WorkerInfo | None = None
    letter_id: str | None = None
    letter_state: str | None = None
    failures: list[FailedAttempt] = field(default_factory=list)
    paused: bool = False
    key_limited: bool = False
    held_by: str | None = None
    started_ts: int | None = None
    stop_ts: int | None = None
    stopped_by: str | None = None
    #: Only clients of feature level 9 read this coarser form of `status`.
    _ended_as: str | None = None
    attempts: list[Attempt] = field(default_factory=list)
    status: JobStatus | None = None
    result_json: str | None = None
    result_bytes: int = 0
    progress_json: str | None = None

    @property
    def result(self) -> Any:
        """The job's result, decoded from JSON; None if it has none.

        Raises:
            Conflict: the result was left out of this story; see `result_bytes`.
        """
        if self.result_json is None and self.result_bytes:
            raise Conflict(
                f"this story has no room for the result in group {self.group!r}: ask for it with"
                f" story(..., group={self.group!r})"
            )
        return None if self.result_json is None else json.loads(self.result_json)

    @property
    def progress(self) -> Any:
        """The job's latest progress, decoded from JSON; None unless it runs and has reported some."""
        return None if self.progress_json is None else json.loads(self.progress_json)


class StoryReply(Answer, frozen=True, array_like=True, tag=331):
    """An event, and if it has fired, when, at which position, and its outcome in each group."""

    large = True

    event: GetReply
    position: Count | None = None
    fired_ms: Millis | None = None
    #: Whether it was withdrawn from all groups, including future ones.
    withdrawn: bool = False
    groups: list[GroupOutcome] = field(default_factory=list)

    @property
    def has_ended(self) -> bool:
        """Whether the event is gone or cancelled, or its job has ended in each of `groups`."""
        if self.withdrawn or self.event.state in {"", "cancelled"}:
            return True
        if self.event.state == "fired" and self.position is None:
            return True  # Retention has deleted its place in the order of delivery.
        return bool(self.groups) and all(has_ended(one.status) for one in self.groups)


class GetStory(PartitionRequest[StoryReply], frozen=True, array_like=True, tag=330):
    """Request an event by message id, with its outcome in each group."""

    when_busy = "follows"

    message_id: RawId
    partitions: ChosenOf = 0
    #: Names one of the id's events. None stands for the newest.
    offset: Count | None = None
    #: The only group to describe.
    group: Name | None = None


class AwaitEnd(GetStory, frozen=True, array_like=True, tag=854):
    """Request an event's story as soon as that `has_ended`, however long that takes."""

    when_busy = "waits"  # type: ignore[assignment]
    effort = 4


class GotResults(Answer, frozen=True, array_like=True, tag=934):
    """For each job, its result as JSON text, or "" if it has succeeded without one.

    None says nothing, so ask for that job's story.
    """

    large = True

    results: list[str | None]


class GetResults(PartitionRequest[GotResults], frozen=True, array_like=True, tag=933):
    """Request the results of a group's jobs, each named by its id and its offset."""

    when_busy = "follows"
    bulk = True
    large = True
    level = 10
    feature = "reading many results"

    group: Name
    jobs: Annotated[list[tuple[RawId, Count]], Meta(min_length=1, max_length=MAX_BATCH_IDS)]


class StopWaiting(Message, frozen=True, array_like=True, tag=855):
    """Have the `AwaitEnd` with the request number `wait` fail with Timeout. There is no response."""

    when_busy = "follows"
    sender = "client"

    wait: RequestId


class GroupEventsPage(Answer, frozen=True, array_like=True, tag=333):
    """A page of events, possibly empty, each with its outcome and only its last failure.

    `positions`, `offsets` and `published` hold one i64 per event. `next` is None on the last page.
    """

    large = True

    positions: memoryview
    offsets: memoryview
    published: memoryview
    batch: memoryview
    outcomes: list[GroupOutcome]
    next: Count | None


class ListGroupEvents(PartitionRequest[GroupEventsPage], frozen=True, array_like=True, tag=332):
    """Request a group's running or retrying events (both if None), from `position` on."""

    when_busy = "follows"

    group: Name
    state: Annotated[str, Meta(pattern=r"^(running|retrying)\Z")] | None
    position: Count
    limit: Annotated[int, Meta(ge=1, le=MAX_GROUP_EVENTS)]


class ListJobs(PartitionRequest[GroupEventsPage], frozen=True, array_like=True, tag=853):
    """Request a group's jobs that have one of some statuses, from `position` on."""

    when_busy = "follows"

    group: Name
    statuses: Annotated[
        list[Annotated[str, Meta(pattern=r"^(running|retrying|failed|lost)\Z")]],
        Meta(min_length=1, max_length=4),
    ]
    position: Count
    limit: Annotated[int, Meta(ge=1, le=MAX_GROUP_EVENTS)]


class RetriedNow(Answer, frozen=True, array_like=True, tag=335):
    """The number of retries that are due now, and the position to continue from (None if done)."""

    count: Count
    next: Count | None


class RetryNow(PartitionRequest[RetriedNow], frozen=True, array_like=True, tag=334):
    """Make a group's waiting retries due: those of `ids`, or if None, all from `position` on."""

    when_busy = "follows"

    group: Name
    ids: Annotated[list[RawId], Meta(max_length=MAX_RETRY_IDS)] | None
    position: Count


class CancelledMany(Answer, frozen=True, array_like=True, tag=624):
    """The outcome for each event of a `CancelMany`, as in `Changed`."""

    large = True

    outcomes: list[str]


class CancelMany(PartitionRequest[CancelledMany], frozen=True, array_like=True, tag=623):
    """Cancel several events, each named by an id and a key. With `queued`, reach that far.

    The request is not atomic.
    """

    when_busy = "waits"
    effort = 7
    large = True

    events: Annotated[list[tuple[RawId, Key | None]], Meta(min_length=1, max_length=MAX_BATCH_IDS)]
    queued: bool = False
    partitions: ChosenOf = 0
