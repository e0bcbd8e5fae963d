"""The requests of 0.12.0 that this release has replaced; see `wire/former.py`."""

from typing import Annotated, ClassVar

from msgspec import Meta, field

from chronosdb.wire.limits import (
    MAX_DELAY_MS,
    MAX_MESSAGE_ID_BYTES,
    MAX_META_BYTES,
)
from chronosdb.wire.messages.base import (
    Answer,
    ChosenOf,
    Count,
    Key,
    Millis,
    Name,
    PartitionRequest,
)
from chronosdb.wire.messages.consuming import Label
from chronosdb.wire.messages.events import (
    MAX_GUARD_IDS,
    Acks,
    EventId,
    Published,
    RequestToken,
    Waited,
)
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


class Replace(PartitionRequest[Published], frozen=True, array_like=True, tag=140):
    """Store a batch, and atomically cancel the pending events that have the same ids."""

    when_busy = "waits"
    effort = 3
    large = True

    batch: memoryview
    token: RequestToken
    acks: Acks | None = None
    partitions: ChosenOf = 0


class Debounce(Replace, frozen=True, array_like=True, tag=144):
    """A `Replace` whose events, and their later replacements, are due within `max_wait_ms`."""

    max_wait_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)] = 1


class KeepPending(Replace, frozen=True, array_like=True, tag=145):
    """Store those events of a batch whose ids are not pending. The others are duplicates."""


class ReplaceUnstarted(Replace, frozen=True, array_like=True, tag=520):
    """A `Replace` that also withdraws earlier events from the groups that have not started them.

    Without `waited_ms`, it withdraws all that wait or retry. Otherwise the call was made that long
    ago, and it withdraws only an event that was pending then. A `max_wait_ms` of 0 is no limit.
    """

    effort = 12

    waited_ms: Waited | None = None
    max_wait_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] = 0


class KeepUnstarted(Replace, frozen=True, array_like=True, tag=521):
    """A `KeepPending` that also keeps an event which has fired, and waits in every group.

    With `waited_ms`, it does so only if the event was pending that long ago. 0.12.0 ignores `is_job`,
    which passes between upgraded nodes until the upgrade is finalized.
    """

    effort = 12

    waited_ms: Waited | None = None
    is_job: bool = False


class GuardedReplace(Replace, frozen=True, array_like=True, tag=522):
    """A `Replace` of one event, which fails with a conflict unless its conditions hold.

    A pending event with the id must have the same key and all of `headers`, which are encoded like
    an event's. If `headers` is None, no event with the id may be pending. None of the (topic, id)
    pairs in `absent` may be pending.
    """

    headers: Annotated[bytes, Meta(max_length=MAX_META_BYTES)] | None = None
    absent: Annotated[list[tuple[Name, EventId]], Meta(max_length=MAX_GUARD_IDS)] = field(
        default_factory=list
    )


class RestoreCancelled(PartitionRequest[Restored], frozen=True, array_like=True, tag=345):
    """Publish again a page of the events that were cancelled in [since_ms, until_ms).

    Events whose due time has passed are included only with `overdue`. Each page needs a new
    `token`. A repeated request with the same token gets the counts of the first.
    """

    when_busy = "follows"

    since_ms: Millis
    until_ms: Millis
    start_ms: Millis
    end_ms: Millis
    key: Key | None
    overdue: bool
    dry_run: bool
    after: ReplayPlace | None
    token: RequestToken


class UndoCancel(RestoreCancelled, frozen=True, array_like=True, tag=347):
    """Restore the events of one bulk cancel, except those that were cancelled again since."""

    cancel_id: CancelId
