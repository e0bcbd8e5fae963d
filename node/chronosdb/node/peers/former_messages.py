"""The peer messages of 0.12.0 that this release has replaced; see `wire/former.py`."""

from typing import Annotated, Any, Final, Literal, TypeAlias

from msgspec import Meta

from chronosdb.node.peers.stateless_messages import RescheduledWhere, RescheduleEvents
from chronosdb.wire import former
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


#: The requests that `current_request` translates.
FORMER_REQUESTS: Final[tuple[type[m.Message], ...]] = (
    *former.FORMER_REQUESTS,
    ChangeAt,
    RescheduleWhere,
    RescheduleByTask,
)


def current_request(old: m.Message) -> m.Call[Any]:
    """Return the request that has replaced one of `FORMER_REQUESTS`."""
    if isinstance(old, RescheduleWhere):
        many = m.Selector(None, old.key, None, getattr(old, "task", None), old.start_ms, old.end_ms)
        return RescheduleEvents(old.topic, old.partition, many, old.after, old.limit, old.due_ms)
    if not isinstance(old, ChangeAt):
        return former.current_request(old)
    reach: Any = {"change": "pending", "retry": "retries"}.get(old.action, old.action)
    one = m.Selector(old.message_id, old.key, old.offset, reach=reach)
    due_ms = NOW if old.action == "retry" else old.due_ms
    return m.ChangeEvent(0, old.topic, old.partition, one, due_ms, 0, old.user, old.group)


def former_request(new: m.Message) -> m.Call[Any] | None:
    """Return what a peer of the previous release has in place of a request, or None."""
    if isinstance(new, RescheduleEvents):
        many = new.selector
        fields = new.topic, new.partition, many.start_ms, many.end_ms, many.key
        page = *fields, new.after, new.limit, new.due_ms
        return RescheduleByTask(*page, many.task) if many.task else RescheduleWhere(*page)
    if not isinstance(new, m.ChangeEvent) or (one := new.selector).offset is None:
        return former.former_request(new)
    assert one.message_id is not None
    action: ChangeAction = (
        "retry" if new.group else "change" if one.reach == "pending" else one.reach
    )
    named = new.topic, new.partition, one.offset, one.message_id
    return ChangeAt(*named, action, new.due_ms, one.key, new.group, new.user)
