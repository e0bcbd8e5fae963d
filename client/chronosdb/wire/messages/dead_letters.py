"""Messages that list dead letters and mark them as redriven or purged.

A dead letter stays listed until the internal consumer group REDRIVE_GROUP acknowledges it.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from chronosdb.wire.limits import MAX_PAGE_ROWS
from chronosdb.wire.messages.base import Answer, Count, Message, Name, PartitionId, RequestId

#: The group whose cursor records which dead letters were redriven or purged.
REDRIVE_GROUP: Final = "chronos.redrive"


class ListDeadLetters(Message, frozen=True, array_like=True, tag=55):
    """Request up to `limit` dead letters in delivery order, from delivery position `position`."""

    request: RequestId
    topic: Name
    partition: PartitionId
    position: Count
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS)]


class DeadLettersPage(Answer, frozen=True, array_like=True, tag=56):
    """A page of dead letters. `next` is the position of the next page, or None at the end.

    Columns, one entry per event of `batch`: `positions` i64, `offsets` i64, `published` i64 (epoch
    ms). `batch` may be empty. `since_ms` is when the redrive group was created or last reset in
    this partition, or None if it does not exist.
    """

    positions: memoryview
    offsets: memoryview
    published: memoryview
    batch: memoryview
    next: Count | None
    since_ms: int | None = None


class SettleDeadLetters(Message, frozen=True, array_like=True, tag=57):
    """Mark dead letters as redriven or purged, by ranges of delivery positions (i64 pairs)."""

    request: RequestId
    topic: Name
    partition: PartitionId
    runs: memoryview
    outcome: Annotated[str, Meta(pattern=r"^(redriven|purged)\Z")]
