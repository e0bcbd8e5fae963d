"""Listing and counting pending events.

Every partition is asked, even for one key; see `chronosdb.wire.routing`.
"""

from collections import deque
from collections.abc import AsyncIterator
from typing import Final

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import StoredEvent, page_events
from chronosdb.client.runtime.concurrency import each
from chronosdb.client.topics import Topics
from chronosdb.common import bulk
from chronosdb.common.merging import Chunk, Merge, Row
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
    limits = dict.fromkeys(asked, max(_PAGE_ROWS_MIN, _PAGE_ROWS // len(asked)))
    limit_max = max(_PAGE_ROWS_MIN, MAX_PAGE_ROWS // len(asked))
    nbytes = max(_PAGE_BYTES_MIN, _PAGE_BYTES // len(asked))

    async def read(partition: int, after: Place | None) -> Chunk[Place, StoredEvent]:
        limit = limits[partition]
        page = await cluster.call(m.ListEvents(0, topic, partition, selector, after, limit, nbytes))
        # Pages double in size: the first rows come quickly, and a long listing takes few requests.
        limits[partition] = min(2 * limit, limit_max)
        chunk = Chunk[Place, StoredEvent](deque(), page.next)
        for event in page_events("pending", partition, page):
            place = event.schedule_ts, event.offset
            chunk.rows.append(Row(place, place, 0, event))
        return chunk

    merge = Merge(dict.fromkeys(asked), read)
    await each(merge.fill, asked)
    while row := await merge.next():
        yield row.value


async def count_pending(
    cluster: Cluster, topics: Topics, topic: str, selector: m.Selector, partitions: int
) -> int:
    """Count the matching pending events in all partitions."""
    asked = await topics.holding(topic, selector.key, range(partitions))
    return await bulk.count(cluster.call_each, topic, selector, asked)
