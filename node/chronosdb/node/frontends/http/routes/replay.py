"""The endpoint that replays stored events, page by page."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.client.replay.event import ReplayChunk
from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.stateless import ReplayPage
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Contains,
    Cursor,
    Event,
    Limit,
    MaxPayload,
    Name,
    Output,
    TimeRange,
    event_fields,
    rows_with,
    time_ms,
)
from chronosdb.node.frontends.http.paging import Chunk, Listing, Row, search_share, share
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
    newest_first: bool = False
    partition: m.PartitionId | None = None
    contains: Contains = ""
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES

    def __post_init__(self) -> None:
        if self.newest_first and self.by != "fired":
            raise InvalidArgument("newest_first needs by=fired")


class ReplayedEvent(Event):
    """A stored event with its latest due time. `fired_ts` is null unless the order is "fired".

    Likewise, `cancelled_ts` needs the order "cancelled".
    """

    fired_ts: int | None
    cancelled_ts: int | None


class ReplayedPage(Output):
    """A page of a replay. The replay is complete only when `next` is null."""

    events: list[ReplayedEvent]
    next: str | None


@routes.get("/topics/{topic}/replay", bulk=True)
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
    rows, nbytes = (
        search_share(partitions) if key or query.contains else share(query.limit, partitions)
    )
    credit = nbytes if query.newest_first else min(nbytes, rows * _TYPICAL_EVENT_BYTES)
    read_page = partial(_read_last, call, rows) if query.newest_first else call.session.read_replay
    scanned: set[int] = set()  # The partitions whose key index is of no use.

    async def read(index: int, place: m.ReplayPlace | None) -> Chunk[m.ReplayPlace, ReplayedEvent]:
        request = m.Replay.without_stream(
            topic, index, query.by, start=start, end=end, place=place, credit=credit
        )
        request = replace(request, key=None if index in scanned else key)
        page = await read_page(request)
        if not page.by_key:
            scanned.add(index)
        found: deque[Row[m.ReplayPlace, ReplayedEvent]] = deque()
        for frame in page.frames:
            events = ReplayChunk(frame, query.by, index)
            batch = EventBatch(frame.batch)
            for i in rows_with(batch, query.contains):
                if key is None or key == batch.key(i):
                    place = events.place_after(i, page.start)
                    order = 0 if query.by == "offset" else events.times[i]
                    convert = partial(_event, events, batch, i, query.max_payload)
                    row = Row(order, place, len(batch.body(i)), convert)
                    if query.newest_first:
                        row.order = -order
                        row.after = replace(place, until=place.at - 1, at=0)
                    found.append(row)
            if batch.count:
                place = events.place_after(batch.count - 1, page.start)
            await trio.lowlevel.checkpoint()
        if query.newest_first:
            found.reverse()
            below = replace(page.start, until=page.start.at, at=0)
            return Chunk(found, None if page.ended else below, replace(page.start, at=0))
        return Chunk(found, None if page.ended else place, page.start)

    return ReplayedPage(*await _LISTING.page(call, partitions, read, query.cursor, query.limit))


async def _read_last(call: Call, rows: int, request: m.Replay) -> ReplayPage:
    """Read up to `rows` fired events that end at the `until` of the request's place.

    The page has `ended` if no earlier event is in the request's range.
    """
    read = call.session.read_replay
    keyed, request = request, replace(request, key=None)
    # Retention may have deleted the oldest events since the previous page.
    first = (await read(replace(request, place=None, credit=1))).start
    until = first.until
    topic = first.topic
    if request.place is not None:
        until = min(until, request.place.until)
        topic = request.place.topic
    elif request.end is not None:
        until = (await read(replace(request, start=request.end, end=None, credit=1))).start.at
    if keyed.key is not None:
        whole = replace(keyed, place=m.ReplayPlace(until, first.at, 0, topic))
        if (page := await _read_last_of_key(call, whole)) is not None:
            return page
    while True:
        window = m.ReplayPlace(until, max(first.at, until - rows), 0, topic)
        page = await read(replace(request, place=window))
        positions = [at for frame in page.frames for at in frame.positions.cast("q")]
        if page.ended or rows == 1 or until - 1 in positions:
            return ReplayPage(page.start, page.frames, ended=window.at == first.at)
        rows = max(1, min(rows - 1, len(positions)))  # The window exceeded the request's credit.


async def _read_last_of_key(call: Call, request: m.Replay) -> ReplayPage | None:
    """Return the last page of a key's fired events, or None if the key index cannot serve them."""
    last = None
    while (page := await call.session.read_replay(request)).by_key:
        if page.frames or last is None:
            last = replace(page, ended=last is None)
        if page.ended:
            return last
        if not call.has_time:
            break
        after = page.frames[-1].positions.cast("q")[-1] + 1
        request = replace(request, place=replace(page.start, at=after))
    return None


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
        fired_ts=events.time_by("fired", i),
        cancelled_ts=events.time_by("cancelled", i),
    )
