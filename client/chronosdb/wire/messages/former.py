"""The requests of 0.12.0 that those with a `Selector` have replaced; see `wire/former.py`."""

from typing import Annotated, ClassVar

from msgspec import Meta

from chronosdb.wire.limits import MAX_MESSAGE_ID_BYTES
from chronosdb.wire.messages.base import Answer, ChosenOf, Count, Key, Millis, PartitionRequest
from chronosdb.wire.messages.consuming import Label
from chronosdb.wire.messages.pending import CancelId, Changed, Counted, PageRows, PendingPage, Place
from chronosdb.wire.messages.selecting import CancelledEvents, CancelPlace, Reach, TaskName
from chronosdb.wire.messages.stories import RawId


class ListPending(PartitionRequest[PendingPage], frozen=True, array_like=True, tag=24):
    """Request a page of one partition's pending events.

    Events are added until the page has at least `page_bytes` bytes. 0 means the node's default
    size.
    """

    when_busy = "follows"
    bulk = True

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    limit: PageRows
    page_bytes: Count = 0


class CountPending(PartitionRequest[Counted], frozen=True, array_like=True, tag=26):
    """Count one partition's pending events in a time range."""

    when_busy = "follows"

    start_ms: Millis
    end_ms: Millis
    key: Key | None


class Change(PartitionRequest[Changed], frozen=True, array_like=True, tag=28):
    """Reschedule an event to `due_ms` (NOW for immediately), or cancel it if None.

    With `key`, an event that has another key or none is not found.
    """

    when_busy = "waits"
    effort = 2

    message_id: Annotated[bytes, Meta(min_length=1, max_length=MAX_MESSAGE_ID_BYTES)]
    due_ms: Millis | None
    partitions: ChosenOf = 0
    key: Key | None = None


class CancelledWhere(Answer, frozen=True, array_like=True, tag=38):
    """The number of events cancelled, and the cursor `next` to continue from (None if done).

    `now_ms` is the time in the partition's log when the node answered.
    """

    count: Count
    next: Place | None
    now_ms: Millis | None = None
    #: Whether the request's `cancel_id` can undo it.
    has_id: bool = False


class CancelWhere(PartitionRequest[CancelledWhere], frozen=True, array_like=True, tag=37):
    """Cancel up to `limit` pending events in a time range. With `dry_run`, only count them."""

    when_busy = "follows"

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    limit: PageRows
    dry_run: bool
    cancel_id: CancelId | None = None


class Withdraw(PartitionRequest[Changed], frozen=True, array_like=True, tag=336):
    """Cancel an event, or if it has fired, withdraw it from the groups that have not started it.

    The outcome is "partly_cancelled" if another group has started it.
    """

    when_busy = "waits"
    effort = 9
    #: The last state from which it takes an event.
    reach: ClassVar[Reach] = "queued"

    message_id: RawId
    partitions: ChosenOf = 0
    key: Key | None = None


class WithdrawRetries(Withdraw, frozen=True, array_like=True, tag=343):
    """Do what `Withdraw` does, and also stop the event's waiting retries."""

    reach: ClassVar[Reach] = "retries"


class WithdrawRunning(WithdrawRetries, frozen=True, array_like=True, tag=640):
    """Do what `WithdrawRetries` does, and also stop the event's running attempts."""

    reach = "running"

    #: The node that takes the request replaces this with the name of its session's user.
    user: Label = ""


class WithdrawWhere(PartitionRequest[CancelledEvents], frozen=True, array_like=True, tag=337):
    """Do what `CancelWhere` does, and then withdraw the matching events that have fired."""

    when_busy = "follows"
    #: As in `CancelByTask`.
    reach: ClassVar[Reach] = "queued"

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: CancelPlace | None
    limit: PageRows
    dry_run: bool
    cancel_id: CancelId | None = None


class WithdrawRetriesWhere(WithdrawWhere, frozen=True, array_like=True, tag=344):
    """Do what `WithdrawWhere` does, and also stop the waiting retries of the matching events."""

    reach: ClassVar[Reach] = "retries"


class WithdrawRunningWhere(WithdrawRetriesWhere, frozen=True, array_like=True, tag=641):
    """Do what `WithdrawRetriesWhere` does, and also stop the matching events' running attempts."""

    reach = "running"

    #: As in `WithdrawRunning`.
    user: Label = ""


class ListByTask(PartitionRequest[PendingPage], frozen=True, array_like=True, tag=870):
    """Do as `ListPending`, for the jobs of one name."""

    when_busy = "follows"
    bulk = True

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    limit: PageRows
    page_bytes: Count
    task: TaskName


class CountedByTask(Answer, frozen=True, array_like=True, tag=872):
    """The number of matching events on a page, and the cursor to continue from (None if done)."""

    count: Count
    next: Place | None


class CountByTask(PartitionRequest[CountedByTask], frozen=True, array_like=True, tag=871):
    """Count the jobs of one name among a page of the pending events in a time range."""

    when_busy = "follows"

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    task: TaskName


class CancelByTask(PartitionRequest[CancelledEvents], frozen=True, array_like=True, tag=873):
    """Do as `CancelWhere`, or as the `WithdrawWhere` of that `reach`, for the jobs of one name."""

    when_busy = "follows"

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: CancelPlace | None
    limit: PageRows
    dry_run: bool
    cancel_id: CancelId | None
    task: TaskName
    reach: Reach
    #: As in `WithdrawRunning`.
    user: Label = ""
