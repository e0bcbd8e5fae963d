"""Endpoints that tell what became of fired events in each group, and make retries due."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, TypeAlias

from msgspec import Meta

from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.leaders import ChangeAt
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Affected,
    Cursor,
    Event,
    Input,
    Limit,
    MaxPayload,
    MessageId,
    Name,
    Output,
    column_fields,
    listed_fields,
    with_objects,
)
from chronosdb.node.frontends.http.openapi import object_type
from chronosdb.node.frontends.http.paging import Chunk, Listing, Row, share
from chronosdb.node.frontends.http.routes.events import (
    TargetLookup,
    find_one,
    place_of,
    reply_fields,
    send_change,
)
from chronosdb.node.frontends.http.routes.groups import GROUP
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import check_message_id
from chronosdb.wire.messages.base import Count, PartitionId
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS
from chronosdb.wire.messages.stories import MAX_GROUP_EVENTS, ActiveState
from chronosdb.wire.routing import Outcome

routes: Final = Routes("Stories")

_LISTING: Final = Listing[int](Count)

if TYPE_CHECKING:
    _Outcome: TypeAlias = dict[str, Any]
else:
    _Outcome = object_type(m.GroupOutcome)


class Story(Event):
    """An event, and once it has fired, its outcome in each group.

    It is `withdrawn` if no group receives it, including those that are created later.
    """

    position: int | None
    fired_ts: int | None
    withdrawn: bool
    groups: list[_Outcome]


class StoryLookup(TargetLookup, kw_only=True):
    """An event's id, and its key if known. `partition` and `offset` together name one of its events."""

    partition: PartitionId | None = None
    offset: Count | None = None


class GroupEvent(Event):
    """A running or retrying event. Its `outcome` has only the last failure."""

    position: int
    outcome: _Outcome


class GroupEventPage(Output):
    """A page of a group's events. The listing is complete only when `next` is null."""

    events: list[GroupEvent]
    next: str | None


class GroupEventQuery(Input):
    """The state to list (by default, both), the order, and the page to return."""

    state: ActiveState | None = None
    order: Literal["due", "longest"] = "due"
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES

    def __post_init__(self) -> None:
        if self.order == "longest" and self.state != "running":
            raise InvalidArgument("order=longest needs state=running")


class RetrySelection(Input):
    """The ids of events that wait for a retry. Otherwise set `all`.

    With a single id, `partition` and `offset` together name just one of its events.
    """

    ids: Annotated[list[MessageId | int], Meta(max_length=MAX_RETRY_IDS)] | None = None
    all: bool = False
    cursor: Cursor = ""
    partition: PartitionId | None = None
    offset: Count | None = None

    def __post_init__(self) -> None:
        if place_of(self.partition, self.offset) and len(self.ids or ()) != 1:
            raise InvalidArgument("partition and offset need exactly one id in ids")
        if self.all == (self.ids is not None):
            raise InvalidArgument('give either ids, or "all": true for every waiting retry')


@routes.get("/topics/{topic}/story")
async def get_story(call: Call, topic: Name, query: StoryLookup) -> Story:
    """Get an event with its outcome and its failed attempts in each group."""
    if place := place_of(query.partition, query.offset):
        partition = place[0]
        count = 0
    else:
        partition, count, _ = await find_one(call, topic, query.message_id, query.raw_key())
    raw_id = check_message_id(query.message_id)
    request = m.GetStory(0, topic, partition, raw_id, count, query.offset)
    story = request.check(await call.retry(call.session.on_leader, request))
    return Story(
        **reply_fields(topic, query.message_id, partition, story.event, query.max_payload),
        position=story.position,
        fired_ts=story.fired_ms,
        withdrawn=story.withdrawn,
        groups=with_objects(story.groups),
    )


@routes.get(GROUP + "/events")
async def list_group_events(
    call: Call, topic: Name, group: Name, query: GroupEventQuery
) -> GroupEventPage:
    """List the events that a group is running or will retry, earliest due time first.

    With `order=longest`, return the `limit` jobs that have run longest. `next` is then null unless
    the time ran out before all had been compared.
    """
    partitions = await call.partitions(Action.READ, topic)
    rows = min(share(query.limit, partitions)[0], MAX_GROUP_EVENTS)

    async def read(partition: int, position: int | None) -> Chunk[int, GroupEvent]:
        page = await call.session.on_leader(
            m.ListGroupEvents(0, topic, partition, group, query.state, position or 0, rows)
        )
        chunk = Chunk[int, GroupEvent](deque(), page.next)
        if not page.batch:
            return chunk
        batch = EventBatch(page.batch)
        positions = page.positions.cast("q")

        def event(i: int) -> GroupEvent:
            return GroupEvent(
                **listed_fields(batch, i, query.max_payload) | column_fields(page, i),
                state="fired",
                partition=partition,
                position=positions[i],
                outcome=with_objects(page.outcomes[i]),
            )

        for i, outcome in enumerate(page.outcomes):
            nbytes = len(batch.body(i)) + sum(len(one.traceback) for one in outcome.failures)
            chunk.rows.append(Row(batch.due[i], positions[i] + 1, nbytes, partial(event, i)))
        return chunk

    events, cursor = await _LISTING.page(call, partitions, read, query.cursor, query.limit)
    if query.order == "longest":
        # Keep as many as one page has held, which also bounds the size of their payloads.
        most = max(len(events), 1) if cursor else query.limit
        while cursor and call.has_time:
            more, cursor = await _LISTING.page(
                call, range(call.partition_count), read, cursor, query.limit
            )
            events = sorted([*events, *more], key=_started_ts)[:most]
        events.sort(key=_started_ts)
    return GroupEventPage(events, cursor)


def _started_ts(event: GroupEvent) -> int:
    """Order running jobs. One whose start is unknown has run since before a split."""
    return event.outcome["started_ts"] or 0


@routes.post(GROUP + "/retry")
async def retry_now(call: Call, topic: Name, group: Name, body: RetrySelection) -> Affected:
    """Make waiting retries due now. Their attempt counts do not change."""
    partitions = await call.partitions(Action.CHANGE, topic)
    result = Affected()
    ids = None if body.ids is None else [check_message_id(str(one)) for one in body.ids]

    async def step(partition: int, position: int | None) -> int | None:
        done = await call.session.on_leader(
            m.RetryNow(0, topic, partition, group, ids, position or 0)
        )
        result.count += done.count
        return done.next

    async def by_id(_topic: str, partition: int, *_: object, **__: object) -> Outcome:
        await step(partition, None)
        return "rescheduled" if result.count else "not_found"

    if ids and (place := place_of(body.partition, body.offset)):
        request = ChangeAt(topic, *place, ids[0], "retry", group=group)
        result.count = int(await send_change(call, request, by_id) == "rescheduled")
    else:
        result.stop_at(await _LISTING.walk(call, partitions, step, body.cursor))
    return result
