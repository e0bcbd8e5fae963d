"""The connections of a client: one to any node, always; one to each other node that is needed.

A node that is all there is (`Welcome.address` empty) is the any node, and there is no other. So a client
of one node has one connection, whatever it does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.default_connection import DefaultConnection
from chronosdb.client.network.dialer import Dialer
from chronosdb.client.network.known_addresses import address_of
from chronosdb.client.network.node_connection import IDLE_S, NodeConnection
from chronosdb.client.network.retry import Retry
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire.errors import ChronosError, ConnectionLost, Overloaded

#: Nodes with a connection at the same time, beside the first.
MAX_NODE_CONNECTIONS: Final = 64
#: How long a request that could go elsewhere waits for a node that was never called before.
CONNECT_TIMEOUT_S: Final = 1.0

#: Is told of a topic whose leaders have changed, by the node at the other end.
Heard = Callable[[str, Connection], None]


class ConnectionPool:
    """Connections by node. `run` must be running."""

    def __init__(
        self, dialer: Dialer, retry: Retry, connection: Connection, tasks: TaskGroup
    ) -> None:
        self._dialer = dialer
        self._retry = retry
        self._tasks = tasks
        #: Fires when a node can be reached, or cannot.
        self.changed = Signal()
        #: To whom what a connection says of leaders is handed on.
        self.on_leaders_changed: Heard = _ignore
        #: Is called when a node can be reached after none could.
        self.on_return: Callable[[], None] = _nothing
        self._cluster_id = connection.welcome.cluster_id
        #: Whether other nodes may lead what this one does not.
        self.clustered = False
        self._any = DefaultConnection(dialer, retry, connection, self._met)
        #: By address. Invariant: at most MAX_LANES; `_sweep` is running while there are any.
        self._lanes: dict[str, NodeConnection] = {}
        #: The addresses of all nodes, as nodes say them.
        self._known: tuple[str, ...] = ()
        #: The address of a node that could not do what any node can; "": there is none.
        self._avoided = ""
        #: The client is closed: no connection will be made, and no task begun.
        self.closed = False

    async def run(self) -> None:
        """Keep a connection to any node until cancelled."""
        await self._any.run()

    async def close(self) -> None:
        """Say goodbye to every node; cancel the tasks after this."""
        self.closed = True
        async with anyio.create_task_group() as tasks:
            for lane in self._lanes.values():
                tasks.start_soon(lane.close)
            await self._any.close()

    def learn(self, addresses: list[str]) -> None:
        """These are the nodes of the cluster now; without one, nothing is known."""
        if addresses:
            self._known = tuple(addresses[:MAX_NODE_CONNECTIONS])
            self._dialer.known_addresses.learn(addresses)

    @property
    def some(self) -> Connection | None:
        """An open connection to any node, if there is one."""
        return self._any.current or next(self.open(), None)

    def open(self) -> Iterator[Connection]:
        """The open connections, that to any node first."""
        lanes = (lane.current for lane in self._lanes.values())
        return (found for found in (self._any.current, *lanes) if found is not None)

    def others(self) -> list[str]:
        """The addresses of nodes without an open connection."""
        there = {connection.welcome.address for connection in self.open()}
        return [address for address in self._known if address not in there]

    async def any(self) -> Connection:
        """An open connection to any node; without one, what comes of the next attempt to make one.

        Raises:
            ChronosError: see `DefaultConnection.connection`.
        """
        return await self._other() or self.some or await self._any.connection()

    def avoid(self, connection: Connection) -> None:
        """Next time another node is to do what any node can: this one may be cut off from them."""
        self._avoided = connection.welcome.address

    async def _other(self) -> Connection | None:
        """A connection to another node than the one to avoid; None: there is none to avoid, or no other."""
        if not self._avoided:
            return None
        for connection in self.open():
            if connection.welcome.address != self._avoided:
                return connection
        for address in self.others():
            with suppress(ChronosError), anyio.move_on_after(CONNECT_TIMEOUT_S):
                return await self.node(address)
        self._avoided = ""
        return None

    def at(self, address: str) -> Connection | None:
        """The open connection to the node at `address`; None while it is being made.

        Raises:
            ChronosError: it could not be made, a moment ago.
        """
        if self.closed:
            raise client_closed()
        lane = self._lanes.get(address)
        if lane is None:
            first = self._any.current
            if first is not None and first.welcome.address == address:
                return first
            lane = self._new_lane(address)
        return lane.reach()

    async def node(self, address: str) -> Connection:
        """A connection to the node at `address`, "" for any node.

        Raises:
            ChronosError: it cannot be had now.
        """
        if not address:
            return await self.any()
        while (connection := self.at(address)) is None:
            await self.changed.wait()
        return connection

    def _new_lane(self, address: str) -> NodeConnection:
        if len(self._lanes) >= MAX_NODE_CONNECTIONS:
            raise Overloaded(f"this client has connections to {MAX_NODE_CONNECTIONS} nodes already")

        async def dial() -> Connection:
            return await self._dial(address)

        if not self._lanes:
            self._tasks.start_soon(self._sweep)
        lane = self._lanes[address] = NodeConnection(dial, self._retry, self._tasks, self.changed)
        return lane

    async def _dial(self, text: str) -> Connection:
        address = address_of(text)
        if address is None:
            raise ConnectionLost(f"a leader is said to be at {text!r}, which is no address")
        connection = await self._dialer.dial_one(address)
        found = connection.welcome.cluster_id
        if found != self._cluster_id:
            error = ConnectionLost(f"the node at {text} belongs to another cluster, {found}")
            await connection.discard(error)
            raise error
        self._met(connection)
        return connection

    async def _sweep(self) -> None:
        """Close what nobody uses any more."""
        while self._lanes:
            await anyio.sleep(IDLE_S / 2)
            for address, lane in [(a, lane) for a, lane in self._lanes.items() if lane.idle]:
                del self._lanes[address]
                await lane.close(ConnectionLost("the connection was closed: nobody used it"))

    def _met(self, connection: Connection) -> None:
        welcome = connection.welcome
        self._cluster_id = welcome.cluster_id
        if self.clustered and self.some is None:
            self.on_return()
        self.clustered = self.clustered or bool(welcome.address)
        connection.on_leaders_changed = lambda topic: self.on_leaders_changed(topic, connection)


def _ignore(_topic: str, _connection: Connection) -> None:
    """Nobody wants to know."""


def _nothing() -> None:
    """Nobody wants to know."""
