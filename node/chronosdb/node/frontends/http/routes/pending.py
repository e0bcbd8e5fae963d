"""Endpoints that list, count and change pending events by time range and key.

Every partition is asked, even for one key; see `chronosdb.wire.routing`.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any, Final

from msgspec.structs import asdict

from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call, each
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Affected,
    Contains,
    Cursor,
    Duration,
    Event,
    EventPage,
    Limit,
    MaxPayload,
    Name,
    Output,
    Time,
    TimeRange,
    column_fields,
    event_fields,
    rows_with,
)
from chronosdb.node.frontends.http.paging import Chunk, Listing, Row, search_share, share
from chronosdb.node.frontends.http.routes.events import new_due_ms
from chronosdb.wire import EventBatch, limits
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.pending import Place
from chronosdb.wire.messages.stories import WithdrawPlace

routes: Final = Routes("Events")

_LISTING: Final = Listing[Place](Place)
_WITHDRAWING: Final = Listing[WithdrawPlace](WithdrawPlace)
_MOVES_PER_PAGE: Final = 256


class PendingQuery(TimeRange):
    """A filter, and the page to return."""

    contains: Contains = ""
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class Selection(TimeRange):
    """The pending events due in [start, end), optionally of one key. Without a filter, set `all`."""

    all: bool = False
    dry_run: bool = False
    cursor: Cursor = ""

    def __post_init__(self) -> None:
        if not (self.all or self.dry_run) and {self.start, self.end, self.raw_key()} == {None}:
            raise InvalidArgument('give start, end or key, or "all": true for every pending event')


class BulkCancellation(Selection):
    """A selection of pending events. `queued` adds the due ones that no handler has started.

    `retries` adds those, and the events that wait for a retry.
    """

    queued: bool = False
    retries: bool = False


class Move(Selection):
    """A selection of pending events, and their new due time as one of `at` and `after`."""

    at: Time | None = None
    after: Duration | None = None


class Moved(Affected, kw_only=True):
    """The events moved. To continue, pass `next` as `cursor` and `schedule_ts` as `at`."""

    schedule_ts: int


class Count(Output):
    """The number of matching events."""

    count: int


@routes.get("/topics/{topic}/events", bulk=True)
async def list_events(call: Call, topic: Name, query: PendingQuery) -> EventPage:
    """List the pending events due in [start, end), in order of due time."""
    partitions = await call.partitions(Action.READ, topic)
    where = _where(call, query)
    rows, nbytes = search_share(partitions) if query.contains else share(query.limit, partitions)

    async def read(partition: int, after: Place | None) -> Chunk[Place, Event]:
        page = await call.session.list_pending(
            topic, partition, **where, after=after, limit=rows, page_bytes=nbytes
        )
        chunk = Chunk[Place, Event](deque(), page.next)
        if not page.batch:
            return chunk
        batch = EventBatch(page.batch)

        def event(i: int) -> Event:
            fields = event_fields(batch, i, query.max_payload) | column_fields(page, i)
            return Event(**fields, state="pending", partition=partition)

        offsets = page.offsets.cast("q")
        for i in rows_with(batch, query.contains):
            place = batch.due[i], offsets[i]
            chunk.rows.append(Row(place[0], place, len(batch.body(i)), partial(event, i)))
        return chunk

    return EventPage(*await _LISTING.page(call, partitions, read, query.cursor, query.limit))


@routes.get("/topics/{topic}/count")
async def count_events(call: Call, topic: Name, query: TimeRange) -> Count:
    """Count the pending events due in [start, end)."""
    partitions = await call.partitions(Action.READ, topic)
    count = partial(call.session.count_pending, topic, **_where(call, query))
    return Count(sum(await each(partitions, lambda partition: call.retry(count, partition))))


@routes.post("/topics/{topic}/cancel")
async def cancel_events(call: Call, topic: Name, body: BulkCancellation) -> Affected:
    """Cancel the matching pending events. With `dry_run`, only count them."""
    return await _cancel(call, topic, body, queued=body.queued, retries=body.retries)


async def _cancel(
    call: Call, topic: str, body: Selection, *, queued: bool = False, retries: bool = False
) -> Affected:
    partitions, result = await call.partitions(Action.CHANGE, topic), Affected()
    options = _where(call, body) | {"limit": limits.MAX_PAGE_ROWS, "dry_run": body.dry_run}

    async def cancel(partition: int, after: Place | None) -> Place | None:
        done = await call.session.cancel_where(topic, partition, **options, after=after)
        result.count += done.count
        return done.next

    async def withdraw(partition: int, after: WithdrawPlace | None) -> WithdrawPlace | None:
        method = call.session.withdraw_retries_where if retries else call.session.withdraw_where
        done = await method(topic, partition, **options, after=after)
        result.count += done.count
        return done.next

    if queued or retries:
        result.stop_at(await _WITHDRAWING.walk(call, partitions, withdraw, body.cursor))
    else:
        result.stop_at(await _LISTING.walk(call, partitions, cancel, body.cursor))
    return result


@routes.post("/topics/{topic}/reschedule")
async def reschedule_events(call: Call, topic: Name, body: Move) -> Moved:
    """Move the matching pending events to one time. With `dry_run`, only count them.

    An event is `skipped` if that time is past its expiry or the topic's `max_delay_ms`.
    """
    due = new_due_ms(body.at, body.after, now_ms := call.now_ms())
    target, (start, end) = now_ms if due is None else due, body.bounds(now_ms)
    if body.dry_run:
        return Moved(**asdict(await _cancel(call, topic, body)), schedule_ts=target)
    partitions, result = await call.partitions(Action.CHANGE, topic), Moved(schedule_ts=target)

    async def move(partition: int, after: Place | None) -> Place | None:
        # Step over the target time, where the moved events would be found again.
        is_before = after is None or after[0] < target
        done = await call.session.reschedule_where(
            topic,
            partition,
            start_ms=start if is_before else max(start, target + 1),
            end_ms=min(end, target) if is_before else end,
            key=body.raw_key(),
            after=None if after == (target, 0) else after,
            limit=_MOVES_PER_PAGE,
            due_ms=target,
        )
        result.count += done.count
        result.skipped += done.skipped
        return done.next or ((target, 0) if is_before else None)

    result.stop_at(await _LISTING.walk(call, partitions, move, body.cursor))
    return result


def _where(call: Call, selection: TimeRange) -> dict[str, Any]:
    start_ms, end_ms = selection.bounds(call.now_ms())
    return {"start_ms": start_ms, "end_ms": end_ms, "key": selection.raw_key()}
