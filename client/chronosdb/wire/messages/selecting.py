"""The selector of events, and the requests that list, count and change what it selects."""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_TASK_CHARS, MAX_TIME_MS, MIN_TIME_MS
from chronosdb.wire.messages.base import (
    Answer,
    ChosenOf,
    Count,
    Key,
    Millis,
    Name,
    PartitionRequest,
    Response_co,
)
from chronosdb.wire.messages.consuming import Label
from chronosdb.wire.messages.events import EventId, RequestToken
from chronosdb.wire.messages.pending import (
    CancelId,
    Changed,
    Counted,
    PageRows,
    PendingPage,
    Place,
    Restored,
)
from chronosdb.wire.messages.replay import ReplayPlace

TaskName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_TASK_CHARS)]
#: The last state from which a cancel takes an event. Each includes those before it.
Reach: TypeAlias = Literal["pending", "queued", "retries", "running"]
#: Where a `CancelEvents` continues: (False, schedule_ts, offset) among the pending events, and then
#: (True, start, stop) among the positions of the fired ones.
CancelPlace: TypeAlias = tuple[bool, Millis, Count]


class Selector(Struct, frozen=True, array_like=True):
    """The events of a partition that have all the given properties.

    A request for one id takes `message_id`, `key` and `offset`. One for many events takes `key`,
    `task`, and the due times [start_ms, end_ms). Only a change can reach beyond "pending".
    """

    message_id: EventId | None = None
    key: Key | None = None
    offset: Count | None = None
    task: TaskName | None = None
    start_ms: Millis = MIN_TIME_MS
    end_ms: Millis = MAX_TIME_MS + 1
    reach: Reach = "pending"

    @property
    def is_unbounded(self) -> bool:
        """Whether it includes every due time."""
        return self.start_ms <= MIN_TIME_MS and self.end_ms > MAX_TIME_MS

    @property
    def reaches_retries(self) -> bool:
        """Whether it includes the events that wait for a retry."""
        return self.reach in {"retries", "running"}

    def check_one_id(self) -> None:
        """Raise InvalidArgument unless it suits a request for one id."""
        if self.message_id is None or self.task is not None or not self.is_unbounded:
            raise InvalidArgument("this request selects by message_id, and not by task or due time")

    def check_many(self, *, cancels: bool = False) -> None:
        """Raise InvalidArgument unless it suits a request for many events."""
        if self.message_id is not None or self.offset is not None:
            raise InvalidArgument("this request cannot select by message_id or offset")
        if self.reach != "pending" and not cancels:
            raise InvalidArgument("this request reaches only pending events")


def reach_of(*, queued: bool, retries: bool, running: bool) -> Reach:
    """Return the reach that the options of a cancel ask for."""
    return "running" if running else "retries" if retries else "queued" if queued else "pending"


class SelectingRequest(PartitionRequest[Response_co], frozen=True, array_like=True):
    """Base of the requests that have a selector. They write nothing that 0.12.0 cannot read."""

    level = 10
    needs_finalized = False

    selector: Selector


class ChangeEvent(SelectingRequest[Changed], frozen=True, array_like=True, tag=8):
    """Reschedule an id's event to `due_ms` (NOW for immediately), or cancel it if that is None.

    A cancel that reaches further is "partly_cancelled" if some group had started the event. With
    `group`, an offset and the reach "retries", NOW makes that group's waiting retry due.
    """

    when_busy = "waits"
    feature = "changing an event by its place"

    due_ms: Millis | None = None
    partitions: ChosenOf = 0
    #: The node that takes the request replaces this with the name of its session's user.
    user: Label = ""
    group: Name | None = None

    @property
    def is_plain(self) -> bool:
        """Whether it is only about the id's pending event, so that it just joins a write."""
        return self.selector.offset is None and self.selector.reach == "pending"

    @property
    def effort(self) -> int:  # type: ignore[override]
        """See `Message.effort`."""
        return 2 if self.is_plain else 9


class ListEvents(SelectingRequest[PendingPage], frozen=True, array_like=True, tag=19):
    """Request a page of pending events. One that is selected by `task` may be empty.

    Events are added until the page has at least `page_bytes` bytes. 0 means the node's default
    size.
    """

    when_busy = "follows"
    bulk = True

    after: Place | None
    limit: PageRows
    page_bytes: Count = 0


class CountEvents(SelectingRequest[Counted], frozen=True, array_like=True, tag=39):
    """Count pending events: all at once, or one page of them if they are selected by `task`."""

    when_busy = "follows"

    after: Place | None = None


class CancelledEvents(Answer, frozen=True, array_like=True, tag=338):
    """The number of events cancelled or withdrawn, and the cursor to continue from (None if done)."""

    count: Count
    next: CancelPlace | None
    #: The time in the partition's log when the node answered; None for a page of fired events.
    now_ms: Millis | None = None
    #: Whether the request's `cancel_id` can undo it.
    has_id: bool = False


class CancelEvents(SelectingRequest[CancelledEvents], frozen=True, array_like=True, tag=58):
    """Cancel up to `limit` events: first the pending ones. With `dry_run`, only count them."""

    when_busy = "follows"

    after: CancelPlace | None
    limit: PageRows
    dry_run: bool
    cancel_id: CancelId | None = None
    #: As in `ChangeEvent`.
    user: Label = ""


class RestoreEvents(SelectingRequest[Restored], frozen=True, array_like=True, tag=348):
    """Publish again a page of the events that were cancelled in [since_ms, until_ms).

    Events whose due time has passed are included only with `overdue`. Each page needs a new
    `token`. A repeated request with the same token gets the counts of the first.
    """

    when_busy = "follows"

    since_ms: Millis
    until_ms: Millis
    overdue: bool
    dry_run: bool
    after: ReplayPlace | None
    token: RequestToken
    #: Restore only the events of this bulk cancel, except those that were cancelled again since.
    cancel_id: CancelId | None = None

    @property
    def has_filter(self) -> bool:
        """Whether it selects by key or due time, which erased and deleted events do not have."""
        return self.selector.key is not None or not self.selector.is_unbounded
