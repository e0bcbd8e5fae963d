"""Endpoints that tell what became of fired events in each group, and have jobs run again."""

from collections import deque
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, TypeAlias

import trio
from msgspec import Meta, Raw, defstruct
from msgspec.structs import fields

from chronosdb.client.results import story_of
from chronosdb.common import bulk
from chronosdb.common.arguments import span_ms
from chronosdb.common.id_walk import IdWalk
from chronosdb.common.merging import Chunk, Row
from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.groups import RerunJob
from chronosdb.node.api.operations.stateless import MAX_WAIT_MS
from chronosdb.node.api.operations.waiting import WatchEnd
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Affected,
    Cursor,
    Duration,
    Event,
    Input,
    Limit,
    MaxPayload,
    MessageId,
    Name,
    Output,
    column_fields,
    listed_fields,
    statuses_of,
    with_objects,
)
from chronosdb.node.frontends.http.openapi import object_type
from chronosdb.node.frontends.http.paging import Lazy, Listing, share
from chronosdb.node.frontends.http.routes.events import (
    TargetLookup,
    place_of,
    reply_fields,
)
from chronosdb.node.frontends.http.routes.groups import GROUP
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire import EventBatch, limits
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound
from chronosdb.wire.event import check_message_id
from chronosdb.wire.messages.base import Count, PartitionId
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS
from chronosdb.wire.messages.stories import MAX_GROUP_EVENTS, ActiveState
from chronosdb.wire.statuses import FAILURES

routes: Final = Routes("Stories")

_LISTING: Final = Listing[int](Count)
#: The fields of an outcome that hold JSON text, and are shown as the values that it stands for.
_VALUES: Final = ("result_json", "progress_json")
_LISTED: Final = ("running", "retrying", *FAILURES)

if TYPE_CHECKING:
    _Outcome: TypeAlias = dict[str, Any]
else:
    _Outcome = defstruct(
        "GroupOutcome",
        [
            (one.name.removesuffix("_json"), Raw if one.name in _VALUES else one.type)
            for one in fields(object_type(m.GroupOutcome))
        ],
        namespace={"__doc__": "What became of a fired event in one consumer group."},
    )


class Story(Event):
    """An event, and once it has fired, its outcome in each group.

    It is `withdrawn` if no group receives it, including those that are created later.
    """

    position: int | None
    fired_ts: int | None
    withdrawn: bool
    groups: list[_Outcome]
    status: str | None
    has_ended: bool


class StoryLookup(TargetLookup, kw_only=True):
    """An event's id, and its key if known. `partition` and `offset` together name one of its events."""

    partition: PartitionId | None = None
    offset: Count | None = None
    group: Name | None = None
    wait: Duration | None = None


class GroupEvent(Event):
    """An event in a listing of a group's jobs. Its `outcome` has only the last failure."""

    position: int
    outcome: _Outcome


class GroupEventPage(Output):
    """A page of a group's events. The listing is complete only when `next` is null."""

    events: list[GroupEvent]
    next: str | None


class GroupEventQuery(Input):
    """The state (by default, both) or the statuses to list, the order, and the page to return."""

    state: ActiveState | None = None
    status: str | None = None
    order: Literal["due", "longest"] = "due"
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES

    def __post_init__(self) -> None:
        if self.state and self.status is not None:
            raise InvalidArgument("give only one of state and status")
        if self.order == "longest" and (self.state or self.status) != "running":
            raise InvalidArgument("order=longest needs state=running or status=running")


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


class FailedEvent(Input):
    """A fired event, by its id and its place. With `group`, only its job in that group counts."""

    message_id: MessageId
    partition: PartitionId
    offset: Count
    group: Name | None = None


class Rerun(Output):
    """An event that has failed, and the groups that now run it again."""

    message_id: str
    partition: int
    offset: int
    groups: list[str]
    duplicate: bool


@routes.get("/topics/{topic}/story", timeout_s=MAX_WAIT_MS / 1000 + 30)
async def get_story(call: Call, topic: Name, query: StoryLookup) -> Story:
    """Get an event with its outcome and its failed attempts in each group.

    With `wait`, the response comes once the job `has_ended`, the time is up, or the node stops.
    """
    end_s = trio.current_time() + span_ms("wait", query.wait or 0, MAX_WAIT_MS) / 1000
    backoff = Backoff(0.02, 0.5)
    while True:
        # Many waiters can wake together, each for a large result.
        with await call.session.output.turn() if query.wait else nullcontext():
            partition, reply = await _read_story(call, topic, query)
            left_ms = int((end_s - trio.current_time()) * 1000)
            if reply.has_ended or left_ms <= 0 or call.is_stopping:
                return _story(topic, query, partition, reply)
        raw_id = check_message_id(query.message_id)
        watch = WatchEnd(topic, partition, reply.event.offset, raw_id, query.group, left_ms)
        del reply
        with call.waiting():
            # Limit the rounds of a wait that keeps being woken or refused, as in a failover.
            next_s = min(end_s, trio.current_time() + backoff.next_s())
            try:
                await call.session.await_end(watch)
            except ChronosError as error:
                if not error.retryable:
                    raise
                drop_frames(error)
            await trio.sleep_until(next_s)


async def _read_story(call: Call, topic: str, query: StoryLookup) -> tuple[int, m.StoryReply]:
    """Return an event's partition and its story."""
    place = place_of(query.partition, query.offset)
    read = partial(IdWalk.find_story, place=place, group=query.group)
    found = await call.walk_id(Action.READ, topic, (query.message_id, query.raw_key()), read)
    return found or (0, m.StoryReply(0, m.GetReply(0, "")))


def _story(topic: str, query: StoryLookup, partition: int, reply: m.StoryReply) -> Story:
    story = story_of(partition, reply)
    return Story(
        **reply_fields(topic, query.message_id, partition, reply.event, query.max_payload),
        position=reply.position,
        fired_ts=reply.fired_ms,
        withdrawn=reply.withdrawn,
        groups=list(map(_shown, reply.groups)),
        status=story.status if story else None,
        has_ended=reply.has_ended,
    )


def _shown(outcome: m.GroupOutcome) -> _Outcome:
    shown: _Outcome = with_objects(outcome)
    for name in _VALUES:
        shown[name.removesuffix("_json")] = Raw(shown.pop(name) or "null")
    return shown


@routes.get(GROUP + "/events")
async def list_group_events(
    call: Call, topic: Name, group: Name, query: GroupEventQuery
) -> GroupEventPage:
    """List the events that a group is running or will retry, or its failed and lost jobs.

    The earliest due time comes first. With `order=longest`, return the `limit` jobs that have run
    longest. `next` is then null unless the time ran out before all had been compared.
    """
    partitions = await call.partitions(Action.READ, topic)
    rows = min(share(query.limit, partitions)[0], MAX_GROUP_EVENTS)
    statuses = statuses_of(query.status, _LISTED)

    async def read(partition: int, position: int | None) -> Chunk[int, Lazy[GroupEvent]]:
        page = await call.session.on_leader(
            m.ListJobs(0, topic, partition, group, statuses, position or 0, rows)
            if statuses
            else m.ListGroupEvents(0, topic, partition, group, query.state, position or 0, rows)
        )
        chunk = Chunk[int, Lazy[GroupEvent]](deque(), page.next)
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
                outcome=_shown(page.outcomes[i]),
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
    if body.ids and (place := place_of(body.partition, body.offset)):
        retry = partial(IdWalk.change, place=place, due_ms=NOW, reach="retries", group=group)
        outcome = await call.walk_id(Action.CHANGE, topic, (str(body.ids[0]), None), retry)
        return Affected(int(outcome == "rescheduled"))
    ids = None if body.ids is None else [check_message_id(str(one)) for one in body.ids]
    partitions = await call.partitions(Action.CHANGE, topic)
    walk = partial(_LISTING.walk, call, partitions, cursor=body.cursor)
    count, cursor = await bulk.retry_now(call.session.on_leader, walk, topic, group, ids)
    result = Affected(count)
    result.stop_at(cursor)
    return result


@routes.post("/topics/{topic}/rerun")
async def run_again(call: Call, topic: Name, body: FailedEvent) -> Rerun:
    """Run a job again in each group in which it has failed or was lost. It stays the same job.

    A job that runs again already, or has done so, is left alone. One that has never failed, or was
    purged or cancelled, gives 409.
    """

    async def run_in(partition: int) -> Rerun:
        place = partition, body.offset
        request = RerunJob(topic, *place, check_message_id(body.message_id), body.group)
        groups = await call.retry(call.session.rerun, request)
        return Rerun(body.message_id, *place, groups, duplicate=not groups)

    try:
        return await run_in(body.partition)
    except NotFound:  # A split may have moved it.
        find = partial(IdWalk.find_story, place=(body.partition, body.offset), group=body.group)
        found = await call.walk_id(Action.READ, topic, (body.message_id, None), find)
        if found is None or found[0] == body.partition:
            raise
    return await run_in(found[0])
