"""How many partitions topics have: what is published, or asked for by its id, is routed by that."""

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
    """Topics by name, as the nodes last described them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def partitions(self, name: str) -> int:
        """How many partitions the topic has; asks a node only the first time, so it may be out of date.

        Raises:
            NotFound: no such topic.
        """
        return len(self._cluster.leaders.all(name)) or (await self.describe(name)).partitions

    async def describe(self, name: str) -> m.TopicInfo:
        """The topic as it is now; raises NotFound."""

        def ask(request: int) -> m.Message:
            return m.DescribeTopic(request, name)

        try:
            reply = await self._cluster.call(ask, m.TopicReply)
        except NotFound:
            if not self._cluster.clustered:
                raise
            # That node may not have heard of it yet. Who leads it has, if there is one.
            reply = await self._cluster.call(ask, m.TopicReply, Partition(name, 0))
        self._cluster.learn(reply)
        return reply.topic

    async def routed(self, name: str, request: Callable[[int], Awaitable[T]]) -> T:
        """What `request` returns, given how many partitions the topic has.

        A topic may be deleted and made anew with another number of them. What was routed by the old one
        is refused by the nodes, and `request` is called again: all it may have done is gone with the
        old topic, or is found by its ids.

        Raises:
            NotFound: no such topic.
            ChronosError: that of `request`.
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
                # One of the nodes has not heard of the new topic yet.
                await anyio.sleep(next(delays_s))

    async def renew(self, name: str, error: NotFound) -> None:
        """Ask for a topic again that, says `error`, has another number of partitions.

        Raises:
            NotFound: `error`, which says that there is no such topic; or there is none any more.
        """
        if "partitions" not in error.details:
            self.forget(name)
            raise error
        await self.describe(name)

    def forget(self, name: str) -> None:
        """There is no such topic any more."""
        self._cluster.leaders.forget(name)
