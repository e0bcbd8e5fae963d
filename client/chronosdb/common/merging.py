"""Merges the sorted listings of a topic's partitions, for the client and the HTTP API."""

import heapq
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from chronosdb.wire.messages import ReplayPlace


@dataclass(slots=True)
class Row[Place, T]:
    """One event of a listing, with its sort key and the resume point that follows it."""

    order: int | tuple[int, int]
    after: Place
    nbytes: int
    value: T


@dataclass(slots=True)
class Chunk[Place, T]:
    """Consecutive rows of a partition, and where its listing continues (None at the end)."""

    rows: deque[Row[Place, T]]
    next: Place | None
    #: The resume point before the first row, if a listing must remember where it began.
    start: Place | None = None


class Merge[Place, T]:
    """The rows of some partitions, sorted by their `order` and then by partition.

    `places` has the resume point of each partition, where None is its start. The merge moves them
    past the rows that it returns, and removes those of finished partitions.
    """

    def __init__(
        self,
        places: dict[int, Place | None],
        read: Callable[[int, Place | None], Awaitable[Chunk[Place, T]]],
        has_time: Callable[[], bool] = lambda: True,
    ) -> None:
        self._places = places
        self._read = read
        self._has_time = has_time
        self._heap: list[tuple[Any, int, Chunk[Place, T]]] = []
        #: The partitions whose next row is unknown.
        self._unread = set(places)

    async def fill(self, partition: int) -> None:
        """Read until a partition's next row is known, or the time is up.

        Begin with a call for each partition. Those may run concurrently.
        """
        while True:
            chunk = await self._read(partition, self._places[partition])
            self._places[partition] = chunk.start or self._places[partition]
            self._unread.remove(partition)
            self._queue(partition, chunk)
            if partition not in self._unread or not self._has_time():
                return

    async def next(self) -> Row[Place, T] | None:
        """Return the next row. Return None at the end, or if there is no time to find it."""
        if self._unread and self._has_time():
            await self.fill(min(self._unread))
        if self._unread or not self._heap:
            return None
        _, partition, chunk = heapq.heappop(self._heap)
        row = chunk.rows.popleft()
        self._places[partition] = row.after
        self._queue(partition, chunk)
        return row

    def _queue(self, partition: int, chunk: Chunk[Place, T]) -> None:
        if chunk.rows:
            heapq.heappush(self._heap, (chunk.rows[0].order, partition, chunk))
        elif chunk.next is None:
            del self._places[partition]
        else:
            self._places[partition] = chunk.next
            self._unread.add(partition)


def inherited(places: dict[int, Any], before: int, after: int) -> dict[int, Any]:
    """Return the resume points after a split from `before` to `after` partitions.

    A new partition's log begins as a copy of the one that it was split from, so that one's place is
    valid in it.
    """

    def inherit(place: Any) -> Any:
        return place.in_any_topic() if isinstance(place, ReplayPlace) else place

    return {i: inherit(places[i % before]) for i in range(after) if i % before in places}
