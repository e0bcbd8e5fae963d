"""Endpoints that get, cancel and reschedule an event by its id; see `chronosdb.wire.routing`."""

from functools import partial
from typing import Any, Final

from chronosdb.common.id_walk import IdWalk
from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Duration,
    Event,
    Input,
    Keyed,
    MaxPayload,
    MessageId,
    Name,
    Output,
    Time,
    due_ms,
    listed_fields,
)
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound
from chronosdb.wire.messages.base import Count, PartitionId
from chronosdb.wire.messages.selecting import Reach, reach_of
from chronosdb.wire.routing import Outcome
from chronosdb.wire.text import quoted

routes: Final = Routes("Events")

_EVENT: Final = "/topics/{topic}/events/{message_id:path}"
#: URL parsers and proxies rewrite paths that hold "//" or "..", but leave a query alone.
_EVENT_BY_QUERY: Final = "/topics/{topic}/event"


class Lookup(Keyed):
    """The event's key, if known, and the amount of payload wanted."""

    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class Placed(Keyed):
    """The event's key, if known. `partition` and `offset` together name just one of an id's events."""

    partition: PartitionId | None = None
    offset: Count | None = None


class Target(Placed, kw_only=True):
    """An event's id, and its key or its place if known."""

    message_id: MessageId


class TargetLookup(Lookup, kw_only=True):
    """An event's id, its key if known, and the amount of payload wanted."""

    message_id: MessageId


class Cancellation(Placed):
    """The event's key, if known. `queued` also withdraws a due event that no handler has started.

    `retries` does the same, and also stops a retry that waits. `running` also stops the attempts
    that are running. `partition` and `offset` together name just one of an id's events.
    """

    queued: bool = False
    retries: bool = False
    running: bool = False


class TargetCancellation(Cancellation, kw_only=True):
    """An event's id, its key if known, and whether to withdraw it if it is queued."""

    message_id: MessageId


class NewTime(Input):
    """The new due time, as one of `at` and `after`."""

    at: Time | None = None
    after: Duration | None = None


class Changed(Output):
    """The durable outcome: "cancelled", "rescheduled", or "partly_cancelled" if a group had started."""

    message_id: str
    outcome: str


@routes.get(_EVENT, bulk=True)
async def get_event(call: Call, topic: Name, message_id: MessageId, query: Lookup) -> Event:
    """Get an event and its state."""
    partition, _, reply = await find_one(call, topic, message_id, query.raw_key())
    return Event(**reply_fields(topic, message_id, partition, reply, query.max_payload))


@routes.delete(_EVENT)
async def cancel_event(
    call: Call, topic: Name, message_id: MessageId, query: Cancellation
) -> Changed:
    """Cancel a pending event, or withdraw a `queued` one. The status is 409 if it is too late."""
    reach = reach_of(queued=query.queued, retries=query.retries, running=query.running)
    outcome = await _change(call, topic, message_id, query, reach=reach)
    if outcome == "already_fired":
        too_late = "ended" if query.running else "fired" if reach == "pending" else "been started"
        raise _too_late(message_id, f"has already {too_late}", outcome)
    return Changed(message_id, outcome)


@routes.patch(_EVENT)
async def reschedule_event(
    call: Call, topic: Name, message_id: MessageId, query: Placed, body: NewTime
) -> Changed:
    """Change a pending event's due time. The status is 409 if it has fired or was cancelled."""
    due = new_due_ms(body.at, body.after, call.now_ms())
    outcome = await _change(call, topic, message_id, query, due_ms=NOW if due is None else due)
    if outcome != "rescheduled":
        reason = "was cancelled" if outcome == "cancelled" else "has already fired"
        raise _too_late(message_id, reason, outcome)
    return Changed(message_id, outcome)


@routes.get(_EVENT_BY_QUERY, bulk=True)
async def get_event_by_query(call: Call, topic: Name, query: TargetLookup) -> Event:
    """Get an event and its state. Any id is safe in the query."""
    return await get_event(call, topic, query.message_id, query)


@routes.delete(_EVENT_BY_QUERY)
async def cancel_event_by_query(call: Call, topic: Name, query: TargetCancellation) -> Changed:
    """Cancel a pending event. Any id is safe in the query."""
    return await cancel_event(call, topic, query.message_id, query)


@routes.patch(_EVENT_BY_QUERY)
async def reschedule_event_by_query(
    call: Call, topic: Name, query: Target, body: NewTime
) -> Changed:
    """Change a pending event's due time. Any id is safe in the query."""
    return await reschedule_event(call, topic, query.message_id, query, body)


def new_due_ms(at: Time | None, after: Duration | None, now_ms: int) -> int | None:
    """Return the target of a rescheduling, which must be explicit. None means "immediately"."""
    if at is None and after is None:
        raise InvalidArgument('give the new time as at or after; "at": "now" fires immediately')
    return due_ms(at, after, now_ms)


async def find_one(
    call: Call, topic: str, message_id: str, key: bytes | None
) -> tuple[int, int, m.GetReply]:
    """Return an event's partition, the topic's partition count, and the event. Raises NotFound."""
    if not (found := await call.walk_id(Action.READ, topic, (message_id, key), IdWalk.find)):
        raise _unknown(topic, message_id)
    return found[0], call.partition_count, found[1]


def reply_fields(
    topic: str, message_id: str, partition: int, reply: m.GetReply, max_payload: int
) -> dict[str, Any]:
    """Return the fields of the `Event` that a lookup found. Raises NotFound."""
    if not reply.state:
        raise _unknown(topic, message_id)
    return listed_fields(EventBatch(reply.batch), 0, max_payload) | {
        "state": reply.state,
        "partition": partition,
        "offset": reply.offset,
        "published_ts": reply.published_ms,
    }


async def _change(
    call: Call,
    topic: str,
    message_id: str,
    query: Placed,
    *,
    due_ms: int | None = None,
    reach: Reach = "pending",
) -> Outcome:
    """Change the events that a request names, and return the outcome. Raises NotFound."""
    place = place_of(query.partition, query.offset)
    change = partial(IdWalk.change, place=place, due_ms=due_ms, reach=reach)
    outcome = await call.walk_id(Action.CHANGE, topic, (message_id, query.raw_key()), change)
    if outcome == "not_found":
        raise _unknown(
            topic, message_id, f" at offset {place[1]} of partition {place[0]}" if place else ""
        )
    return outcome


def place_of(partition: int | None, offset: int | None) -> tuple[int, int] | None:
    """Return the partition and the offset that a request names, if it names them."""
    if partition is not None and offset is not None:
        return partition, offset
    if partition is not None or offset is not None:
        raise InvalidArgument("give both partition and offset, or neither")
    return None


def _too_late(message_id: str, reason: str, outcome: Outcome) -> Conflict:
    return Conflict(f"event {quoted(message_id)} {reason}", details={"outcome": outcome})


def _unknown(topic: str, message_id: str, where: str = "") -> NotFound:
    return NotFound(
        f"topic {topic!r} has no event {quoted(message_id)}{where}",
        details={"outcome": "not_found"},
    )
