"""The selector of events, and the requests that change what it selects."""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from chronosdb.wire.limits import MAX_TASK_CHARS, MAX_TIME_MS, MIN_TIME_MS
from chronosdb.wire.messages.base import ChosenOf, Count, Key, Millis, PartitionRequest
from chronosdb.wire.messages.consuming import Label
from chronosdb.wire.messages.events import EventId
from chronosdb.wire.messages.pending import Changed

TaskName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_TASK_CHARS)]
#: The last state from which a cancel takes an event. Each includes those before it.
Reach: TypeAlias = Literal["pending", "queued", "retries", "running"]


class Selector(Struct, frozen=True, array_like=True):
    """The events of a partition that have all the given properties.

    A request for one id takes `message_id`, `key` and `offset`. One for many events takes `key`,
    `task`, and the due times [start_ms, end_ms). Only a cancel can reach beyond "pending".
    """

    message_id: EventId | None = None
    key: Key | None = None
    offset: Count | None = None
    task: TaskName | None = None
    start_ms: Millis = MIN_TIME_MS
    end_ms: Millis = MAX_TIME_MS + 1
    reach: Reach = "pending"


class ChangeEvent(PartitionRequest[Changed], frozen=True, array_like=True, tag=8):
    """Reschedule an id's event to `due_ms` (NOW for immediately), or cancel it if that is None."""

    when_busy = "waits"
    effort = 9
    level = 10
    feature = "changing an event by its place"

    selector: Selector
    due_ms: Millis | None = None
    partitions: ChosenOf = 0
    #: The node that takes the request replaces this with the name of its session's user.
    user: Label = ""
