"""Listing the events that a group is running or will retry, and making retries due."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Iterable, Sequence
from uuid import UUID

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import GroupEvent, page_events
from chronosdb.client.runtime.concurrency import PARTITIONS_AT_ONCE
from chronosdb.client.topics import Topics
from chronosdb.wire import messages as m
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import MessageId, check_message_id
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS
from chronosdb.wire.messages.stories import MAX_GROUP_EVENTS
from chronosdb.wire.text import quoted


async def group_events(
    cluster: Cluster, topic: str, group: str, state: str | None, partitions: int
) -> AsyncIterator[GroupEvent]:
    """Yield a group's events in `state`, one partition after another."""
    if state not in {None, "running", "retrying"}:
        raise InvalidArgument(f'state must be "running" or "retrying", not {quoted(state)}')

    def request(index: int, position: int = 0) -> m.ListGroupEvents:
        return m.ListGroupEvents(0, topic, index, group, state, position, MAX_GROUP_EVENTS)

    first_pages: deque[m.GroupEventsPage] = deque()
    for index in range(partitions):
        if not first_pages:
            following = range(index, partitions)[:PARTITIONS_AT_ONCE]
            first_pages += await cluster.call_each(list(map(request, following)))
        page: m.GroupEventsPage | None = first_pages.popleft()
        while page is not None:
            events = page_events("fired", index, page)
            positions = checked_column("positions", page.positions, len(events))
            for row in zip(events, positions, page.outcomes, strict=True):
                yield GroupEvent(*row)
            page = None if page.next is None else await cluster.call(request(index, page.next))


async def retry_now(
    cluster: Cluster, topics: Topics, topic: str, group: str, ids: Iterable[MessageId] | None
) -> int:
    """Make a group's waiting retries due, all or those of `ids`, and return their number."""
    if isinstance(ids, str | bytes | UUID):
        raise TypeError("ids must be a list of ids, not one id")
    parts: Sequence[list[bytes] | None] = [None]
    if ids is not None:
        raw = list(dict.fromkeys(map(check_message_id, ids)))
        parts = [raw[at : at + MAX_RETRY_IDS] for at in range(0, len(raw), MAX_RETRY_IDS)]
    total = 0

    async def retry_in(partitions: range) -> None:
        nonlocal total
        requests = [m.RetryNow(0, topic, i, group, part, 0) for part in parts for i in partitions]
        while requests:
            replies = await cluster.call_each(requests)
            total += sum(reply.count for reply in replies)
            requests = [
                m.RetryNow(0, topic, request.partition, group, None, reply.next)
                for request, reply in zip(requests, replies, strict=True)
                if reply.next is not None
            ]

    await topics.change_all(topic, retry_in)
    return total
