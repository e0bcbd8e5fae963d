"""The endpoint that replays stored events, page by page."""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

import trio
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from chronosdb.client.replay.event import ReplayChunk
from chronosdb.common.merging import Chunk, Row
from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.leaders import MAX_RESULTS, FindFailures, ReadResults
from chronosdb.node.api.operations.stateless import ReplayPage
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Contains,
    Cursor,
    Event,
    EventFilter,
    Limit,
    MaxPayload,
    Name,
    Output,
    listed_fields,
    statuses_of,
    time_ms,
)
from chronosdb.node.frontends.http.paging import Lazy, Listing, search_share, share
from chronosdb.node.frontends.http.searching import matching_rows
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.replay import REPLAYED_STATES, ReplayBy
from chronosdb.wire.statuses import STATUSES

routes: Final = Routes("Events")

_LISTING: Final = Listing[m.ReplayPlace](m.ReplayPlace)
#: A replay is limited in bytes, so the size of a read is estimated from the events wanted.
_TYPICAL_EVENT_BYTES: Final = 256
_ROWS_PER_TURN: Final = 512


class ReplayQuery(EventFilter):
    """The order, the range and the page. With `by=offset`, `start` and `end` are offsets.

    With `by=fired`, `outcomes` adds each event's status, and `status` selects by it.
    """

    by: ReplayBy = "offset"
    newest_first: bool = False
    partition: m.PartitionId | None = None
    contains: Contains = ""
    outcomes: bool = False
    status: str | None = None
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES

    def __post_init__(self) -> None:
        if self.newest_first and self.by != "fired":
            raise InvalidArgument("newest_first needs by=fired")
        if self.has_outcomes and self.by != "fired":
            raise InvalidArgument("outcomes and status need by=fired")

    @property
    def has_outcomes(self) -> bool:
        return bool(self.outcomes or self.statuses)

    @property
    def statuses(self) -> list[str]:
        return statuses_of(self.status, STATUSES)

    @property
    def selects_failures(self) -> bool:
        """Whether it wants only jobs that `FindFailures` finds."""
        statuses = set(self.statuses or STATUSES)
        return statuses <= {"failed", "terminated", "lost"}


class ReplayedEvent(Event, kw_only=True):
    """A stored event with its latest due time. `fired_ts` is null unless the order is "fired".

    Likewise, `cancelled_ts` needs the order "cancelled". If groups differ in their `status`, this is
    the one that needs attention most. `reason` is the start of its last failure's.
    """

    fired_ts: int | None
    cancelled_ts: int | None
    reason: str | UnsetType = UNSET
    status: str | UnsetType = UNSET
    cause: str | UnsetType = UNSET


class ReplayedPage(Output):
    """A page of a replay. The replay is complete only when `next` is null."""

    events: list[ReplayedEvent]
    next: str | None


_Row: TypeAlias = Row[m.ReplayPlace, Lazy[ReplayedEvent]]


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
    is_search = key or query.contains or query.task or query.status
    rows, nbytes = search_share(partitions) if is_search else share(query.limit, partitions)
    credit = nbytes if query.newest_first else min(nbytes, rows * _TYPICAL_EVENT_BYTES)
    read_page = _reader(call, query, rows)
    scanned: set[int] = set()  # The partitions whose key index is of no use.

    async def read(
        index: int, place: m.ReplayPlace | None
    ) -> Chunk[m.ReplayPlace, Lazy[ReplayedEvent]]:
        request = m.Replay.without_stream(
            topic, index, query.by, start=start, end=end, place=place, credit=credit
        )
        request = replace(request, key=None if index in scanned else key)
        page = await read_page(request)
        if not page.by_key:
            scanned.add(index)
        found: deque[_Row] = deque()
        positions: list[int] = []
        place = page.start
        for frame in page.frames:
            events = ReplayChunk(frame, query.by, index)
            batch = EventBatch(frame.batch)
            for i in await matching_rows(batch, query.contains, query.task, key):
                found.append(_row(query, events, batch, i, page.start))
                positions += events.positions[i : i + 1]
                if not len(found) % _ROWS_PER_TURN:
                    await trio.lowlevel.checkpoint()
            if batch.count:
                place = events.place_after(batch.count - 1, page.start)
            await trio.lowlevel.checkpoint()
        if query.has_outcomes:
            found = await _with_outcomes(call, ReadResults(topic, index, positions), found, query)
        if query.newest_first:
            found.reverse()
            below = replace(page.start, until=page.start.at, at=0)
            return Chunk(found, None if page.ended else below, replace(page.start, at=0))
        return Chunk(found, None if page.ended else place, page.start)

    return ReplayedPage(*await _LISTING.page(call, partitions, read, query.cursor, query.limit))


def _reader(
    call: Call, query: ReplayQuery, rows: int
) -> Callable[[m.Replay], Awaitable[ReplayPage]]:
    """Choose how to read a partition's next events."""
    if query.selects_failures and query.raw_key() is None:
        return partial(_read_failures, call, query)
    return partial(_read_last, call, rows) if query.newest_first else call.session.read_replay


def _row(
    query: ReplayQuery, events: ReplayChunk, batch: EventBatch, i: int, first: m.ReplayPlace
) -> _Row:
    place = events.place_after(i, first)
    order = 0 if query.by == "offset" else events.times[i]
    if query.newest_first:
        order = -order
        place = replace(place, until=place.at - 1, at=0)
    convert = partial(_event, events, batch, i, query.max_payload)
    return Row(order, place, len(batch.body(i)), convert)


async def _with_outcomes(
    call: Call, request: ReadResults, rows: deque[_Row], query: ReplayQuery
) -> deque[_Row]:
    """Add their statuses to the rows at a request's positions, and keep those that are wanted."""
    kept = deque[_Row]()
    wanted = query.statuses
    for at in range(0, len(request.positions), MAX_RESULTS):
        some = replace(request, positions=request.positions[at : at + MAX_RESULTS])
        results = await call.session.on_leader(some)
        for (_, reason), status, cause in zip(
            results.rows, results.statuses, results.causes, strict=True
        ):
            row = rows.popleft()
            if not wanted or status in wanted:
                row.value = partial(
                    _explained, row.value, reason=reason, status=status, cause=cause
                )
                kept.append(row)
    return kept


def _explained(convert: Lazy[ReplayedEvent], **texts: str | None) -> ReplayedEvent:
    return replace(convert(), **{name: one for name, one in texts.items() if one})


async def _rest(call: Call, request: m.Replay) -> m.ReplayPlace:
    """Return the positions of the fired events that are left of a request's range."""
    read = call.session.read_replay
    # Retention may have deleted the oldest events since the previous page.
    rest = (await read(replace(request, key=None, place=None, credit=1))).start
    if (place := request.place) is not None:
        return m.ReplayPlace(min(rest.until, place.until), max(rest.at, place.at), 0, place.topic)
    if request.end is None:
        return rest
    after = await read(replace(request, key=None, start=request.end, end=None, credit=1))
    return replace(rest, until=after.start.at)


async def _read_last(call: Call, rows: int, request: m.Replay) -> ReplayPage:
    """Read up to `rows` fired events that end at the `until` of the request's place.

    The page has `ended` if no earlier event is in the request's range.
    """
    rest = await _rest(call, request)
    if request.key is not None and (
        page := await _read_last_of_key(call, replace(request, place=rest))
    ):
        return page
    return await _read_end_of(call, replace(request, key=None), rest, rows)


async def _read_end_of(call: Call, request: m.Replay, rest: m.ReplayPlace, rows: int) -> ReplayPage:
    """Read the last `rows` of some positions, or as many of the last as the credit allows."""
    while True:
        window = replace(rest, at=max(rest.at, rest.until - rows))
        page = await call.session.read_replay(replace(request, place=window))
        positions = [at for frame in page.frames for at in frame.positions.cast("q")]
        if page.ended or rows <= 1 or rest.until - 1 in positions:
            return ReplayPage(page.start, page.frames, ended=window.at == rest.at)
        rows = max(1, min(rows - 1, len(positions)))


async def _read_failures(call: Call, query: ReplayQuery, request: m.Replay) -> ReplayPage:
    """Read the next fired events that may have failed, and skip all others on the way to them."""
    rest = await _rest(call, request)
    found = await call.session.on_leader(
        FindFailures(request.topic, request.partition, rest.at, rest.until, query.newest_first)
    )
    if query.newest_first:
        rest = replace(rest, until=found.stop)
        return await _read_end_of(call, request, rest, found.stop - found.start)
    window = replace(rest, at=found.start, until=found.stop)
    page = await call.session.read_replay(replace(request, place=window))
    start = replace(rest, at=found.start if page.frames else found.stop)
    return ReplayPage(start, page.frames, ended=page.ended and found.stop >= rest.until)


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
    fields = listed_fields(batch, i, max_payload)
    fields["schedule_ts"] = (events.due or batch.due)[i]
    return ReplayedEvent(
        **fields,
        state=REPLAYED_STATES[events.states[i]],
        partition=events.partition,
        offset=events.offsets[i],
        published_ts=events.published[i],
        fired_ts=events.time_by("fired", i),
        cancelled_ts=events.time_by("cancelled", i),
    )
