"""How the client goes through the pages of a topic's partitions."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

from msgspec.structs import replace

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.runtime.concurrency import PARTITIONS_AT_ONCE, each
from chronosdb.client.topics import Topics
from chronosdb.common import bulk
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict


async def walk(
    topics: Topics,
    topic: str,
    step: bulk.Step,
    *,
    is_dry: bool,
    key: bytes | None = None,
    at_once: int = PARTITIONS_AT_ONCE,
) -> None:
    """Call `step` for every page of each partition that may have `key`, in `at_once` at a time.

    Raises:
        Conflict: the topic was split during a dry run, which would then count some events twice.
    """

    async def visit(partitions: range) -> None:
        if is_dry and partitions.start:
            raise Conflict(f"topic {topic!r} was split during this dry run: repeat it")
        await walk_over(await topics.holding(topic, key, partitions), step, at_once)

    await topics.change_all(topic, visit)


async def walk_over(
    partitions: Sequence[int], step: bulk.Step, at_once: int = PARTITIONS_AT_ONCE
) -> None:
    """Call `step` for every page of some partitions, in `at_once` at a time."""

    async def finish(partition: int) -> None:
        after = await step(partition, None)
        while after is not None:
            after = await step(partition, after)

    await each(finish, partitions, at_once)


@dataclass(slots=True)
class RowsInTurn[T]:
    """An iterator over the rows of one partition after another. Their first pages are read ahead."""

    # Not an async generator, which callers that stop early would have to close.
    cluster: Cluster
    #: The request for partition 0 and position 0.
    first: m.ListDeadLetters | m.ListGroupEvents | m.ListJobs
    #: Returns the rows of a partition's page.
    decode: Callable[[int, Any], Iterable[T]]
    #: The partitions that are left to read, or until the iteration begins, a way to find them.
    partitions: range | Callable[[], Awaitable[range]]
    limit: int | None = None
    #: Where the first of those goes on, once it has begun.
    _position: int | None = None
    _first_pages: deque[Any] = field(default_factory=deque)
    _rows: deque[T] = field(default_factory=deque)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if not isinstance(self.partitions, range):
            self.partitions = await self.partitions()
        while self.limit != 0 and self.partitions and not self._rows:
            page = await self._next_page(self.partitions)
            self._rows += self.decode(self.partitions[0], page)
            self._position = page.next
            if page.next is None:
                self.partitions = self.partitions[1:]
        if self.limit == 0 or not self._rows:
            raise StopAsyncIteration
        self.limit = self.limit and self.limit - 1
        return self._rows.popleft()

    async def _next_page(self, left: range) -> Any:
        first: Any = self.first
        if self._position is not None:
            return await self.cluster.call(
                replace(first, partition=left[0], position=self._position)
            )
        if not self._first_pages:
            requests = [replace(first, partition=one) for one in left[:PARTITIONS_AT_ONCE]]
            self._first_pages += await self.cluster.call_each(requests)
        return self._first_pages.popleft()
