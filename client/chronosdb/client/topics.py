"""Lookup of partition counts for routing."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotFound

T = TypeVar("T")


class Topics:
    """Topic metadata lookups, backed by the leader cache."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def partitions(self, name: str) -> int:
        """Return a topic's partition count, which is cached and may be stale.

        Raises:
            NotFound: no such topic.
        """
        return len(self._cluster.leaders.all(name)) or (await self.describe(name)).partitions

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

    async def routed(self, name: str, request: Callable[[int], Awaitable[T]]) -> T:
        """Call the function `request` with the topic's partition count, and return its result.

        If the topic was recreated with another count, `request` is called again with the new count.
        That is safe: anything the first call stored was deleted with the old topic, or is
        deduplicated by message id.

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
