"""The peer messages of 0.12.0 that those with a `Selector` have replaced."""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta

from chronosdb.node.peers.stateless_messages import RescheduledWhere
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.messages.base import Count, Key, Millis, Name, PartitionId
from chronosdb.wire.messages.consuming import Label
from chronosdb.wire.messages.pending import PageRows, Place
from chronosdb.wire.messages.selecting import TaskName
from chronosdb.wire.messages.stories import RawId

#: "change" does as `m.Change`, and "retry" as `m.RetryNow`. The others are the options of a cancel.
ChangeAction: TypeAlias = Literal["change", "retry", "queued", "retries", "running"]


class RescheduleWhere(m.Call[RescheduledWhere], frozen=True, array_like=True, tag=244):
    """Move up to `limit` pending events in a time range to `due_ms`."""

    topic: Name
    partition: PartitionId
    start_ms: Millis
    end_ms: Millis
    key: Key | None
    after: Place | None
    limit: PageRows
    due_ms: Annotated[int, Meta(ge=-MAX_TIME_MS, le=MAX_TIME_MS)]


class ChangeAt(m.Call[m.Changed], frozen=True, array_like=True, tag=660):
    """Change the one event at an offset, and no other of its id.

    The outcome is "not_found" if that event has another id or `key`, or has no retry to make due.
    """

    topic: Name
    partition: PartitionId
    offset: Count
    message_id: RawId
    action: ChangeAction
    due_ms: Annotated[int, Meta(ge=NOW, le=MAX_TIME_MS)] | None = None
    key: Key | None = None
    group: Name | None = None
    #: As in `m.WithdrawRunning`.
    user: Label = ""


class RescheduleByTask(RescheduleWhere, frozen=True, array_like=True, tag=874):
    """Do as `RescheduleWhere`, for the jobs of one name."""

    task: TaskName
