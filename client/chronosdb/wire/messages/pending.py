"""Messages that list, count, cancel and reschedule pending events.

Time ranges are half-open: [start_ms, end_ms). Events are ordered by (schedule_ts, offset). To get
the next page, set `after` to that pair for the last event of the previous page.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from chronosdb.wire.limits import MAX_MESSAGE_ID_BYTES, MAX_PAGE_ROWS
from chronosdb.wire.messages.base import Answer, ChosenOf, Count, Key, Millis, PartitionRequest

#: (schedule_ts, offset).
Place: TypeAlias = tuple[Millis, Count]
PageRows: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS)]


class PendingPage(Answer, frozen=True, array_like=True, tag=25):
    """A page of pending events. `next` is the cursor for the next page, or None at the end.

    `batch` holds the events, if any; `offsets` and `published` (epoch ms) hold one i64 per event.
    """

    large = True

    offsets: memoryview
    published: memoryview
    batch: memoryview
    next: Place | None


class ListPending(PartitionRequest[PendingPage], frozen=True, array_like=True, tag=24):
    """Request a page of one partition's pending events.

    Events are added until the page has at least `page_bytes` bytes. 0 means the node's default
    size.
    """

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    limit: PageRows
    page_bytes: Count = 0


class Counted(Answer, frozen=True, array_like=True, tag=27):
    """The number of pending events in the time range requested by `CountPending`."""

    count: Count


class CountPending(PartitionRequest[Counted], frozen=True, array_like=True, tag=26):
    """Count one partition's pending events in a time range."""

    start_ms: Millis
    end_ms: Millis
    key: Key | None


class Changed(Answer, frozen=True, array_like=True, tag=29):
    """The durable outcome of a request to cancel or reschedule an event.

    It is "cancelled", "rescheduled", "already_fired" or "not_found".
    """

    outcome: str


class Change(PartitionRequest[Changed], frozen=True, array_like=True, tag=28):
    """Reschedule an event to `due_ms` (NOW for immediately), or cancel it if None.

    With `key`, an event that has another key or none is not found.
    """

    message_id: Annotated[bytes, Meta(min_length=1, max_length=MAX_MESSAGE_ID_BYTES)]
    due_ms: Millis | None
    partitions: ChosenOf = 0
    key: Key | None = None


class CancelledWhere(Answer, frozen=True, array_like=True, tag=38):
    """The number of events cancelled, and the cursor `next` to continue from (None if done)."""

    count: Count
    next: Place | None


class CancelWhere(PartitionRequest[CancelledWhere], frozen=True, array_like=True, tag=37):
    """Cancel up to `limit` pending events in a time range. With `dry_run`, only count them."""

    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    limit: PageRows
    dry_run: bool
