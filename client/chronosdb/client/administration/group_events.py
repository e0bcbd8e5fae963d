"""Listing a group's running, retrying and failed jobs."""

from collections import deque
from collections.abc import AsyncIterator, Iterable

from msgspec.structs import replace

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import GroupEvent, page_events
from chronosdb.client.runtime.concurrency import PARTITIONS_AT_ONCE
from chronosdb.wire import messages as m
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.stories import MAX_GROUP_EVENTS
from chronosdb.wire.statuses import FAILURES
from chronosdb.wire.text import quoted


def listing_request(
    topic: str, group: str, state: str | None, status: str | Iterable[str] | None
) -> m.ListGroupEvents | m.ListJobs:
    """Return the request for the first page of partition 0, or raise InvalidArgument."""
    if state not in {None, "running", "retrying"}:
        advice = "; for failed jobs, pass status=" if state in FAILURES else ""
        raise InvalidArgument(f'state must be "running" or "retrying", not {quoted(state)}{advice}')
    if status is None:
        return m.ListGroupEvents(0, topic, 0, group, state, 0, MAX_GROUP_EVENTS)
    statuses = [status] if isinstance(status, str) else list(dict.fromkeys(status))
    if state is not None:
        raise InvalidArgument("give only one of state and status")
    if not statuses or not set(statuses) <= {"running", "retrying", *FAILURES}:
        raise InvalidArgument(
            f"status must be running, retrying, failed or lost, or several of them, not {status!r:.80}"
        )
    return m.ListJobs(0, topic, 0, group, statuses, 0, MAX_GROUP_EVENTS)


async def group_events(
    cluster: Cluster, first: m.ListGroupEvents | m.ListJobs, partitions: int
) -> AsyncIterator[GroupEvent]:
    """Yield the events of a `listing_request`, one partition after another."""

    def request(index: int, position: int = 0) -> m.PartitionRequest[m.GroupEventsPage]:
        return replace(first, partition=index, position=position)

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
