"""Listing, counting and cancelling of pending events.

Every partition is asked, even for one key; see `chronosdb.wire.routing`.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

import anyio

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.restoring import CancelPeriod
from chronosdb.client.results import StoredEvent, page_events
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_PAGE_ROWS
from chronosdb.wire.messages.pending import Place

#: Page sizes are divided among the partitions, down to the per-partition minimums.
_PAGE_ROWS: Final = 1000
_PAGE_ROWS_MIN: Final = 16
_PAGE_BYTES: Final = 16 * 1024 * 1024
_PAGE_BYTES_MIN: Final = 64 * 1024


@dataclass(frozen=True, slots=True)
class PendingFilter:
    """A filter for pending events due in [start_ms, end_ms), optionally with one key."""

    topic: str
    start_ms: int
    end_ms: int
    key: bytes | None

    @property
    def criteria(self) -> tuple[int, int, bytes | None]:
        """The fields that select events in a request."""
        return self.start_ms, self.end_ms, self.key


async def list_pending(
    cluster: Cluster, selection: PendingFilter, partitions: int
) -> AsyncIterator[StoredEvent]:
    """Yield the matching unfired events, sorted by due time, then offset, then partition.

    Events are fetched one page per partition at a time, so the result is not a snapshot.
    """
    cursors = [_Cursor(cluster, selection, index, partitions) for index in range(partitions)]
    heap: list[tuple[int, int, int, StoredEvent]] = []
    for number, cursor in enumerate(cursors):
        await _push(heap, number, cursor)
    while heap:
        *_, number, event = heapq.heappop(heap)
        yield event
        await _push(heap, number, cursors[number])


async def count_pending(cluster: Cluster, selection: PendingFilter, partitions: int) -> int:
    """Count the matching pending events in all partitions."""
    requests = [
        m.CountPending(0, selection.topic, index, *selection.criteria)
        for index in range(partitions)
    ]
    return sum(reply.count for reply in await cluster.call_each(requests))


async def cancel_where(
    cluster: Cluster,
    selection: PendingFilter,
    partitions: int,
    *,
    dry_run: bool,
    withdraw: type[m.WithdrawWhere] | None,
    period: CancelPeriod,
    cancel_id: str,
) -> int:
    """Cancel the matching pending events, `withdraw` the fired ones, and return their number."""
    total, kind = 0, withdraw or m.CancelWhere
    for index in range(partitions):
        where = selection.topic, index, *selection.criteria
        after: Any = None  # Each kind of request has its own cursor.
        while True:
            sent_s = anyio.current_time()
            reply: m.CancelledWhere | m.WithdrawnWhere = await cluster.call(
                kind(0, *where, after, MAX_PAGE_ROWS, dry_run, cancel_id)
            )
            total += reply.count
            period.include(reply, sent_s, cancel_id)
            after = reply.next
            if after is None:
                break
    return total


class _Cursor:
    """A paging reader of one partition's pending events."""

    def __init__(
        self, cluster: Cluster, selection: PendingFilter, partition: int, partitions: int
    ) -> None:
        self._cluster = cluster
        self._selection = selection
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
            where = self._selection.topic, self._partition, *self._selection.criteria
            page = await self._cluster.call(
                m.ListPending(0, *where, self._after, self._limit, self._page_bytes)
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
