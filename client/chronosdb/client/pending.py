"""Listing and counting pending events.

Every partition is asked, even for one key; see `chronosdb.wire.routing`.
"""

import heapq
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import StoredEvent, page_events
from chronosdb.client.runtime.concurrency import each
from chronosdb.client.topics import Topics
from chronosdb.common import bulk
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_PAGE_ROWS
from chronosdb.wire.messages.pending import Place

#: Page sizes are divided among the partitions, down to the per-partition minimums.
_PAGE_ROWS: Final = 1000
_PAGE_ROWS_MIN: Final = 16
_PAGE_BYTES: Final = 16 * 1024 * 1024
_PAGE_BYTES_MIN: Final = 64 * 1024


async def list_pending(
    cluster: Cluster, topics: Topics, topic: str, selector: m.Selector, partitions: int
) -> AsyncIterator[StoredEvent]:
    """Yield the matching unfired events, sorted by due time, then offset, then partition.

    Events are fetched one page per partition at a time, so the result is not a snapshot.
    """
    asked = await topics.holding(topic, selector.key, range(partitions))
    cursors = {index: _Cursor(cluster, topic, selector, index, len(asked)) for index in asked}
    heap: list[tuple[int, int, int, StoredEvent]] = []
    await each(lambda number: _push(heap, number, cursors[number]), asked)
    while heap:
        *_, number, event = heapq.heappop(heap)
        yield event
        await _push(heap, number, cursors[number])


async def count_pending(
    cluster: Cluster, topics: Topics, topic: str, selector: m.Selector, partitions: int
) -> int:
    """Count the matching pending events in all partitions."""
    asked = await topics.holding(topic, selector.key, range(partitions))
    return await bulk.count(cluster.call_each, topic, selector, asked)


class _Cursor:
    """A paging reader of one partition's pending events."""

    def __init__(
        self, cluster: Cluster, topic: str, selector: m.Selector, partition: int, partitions: int
    ) -> None:
        self._cluster = cluster
        self._request = partial(m.ListEvents, 0, topic, partition, selector)
        self._partition = partition
        self._limit = max(_PAGE_ROWS_MIN, _PAGE_ROWS // partitions)
        #: Pages double in size: the first rows come quickly, and a long listing takes few requests.
        self._limit_max = max(_PAGE_ROWS_MIN, MAX_PAGE_ROWS // partitions)
        self._page_bytes = max(_PAGE_BYTES_MIN, _PAGE_BYTES // partitions)
        self._rows: list[StoredEvent] = []
        self._after: Place | None = None
        self._more = True

    async def next(self) -> StoredEvent | None:
        """Return the next event, or None at the end."""
        while not self._rows and self._more:
            page = await self._cluster.call(
                self._request(self._after, self._limit, self._page_bytes)
            )
            self._rows = page_events("pending", self._partition, page)[::-1]
            self._after = page.next
            self._limit = min(2 * self._limit, self._limit_max)
            self._more = page.next is not None
        return self._rows.pop() if self._rows else None


async def _push(
    heap: list[tuple[int, int, int, StoredEvent]], number: int, cursor: _Cursor
) -> None:
    event = await cursor.next()
    if event is not None:
        heapq.heappush(heap, (event.schedule_ts, event.offset, number, event))
