"""Lookup of partition counts for routing."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import anyio

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.common.bulk import FEW_PARTITIONS, may_hold
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.errors import ChronosError, Conflict, NotFound


@dataclass(slots=True)
class _Lookup:
    """A request for a topic that is not cached, for which concurrent calls wait."""

    done: anyio.Event = field(default_factory=anyio.Event)
    failure: m.Failed | None = None


class Topics:
    """Topic metadata lookups, backed by the leader cache."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lookups: dict[str, _Lookup] = {}

    async def partitions(self, name: str) -> int:
        """Return a topic's partition count, which is cached and may be stale.

        Raises:
            NotFound: no such topic.
        """
        if count := len(self._cluster.leaders.all(name)):
            return count
        if name in self._lookups:
            return await self._partitions_after(self._lookups[name], name)
        lookup = self._lookups[name] = _Lookup()
        try:
            return (await self.describe(name)).partitions
        except ChronosError as error:
            lookup.failure = to_failed(error)
            raise
        finally:
            del self._lookups[name]
            lookup.done.set()

    async def _partitions_after(self, lookup: _Lookup, name: str) -> int:
        """Use another call's lookup. If that fails, ask again for the rest of the timeout."""
        until_s = anyio.current_time() + self._cluster.retry.timeout_s
        await lookup.done.wait()
        if lookup.failure is None:  # It has succeeded, or its caller was cancelled.
            return len(self._cluster.leaders.all(name)) or (await self.describe(name)).partitions
        with anyio.CancelScope(deadline=until_s):
            return (await self.describe(name)).partitions
        raise to_error(lookup.failure)

    async def describe(self, name: str) -> m.TopicInfo:
        """Fetch a topic's current description, or raise NotFound."""
        request = m.DescribeTopic(0, name)
        try:
            reply = await self._cluster.call(request)
        except NotFound:
            if not self._cluster.clustered:
                raise
            # That node may be lagging. If the topic exists, its leader knows it.
            reply = await self._cluster.call(request, Partition(name, 0))
        self._cluster.update_topic(reply)
        return reply.topic

    async def routed[T](self, name: str, request: Callable[[int], Awaitable[T]]) -> T:
        """Call the function `request` with the topic's partition count, and return its result.

        If the topic was split, or recreated with another count, `request` is called again with the
        new count. That is safe: anything the first call stored is deduplicated by message id, or was
        deleted with the old topic.

        Raises:
            NotFound: no such topic.
            ChronosError: `request` failed.
        """
        delays_s = self._cluster.retry.delays_s()
        until_s = math.inf
        while True:
            partitions = await self.partitions(name)
            try:
                return await request(partitions)
            except NotFound as error:
                until_s = min(until_s, anyio.current_time() + self._cluster.retry.timeout_s)
                if anyio.current_time() >= until_s:
                    raise
                await self.renew(name, error)
            if await self.partitions(name) == partitions:
                # A node does not know the new topic yet.
                await anyio.sleep(next(delays_s))

    async def holding(self, name: str, key: bytes | None, partitions: range) -> Sequence[int]:
        """Return those of a topic's last `partitions` that may have a key, and always its home."""
        if key and len(partitions) > FEW_PARTITIONS:
            home = partition_for(key, b"", partitions.stop)
            request = m.LocateKey(0, name, key, partitions.stop)
            with suppress(NotFound):  # That leader may not know the topic yet.
                reply = await self._cluster.call(request, Partition(name, home))
                return may_hold(key, partitions, reply.absent)
        return partitions

    async def recount(self, name: str, partitions: int) -> int:
        """Return a topic's count after work on its `partitions`, which a split may have multiplied."""
        reply = await self._cluster.call(m.DescribeTopic(0, name), Partition(name, 0))
        return max(partitions, reply.topic.partitions)

    async def read_all[T](self, name: str, read: Callable[[int], Awaitable[T]]) -> T:
        """Call `read` with the partition count, and again if the topic is split meanwhile."""
        partitions = (await self.describe(name)).partitions
        while True:
            result = await read(partitions)
            if partitions == (partitions := await self.recount(name, partitions)):
                return result

    async def change_all(self, name: str, change: Callable[[range], Awaitable[object]]) -> None:
        """Call `change` with all partitions, and then with any that a split has added meanwhile."""
        done = 0
        partitions = (await self.describe(name)).partitions
        while done < partitions:
            await change(range(done, partitions))
            done = partitions
            partitions = await self.recount(name, done)

    async def listed[T](
        self, name: str, rows: Callable[[int], AsyncIterator[T]]
    ) -> AsyncIterator[T]:
        """Yield what `rows` yields for the partition count.

        Raises:
            Conflict: the topic was split meanwhile, so some rows may be missing.
        """
        partitions = (await self.describe(name)).partitions
        async for row in rows(partitions):
            yield row
        if partitions != await self.recount(name, partitions):
            raise Conflict(f"topic {name!r} was split during this listing: list it again")

    async def renew(self, name: str, error: NotFound) -> None:
        """Refresh a topic's cached partition count after a request failed with `error`.

        If the error was not caused by an outdated count, raise it again instead.

        Raises:
            NotFound: the topic does not exist.
        """
        if "partitions" not in error.details:
            self.forget(name)
            raise error
        await self.describe(name)

    def forget(self, name: str) -> None:
        """Remove a deleted topic from the cache."""
        self._cluster.leaders.forget(name)
