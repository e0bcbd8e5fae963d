"""The endpoint that replays stored events, page by page."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio

from chronosdb.client.replay.event import ReplayChunk
from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    MAX_PAGE_EVENTS,
    Cursor,
    Event,
    Limit,
    MaxPayload,
    Name,
    Output,
    TimeRange,
    event_fields,
    time_ms,
)
from chronosdb.node.frontends.http.paging import Chunk, Listing, Row, share
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.replay import REPLAYED_STATES, ReplayBy

routes: Final = Routes("Events")

_LISTING: Final = Listing[m.ReplayPlace](m.ReplayPlace)
#: A replay is limited in bytes, so the size of a read is estimated from the events wanted.
_TYPICAL_EVENT_BYTES: Final = 256


class ReplayQuery(TimeRange):
    """The order, the range and the page. With `by=offset`, `start` and `end` are offsets."""

    by: ReplayBy = "offset"
    partition: m.PartitionId | None = None
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class ReplayedEvent(Event):
    """A stored event with its latest due time. `fired_ts` is null unless the order is "fired"."""

    fired_ts: int | None


class ReplayedPage(Output):
    """A page of a replay. The replay is complete only when `next` is null."""

    events: list[ReplayedEvent]
    next: str | None


@routes.get("/topics/{topic}/replay")
async def replay(call: Call, topic: Name, query: ReplayQuery) -> ReplayedPage:
    """Read the events that were stored when the first page was requested, in any state.

    No group is affected. By "offset", partitions follow each other, and `start` and `end` are
    offsets. The other orders merge all partitions by that time.
    """
    partitions: Sequence[int] = await call.partitions(Action.READ, topic)
    if query.partition is not None:
        partitions = [query.partition]
    start, end = (_bound(query, name, call.now_ms()) for name in ("start", "end"))
    key = query.raw_key()
    rows, nbytes = share(MAX_PAGE_EVENTS if key else query.limit, partitions)
    credit = min(nbytes, rows * _TYPICAL_EVENT_BYTES)

    async def read(index: int, place: m.ReplayPlace | None) -> Chunk[m.ReplayPlace, ReplayedEvent]:
        # The key is filtered here, so that the cursor also advances past other keys.
        request = m.Replay(0, 0, topic, index, query.by, start, end, None, False, place, credit)
        page = await call.session.read_replay(request)
        found: deque[Row[m.ReplayPlace, ReplayedEvent]] = deque()
        for frame in page.frames:
            events, batch = ReplayChunk(frame, query.by, index), EventBatch(frame.batch)
            for i in range(batch.count):
                place = events.place_after(i, page.start)
                if key is None or key == batch.key(i):
                    order = 0 if query.by == "offset" else events.times[i]
                    convert = partial(_event, events, batch, i, query.max_payload)
                    found.append(Row(order, place, len(batch.body(i)), convert))
            await trio.lowlevel.checkpoint()
        return Chunk(found, None if page.ended else place, page.start)

    return ReplayedPage(*await _LISTING.page(call, partitions, read, query.cursor, query.limit))


def _bound(query: ReplayQuery, name: str, now_ms: int) -> int | None:
    value = getattr(query, name)
    if value is None or query.by != "offset":
        return time_ms(name, value, now_ms, bound=True)
    if not str(value).isdecimal():
        raise InvalidArgument(f"{name} must be an offset; for a time, add by=published")
    return int(value)


def _event(events: ReplayChunk, batch: EventBatch, i: int, max_payload: int) -> ReplayedEvent:
    return ReplayedEvent(
        **event_fields(batch, i, max_payload) | {"schedule_ts": (events.due or batch.due)[i]},
        state=REPLAYED_STATES[events.states[i]],
        partition=events.partition,
        offset=events.offsets[i],
        published_ts=events.published[i],
        fired_ts=events.fired[i] if events.fired else None,
    )
