"""Endpoints that get, cancel and reschedule an event by its id; see `chronosdb.wire.routing`."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeAlias, cast

from chronosdb.common import bulk
from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.api.operations.leaders import ChangeAt
from chronosdb.node.frontends.http.call import Call, each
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
from chronosdb.wire.event import check_message_id
from chronosdb.wire.messages.base import Count, PartitionId
from chronosdb.wire.routing import OUTCOMES, IdSearch, Outcome
from chronosdb.wire.text import quoted

routes: Final = Routes("Events")

_EVENT: Final = "/topics/{topic}/events/{message_id:path}"
#: URL parsers and proxies rewrite paths that hold "//" or "..", but leave a query alone.
_EVENT_BY_QUERY: Final = "/topics/{topic}/event"

#: Changes an event, given its topic, partition and id, and its key by name.
_Change: TypeAlias = Callable[..., Awaitable[Outcome]]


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
    kind = bulk.withdrawal(queued=query.queued, retries=query.retries, running=query.running)

    async def withdraw(*event: Any, **options: Any) -> Outcome:
        assert kind is not None
        return cast("Outcome", (await call.session.on_leader(kind(0, *event, **options))).outcome)

    cancel = withdraw if kind else call.session.cancel
    if place := place_of(query.partition, query.offset):
        raw_id = check_message_id(message_id)
        request = ChangeAt(
            topic, *place, raw_id, kind.reach if kind else "change", key=query.raw_key()
        )
        outcome = await _change_at(call, request)
    else:
        outcome = await _change(call, topic, message_id, query.raw_key(), cancel)
    if outcome == "already_fired":
        too_late = "ended" if query.running else "been started" if kind else "fired"
        raise _too_late(message_id, f"has already {too_late}", outcome)
    return Changed(message_id, outcome)


@routes.patch(_EVENT)
async def reschedule_event(
    call: Call, topic: Name, message_id: MessageId, query: Placed, body: NewTime
) -> Changed:
    """Change a pending event's due time. The status is 409 if it has fired or was cancelled."""
    due = new_due_ms(body.at, body.after, call.now_ms())
    due = NOW if due is None else due
    move = partial(call.session.reschedule, due_ms=due)
    if place := place_of(query.partition, query.offset):
        raw_id = check_message_id(message_id)
        request = ChangeAt(topic, *place, raw_id, "change", due, query.raw_key())
        outcome = await _change_at(call, request)
    else:
        outcome = await _change(call, topic, message_id, query.raw_key(), move)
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
    find = partial(_find, call, topic, message_id, key)
    if not (found := await call.routed(Action.READ, topic, find)):
        raise _unknown(topic, message_id)
    return found[0][0], call.partition_count, found[0][1]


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


async def _find(
    call: Call, topic: str, message_id: str, key: bytes | None, partitions: range
) -> list[tuple[int, m.GetReply]]:
    """Return the partition and the stored event of each match."""
    raw_id = check_message_id(message_id)
    count = len(partitions)
    search = IdSearch(key, raw_id, count)
    replies = {}

    async def ask(partition: int) -> None:
        reply = await call.retry(call.session.get, topic, partition, raw_id, partitions=count)
        if reply.state:
            replies[partition] = reply
            search.add(partition, EventBatch(reply.batch).key(0), is_old=reply.is_old)

    for some in search.rounds():
        await each(some, ask)
    return [(partition, replies[partition]) for partition in search.matches]


async def _change(
    call: Call,
    topic: str,
    message_id: str,
    key: bytes | None,
    change: _Change,
) -> Outcome:
    """Apply a change to each match, and return the outcome. Raises NotFound."""
    session = call.session
    raw_id = check_message_id(message_id)
    read = Permission(Action.READ, Resource(Kind.TOPIC, topic))

    async def change_in(partitions: range) -> list[Outcome]:
        if session.policy.allows(session.principal, read):
            targets = [p for p, _ in await _find(call, topic, message_id, key, partitions)]
        else:
            targets = IdSearch(key, raw_id, len(partitions)).unverified
        own = partial(change, partitions=len(partitions), key=key)
        return await each(targets, lambda p: call.retry(own, topic, p, raw_id))

    outcomes = await call.routed(Action.CHANGE, topic, change_in)
    outcome: Outcome = min(outcomes, key=OUTCOMES.index, default="not_found")
    if outcome == "not_found":
        raise _unknown(topic, message_id)
    return outcome


def place_of(partition: int | None, offset: int | None) -> tuple[int, int] | None:
    """Return the partition and the offset that a request names, if it names them."""
    if partition is not None and offset is not None:
        return partition, offset
    if partition is not None or offset is not None:
        raise InvalidArgument("give both partition and offset, or neither")
    return None


async def send_change(call: Call, request: ChangeAt) -> Outcome:
    """Have a partition's leader change the event at an offset."""
    return cast("Outcome", (await call.retry(call.session.on_leader, request)).outcome)


async def _change_at(call: Call, request: ChangeAt) -> Outcome:
    """Apply a change to the event at an offset, and return the outcome. Raises NotFound."""
    if (outcome := await send_change(call, request)) == "not_found":
        where = f" at offset {request.offset} of partition {request.partition}"
        raise _unknown(request.topic, request.message_id.decode(), where)
    return outcome


def _too_late(message_id: str, reason: str, outcome: Outcome) -> Conflict:
    return Conflict(f"event {quoted(message_id)} {reason}", details={"outcome": outcome})


def _unknown(topic: str, message_id: str, where: str = "") -> NotFound:
    return NotFound(
        f"topic {topic!r} has no event {quoted(message_id)}{where}",
        details={"outcome": "not_found"},
    )
