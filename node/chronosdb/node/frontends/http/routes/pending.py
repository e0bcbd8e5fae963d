"""Endpoints that list, count and change pending events by time range and key.

A key can be in any partition, so all that may have it are asked; see `chronosdb.wire.routing`.
"""

from collections import deque
from functools import partial
from typing import Final

import trio
from msgspec.structs import asdict, replace

from chronosdb.common import bulk
from chronosdb.common.bulk import CancelPeriod, Overdue, check_cancel_id
from chronosdb.common.merging import Chunk, Row
from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.leaders import RescheduleEvents
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Affected,
    Contains,
    Cursor,
    Duration,
    Event,
    EventFilter,
    EventPage,
    Limit,
    MaxPayload,
    Name,
    Output,
    Time,
    TimeRange,
    column_fields,
    listed_fields,
    time_ms,
)
from chronosdb.node.frontends.http.paging import Lazy, Listing, search_share, share
from chronosdb.node.frontends.http.routes.events import new_due_ms
from chronosdb.node.frontends.http.searching import matching_rows
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.pending import Place
from chronosdb.wire.messages.replay import ReplayPlace
from chronosdb.wire.messages.selecting import CancelPlace, Reach, reach_of

routes: Final = Routes("Events")

_LISTING: Final = Listing[Place](Place)
_WITHDRAWING: Final = Listing[CancelPlace](CancelPlace)
_RESTORING: Final = Listing[ReplayPlace](ReplayPlace)
_MOVES_PER_PAGE: Final = 256


class PendingQuery(EventFilter):
    """A filter, and the page to return."""

    contains: Contains = ""
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class Selection(EventFilter):
    """The pending events due in [start, end), of one key and name if given. Otherwise set `all`."""

    all: bool = False
    dry_run: bool = False
    cursor: Cursor = ""

    def __post_init__(self) -> None:
        criteria = {self.start, self.end, self.raw_key(), self.task}
        if not (self.all or self.dry_run) and criteria == {None}:
            raise InvalidArgument(
                'give task, start, end or key, or "all": true for every pending event'
            )


class BulkCancellation(Selection):
    """A selection of pending events. `queued` adds the due ones that no handler has started.

    `retries` adds those, and the events that wait for a retry. `running` also stops the attempts
    that are running. To continue a cancel, pass its `cancel_id` with the cursor.
    """

    queued: bool = False
    retries: bool = False
    running: bool = False
    cancel_id: str | None = None


class Cancelled(Affected, kw_only=True):
    """The events cancelled. To undo that, restore with `cancel_id`, or else `since` and `until`."""

    since: int | None = None
    until: int | None = None
    cancel_id: str | None = None


class Restoration(TimeRange):
    """The events of the bulk cancel `cancel_id`, or all that were cancelled in [since, until).

    A key, and the due times [start, end), narrow the choice.
    If some are overdue by now, `overdue` must say whether to deliver them at once or skip them.
    """

    since: Time | None = None
    until: Time | None = None
    overdue: Overdue | None = None
    dry_run: bool = False
    cursor: Cursor = ""
    cancel_id: str | None = None

    def __post_init__(self) -> None:
        if self.since is None and self.cancel_id is None:
            raise InvalidArgument("give cancel_id or since")


class Restored(Affected, kw_only=True):
    """The events restored, and those `skipped`, which `left_alone` counts by reason.

    `searched_from` is the time at which the log begins, if retention has cut off the period.
    """

    left_alone: dict[str, int]
    searched_from: int | None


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
    wanted = _selector(call, query)
    rows, nbytes = search_share(partitions) if query.contains else share(query.limit, partitions)

    async def read(partition: int, after: Place | None) -> Chunk[Place, Lazy[Event]]:
        page = await call.session.on_leader(
            m.ListEvents(0, topic, partition, wanted, after, rows, nbytes)
        )
        chunk = Chunk[Place, Lazy[Event]](deque(), page.next)
        if not page.batch:
            return chunk
        batch = EventBatch(page.batch)

        def event(i: int) -> Event:
            fields = listed_fields(batch, i, query.max_payload) | column_fields(page, i)
            return Event(**fields, state="pending", partition=partition)

        offsets = page.offsets.cast("q")
        for i in await matching_rows(batch, query.contains):
            place = batch.due[i], offsets[i]
            chunk.rows.append(Row(place, place, len(batch.body(i)), partial(event, i)))
        return chunk

    key = query.raw_key()
    return EventPage(
        *await _LISTING.page(call, partitions, read, query.cursor, query.limit, key=key)
    )


@routes.get("/topics/{topic}/count")
async def count_events(call: Call, topic: Name, query: EventFilter) -> Count:
    """Count the pending events due in [start, end)."""
    partitions = await call.partitions(Action.READ, topic)
    wanted = _selector(call, query)

    while True:
        asked = await call.holding(wanted.key, partitions)
        count = await bulk.count(call.on_leaders, topic, wanted, asked)
        if not await call.was_split():
            return Count(count)
        partitions = range(call.partition_count)


@routes.post("/topics/{topic}/cancel")
async def cancel_events(call: Call, topic: Name, body: BulkCancellation) -> Cancelled:
    """Cancel the matching pending events. With `dry_run`, only count them."""
    reach = reach_of(queued=body.queued, retries=body.retries, running=body.running)
    return await _cancel(call, topic, body, reach, body.cancel_id)


async def _cancel(
    call: Call, topic: str, body: Selection, reach: Reach = "pending", cancel_id: str | None = None
) -> Cancelled:
    cancel_id = call.random.randbytes(16).hex() if cancel_id is None else check_cancel_id(cancel_id)
    partitions = await call.partitions(Action.CHANGE, topic)
    wanted = _selector(call, body, reach)

    async def walk(step: bulk.Step) -> str | None:
        if reach != "pending" or wanted.task:
            return await _WITHDRAWING.walk(call, partitions, step, body.cursor, key=wanted.key)

        # These cursors have a shorter form, which nodes of the previous release continue too.
        async def step_pending(partition: int, after: Place | None) -> Place | None:
            following = await step(partition, after and (False, *after))
            return (following[1], following[2]) if following else None

        return await _LISTING.walk(call, partitions, step_pending, body.cursor, key=wanted.key)

    period = CancelPeriod()
    count, cursor = await bulk.cancel(
        call.session.on_leader,
        walk,
        topic,
        wanted,
        dry_run=body.dry_run,
        cancel_id=cancel_id,
        period=period,
        now_s=trio.current_time,
    )
    result = Cancelled(count)
    result.stop_at(cursor)
    if not body.dry_run and period.until_ms:
        result.since = period.since_ms
        result.until = period.until_ms
        result.cancel_id = period.cancel_id
    return result


@routes.post("/topics/{topic}/restore")
async def restore_events(call: Call, topic: Name, body: Restoration) -> Restored:
    """Make cancelled events pending again, within the dedup window. With `dry_run`, only count them.

    They keep their ids, keys, content, due times and expiry. It is safe to repeat.
    """
    partitions = await call.partitions(Action.CHANGE, topic)
    now_ms = call.now_ms()
    result, cursor = await bulk.restore(
        call.session.on_leader,
        partial(_RESTORING.walk, call, partitions, cursor=body.cursor),
        cancel_id=None if body.cancel_id is None else check_cancel_id(body.cancel_id),
        since_ms=time_ms("since", body.since, now_ms, bound=True),
        until_ms=time_ms("until", body.until, now_ms, bound=True),
        topic=topic,
        selector=_selector(call, body),
        overdue=body.overdue,
        dry_run=body.dry_run,
        new_token=partial(call.random.randbytes, 16),
    )
    left = asdict(result)
    count = left.pop("restored")
    searched_from = left.pop("searched_from")
    restored = Restored(count, sum(left.values()), left_alone=left, searched_from=searched_from)
    restored.stop_at(cursor)
    return restored


@routes.post("/topics/{topic}/reschedule")
async def reschedule_events(call: Call, topic: Name, body: Move) -> Moved:
    """Move the matching pending events to one time. With `dry_run`, only count them.

    An event is `skipped` if that time is past its expiry or the topic's `max_delay_ms`.
    """
    due = new_due_ms(body.at, body.after, now_ms := call.now_ms())
    target = now_ms if due is None else due
    wanted = _selector(call, body)
    if body.dry_run:
        found = await _cancel(call, topic, body)
        return Moved(found.count, more=found.more, next=found.next, schedule_ts=target)
    partitions = await call.partitions(Action.CHANGE, topic)
    result = Moved(schedule_ts=target)

    async def move(partition: int, after: Place | None) -> Place | None:
        # Step over the target time, where the moved events would be found again.
        is_before = after is None or after[0] < target
        side = replace(
            wanted,
            start_ms=wanted.start_ms if is_before else max(wanted.start_ms, target + 1),
            end_ms=min(wanted.end_ms, target) if is_before else wanted.end_ms,
        )
        after = None if after == (target, 0) else after
        done = await call.session.on_leader(
            RescheduleEvents(topic, partition, side, after, _MOVES_PER_PAGE, target)
        )
        result.count += done.count
        result.skipped += done.skipped
        return done.next or ((target, 0) if is_before else None)

    result.stop_at(await _LISTING.walk(call, partitions, move, body.cursor, key=body.raw_key()))
    return result


def _selector(call: Call, selection: TimeRange, reach: Reach = "pending") -> m.Selector:
    task = selection.task if isinstance(selection, EventFilter) else None
    return m.Selector(
        None, selection.raw_key(), None, task, *selection.bounds(call.now_ms()), reach
    )
