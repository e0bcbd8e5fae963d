"""Requests to the node that can answer them.

What names a partition goes to the node that leads it; everything else to any node. Who leads is what
the nodes said last (`LeaderCache`), which may be out of date: a request that fails for that reason is the
reason to ask again (`MetadataRefresher`), and goes to the new leader within its one deadline. A client of a
single node does none of this: nobody leads anything by name there, and any node is the one there is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias, TypeVar

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection, RequestFactory
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import LeaderCache, Partition
from chronosdb.client.network.metadata_refresher import MetadataRefresher
from chronosdb.client.network.pool import CONNECT_TIMEOUT_S, ConnectionPool
from chronosdb.client.network.retry import Retry
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    ChronosError,
    Conflict,
    ConnectionLost,
    NotFound,
    NotLeader,
    Overloaded,
)

R = TypeVar("R")

#: While a partition has no leader, it is looked for this often at least: elections take about a second.
LOOK_S: Final = 0.25
#: A leader that has not answered within this time may be one no more; it is asked about.
DOUBT_S: Final = 1.0

#: A request under way: whom it was sent to, and its answer.
Asked: TypeAlias = tuple[Connection, ResponseFuture]


class Cluster:
    """The nodes as one: requests, each with one deadline over all its attempts."""

    def __init__(self, nodes: ConnectionPool, retry: Retry, tasks: TaskGroup) -> None:
        self.retry = retry
        self.leaders = LeaderCache()
        self._nodes = nodes
        self._refresher = MetadataRefresher(self.leaders, nodes, tasks)
        nodes.on_leaders_changed = self._refresher.told
        nodes.on_return = self.leaders.doubt

    @property
    def clustered(self) -> bool:
        """Whether there may be other nodes than the one that answers."""
        return self._nodes.clustered

    @property
    def closed(self) -> bool:
        """Whether the client is closed: nothing will be answered any more."""
        return self._nodes.closed

    # ---- requests ----------------------------------------------------------------------------

    async def call(
        self, ask: RequestFactory, expected: type[R], partition: Partition | None = None
    ) -> R:
        """The answer to one request, of the leader of `partition`, or without one of any node.

        It is asked again within the deadline where that may help.

        Raises:
            ChronosError: see `Retry.run`.
        """
        if partition is not None:
            return await self.finish(partition, ask, None, expected)
        return await self._by_any(lambda connection: connection.ask(ask).wait(expected))

    async def call_upgraded(self, level: int, ask: RequestFactory, expected: type[R]) -> R:
        """As `call`, to a node that supports feature level `level`. An older one would disconnect.

        Raises:
            Conflict: every reachable node is older.
        """

        async def once(connection: Connection) -> R:
            if connection.welcome.feature_level < level:
                connection = await self._find_upgraded(level, connection)
            return await connection.ask(ask).wait(expected)

        return await self._by_any(once)

    async def _find_upgraded(self, level: int, older: Connection) -> Connection:
        if self.clustered:
            reply = await older.ask(lambda r: m.DescribeCluster(r, None)).wait(m.ClusterReply)
            for node in reply.cluster.nodes:
                with suppress(ChronosError), anyio.move_on_after(CONNECT_TIMEOUT_S):
                    connection = await self.node(node.address)
                    if connection.welcome.feature_level >= level:
                        return connection
        raise Conflict(
            f"this request needs feature level {level}, and no reachable node supports it:"
            " upgrade ChronosDB on the nodes"
        )

    async def delete(self, ask: RequestFactory) -> None:
        """Have something deleted, by any node.

        Raises:
            NotFound: there is no such thing. It is no error after an attempt that may have done it.
            ChronosError: see `Retry.run`.
        """
        perhaps = False

        async def once(connection: Connection) -> None:
            nonlocal perhaps
            try:
                await connection.ask(ask).wait(m.Done)
            except NotFound:
                if not perhaps:
                    raise
            except ChronosError as error:
                perhaps = perhaps or not isinstance(error, Overloaded)
                raise

        await self._by_any(once)

    async def _by_any(self, once: Callable[[Connection], Awaitable[R]]) -> R:
        """What `once` has of any node; another one is asked next time if this one could not be used."""
        asked: Connection | None = None

        async def attempt() -> R:
            nonlocal asked
            asked = await self._nodes.any()
            return await once(asked)

        try:
            return await self.retry.run(attempt)
        except ChronosError as error:
            if error.retryable and asked is not None:
                self._nodes.avoid(asked)
            raise

    async def call_all(
        self, asks: Iterable[tuple[Partition, RequestFactory, int]], expected: type[R], budget: int
    ) -> list[R]:
        """The answers of the partitions' leaders to many requests, in order; each comes with its size.

        Requests are sent in order without waiting for answers, as long as those in flight are
        together no larger than `budget`; one at least. Each has a deadline of its own.

        Raises:
            ChronosError: of the first request that failed. Later ones may have succeeded.
        """
        answers: list[R] = []
        flying: deque[tuple[Partition, RequestFactory, Asked | None, int]] = deque()
        size, over = 0, False

        def unless_over(ask: RequestFactory, request: int) -> m.Message:
            # What waits for a slow line would else pile up there, when its callers are long gone.
            if over:
                raise ConnectionLost("nobody waits for an answer any more")
            return ask(request)

        async def land() -> int:
            partition, ask, asked, nbytes = flying.popleft()
            answers.append(await self.finish(partition, ask, asked, expected))
            return nbytes

        try:
            for partition, ask, nbytes in asks:
                while flying and size + nbytes > budget:
                    size -= await land()
                if self._nodes.clustered:
                    connection = self.open(partition) or await self._soon(partition)
                else:
                    connection = self._nodes.some
                asked = None
                if connection is not None:
                    asked = connection, connection.ask_late(partial(unless_over, ask))
                flying.append((partition, ask, asked, nbytes))
                size += nbytes
            while flying:
                await land()
        finally:
            over = True
        return answers

    # ---- connections -------------------------------------------------------------------------

    async def connection(self, partition: Partition) -> Connection:
        """A connection to the leader of a partition.

        Raises:
            ChronosError: there is none now.
        """
        while address := self.leaders.of(partition):
            # Anew each time: while we wait for one node another may become the leader.
            if (connection := self._nodes.at(address)) is not None:
                return connection
            await self._nodes.changed.wait()
        return await self._nodes.any()

    async def node(self, address: str) -> Connection:
        """A connection to the node at `address`; see `ConnectionPool.node`."""
        return await self._nodes.node(address)

    # ---- who leads ---------------------------------------------------------------------------

    def learn(self, reply: m.TopicReply) -> None:
        """A node has described a topic."""
        self._refresher.learn(reply)

    async def refresh(self, topic: str) -> None:
        """Find out who leads a topic's partitions now, if that can be done; see `MetadataRefresher.refresh`."""
        await self._refresher.refresh(topic)

    async def pause(self, partition: Partition, error: ChronosError, delay_s: float) -> None:
        """Wait before another attempt after `error`, and find out meanwhile where to make it."""
        if not self.clustered:
            await anyio.sleep(delay_s)
            return
        leaderless = not isinstance(error, Overloaded) or "leader" in error.details
        with anyio.move_on_after(min(delay_s, LOOK_S) if leaderless else delay_s):
            await self.leaders.changed.wait()
        if leaderless:
            await self.refresh(partition.topic)

    async def may_come(self, partition: Partition, error: NotFound) -> bool:
        """Whether a node that lacks a topic is only late: another one knows it."""
        if not self.clustered or error.details:
            return False
        await self.refresh(partition.topic)
        return partition.number < len(self.leaders.all(partition.topic))

    # ---- attempts ----------------------------------------------------------------------------

    async def answer(
        self, partition: Partition, asked: Connection, reply: ResponseFuture, expected: type[R]
    ) -> R:
        """The answer of the node behind `asked`, as long as it may be the one to give it.

        Raises:
            NotLeader: it is silent, and others say that it leads this partition no more.
            ChronosError: see `ResponseFuture.wait`.
        """
        if not self.clustered:
            return await reply.wait(expected)
        doubt_s = DOUBT_S
        while True:
            with anyio.move_on_after(doubt_s):
                return await reply.wait(expected)
            doubt_s = LOOK_S
            await self.refresh(partition.topic)
            leader = self.leaders.of(partition)
            if leader not in {"", asked.welcome.address} and not reply.resolved:
                raise NotLeader(
                    f"no answer of {asked.welcome.address}, which leads partition"
                    f" {partition.number} no more; the outcome is unknown"
                )

    def open(self, partition: Partition) -> Connection | None:
        """The open connection to a partition's leader, if there is one."""
        address = self.leaders.of(partition)
        if not address:
            return self._nodes.some
        with suppress(ChronosError):
            return self._nodes.at(address)
        return None

    async def _soon(self, partition: Partition) -> Connection | None:
        """As `open`, but waits for a connection that is just being made."""
        with suppress(ChronosError), anyio.move_on_after(CONNECT_TIMEOUT_S):
            return await self.connection(partition)
        return None

    async def finish(
        self, partition: Partition, ask: RequestFactory, first: Asked | None, expected: type[R]
    ) -> R:
        """The answer to one request; `first` is an attempt that is already under way."""
        attempts = iter((first,))

        async def attempt() -> R:
            asked = next(attempts, None)
            if self._nodes.clustered:
                try:
                    return await self._attempt(partition, ask, asked, expected)
                except NotFound as error:
                    error.retryable = await self.may_come(partition, error)
                    raise
            _, reply = asked or _asked(await self._nodes.any(), ask)
            return await reply.wait(expected)

        return await self.retry.run(attempt, partial(self.pause, partition))

    async def _attempt(
        self, partition: Partition, ask: RequestFactory, asked: Asked | None, expected: type[R]
    ) -> R:
        connection, reply = asked or _asked(await self.connection(partition), ask)
        try:
            return await self.answer(partition, connection, reply, expected)
        except (NotLeader, ConnectionLost) as error:
            elsewhere = self._elsewhere(partition, connection.welcome.address, error)
            if not elsewhere or not error.retryable:
                raise
            first = error
        connection, reply = _asked(await self._nodes.node(elsewhere), ask)
        try:
            return await self.answer(partition, connection, reply, expected)
        except Overloaded:
            if first.details.get("leader"):
                raise
            # That one does nothing; but the first may have.
            raise first from None

    def _elsewhere(self, partition: Partition, asked: str, error: ChronosError) -> str:
        """Which other node to ask without a wait, after `asked` has failed; "": none is known."""
        hint = error.details.get("leader")
        if isinstance(hint, str) and hint:
            # Who does not lead says who does. It may know better than we do, or worse.
            self._refresher.told(partition.topic)
            return hint
        leader = self.leaders.of(partition)
        return "" if leader == asked else leader


def _asked(connection: Connection, ask: RequestFactory) -> Asked:
    return connection, connection.ask(ask)
