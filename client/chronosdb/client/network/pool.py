"""The client's pool of connections to nodes.

One default connection goes to any reachable node. In a cluster, connections to other nodes are
opened on demand.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.default_connection import DefaultConnection
from chronosdb.client.network.dialer import Dialer
from chronosdb.client.network.node_connection import IDLE_S, NodeConnection
from chronosdb.client.network.retry import Retry
from chronosdb.client.network.routes import Routes
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire.errors import ChronosError, ConnectionLost, Overloaded

#: The limit on connections besides the default one.
MAX_NODE_CONNECTIONS: Final = 64
#: How long a request waits for a new connection before trying an alternative.
CONNECT_TIMEOUT_S: Final = 1.0

#: Receives a topic whose leaders changed and the connection that reported it.
LeadersCallback = Callable[[str, Connection], None]


class ConnectionPool:
    """A pool of connections keyed by node address. Its `run` method must run in the background."""

    def __init__(
        self, dialer: Dialer, retry: Retry, connection: Connection, tasks: TaskGroup
    ) -> None:
        self.client_name = dialer.hello.client
        self._dialer = dialer
        self._routes = Routes(dialer, self.open)
        self._retry = retry
        self._tasks = tasks
        #: Fires when a connection opens or fails.
        self.changed = Signal()
        self.on_leaders_changed: LeadersCallback = lambda _topic, _connection: None
        #: Called on reconnecting after all connections were lost.
        self.on_reconnect: Callable[[], None] = lambda: None
        #: False while connected to a standalone node.
        self.clustered = False
        self._default = DefaultConnection(self._routes, retry, connection, self._on_connect)
        #: Keyed by address. Invariant: `_sweep` runs while this is not empty.
        self._by_address: dict[str, NodeConnection] = {}
        #: The advertised addresses of all nodes.
        self._known: tuple[str, ...] = ()
        self._turn = 0
        #: A node to avoid for requests that any node can serve, or "".
        self._avoided = ""
        #: Once set, no further connections or tasks are started.
        self.closed = False

    async def run(self) -> None:
        """Keep the pool's default connection open, reconnecting as needed, until cancelled."""
        await self._default.run()

    async def close(self) -> None:
        """Close all connections gracefully. The caller must then cancel their background tasks."""
        self.closed = True
        async with anyio.create_task_group() as tasks:
            for entry in self._by_address.values():
                tasks.start_soon(entry.close)
            await self._default.close()

    def update_addresses(self, addresses: list[str]) -> None:
        """Replace the discovered node addresses. An empty list is ignored."""
        if addresses:
            self._known = tuple(addresses[:MAX_NODE_CONNECTIONS])
            self._dialer.known_addresses.update(addresses)

    @property
    def some(self) -> Connection | None:
        """An open connection to any node, if there is one."""
        return self._default.current or next(self.open(), None)

    def open(self) -> Iterator[Connection]:
        """Iterate over the open connections, the default one first."""
        currents = (entry.current for entry in self._by_address.values())
        return (found for found in (self._default.current, *currents) if found is not None)

    def others(self) -> list[str]:
        """Return the addresses of nodes without an open connection."""
        connected = {connection.welcome.address for connection in self.open()}
        return [address for address in self._known if address not in connected]

    def next_two(self, but: str) -> list[str]:
        """Return up to two nodes other than `but`, in rotation.

        They are far apart in the list of nodes, in which those of one machine are neighbours.
        """
        others = [address for address in self._known if address != but]
        self._turn += 1
        turns = (self._turn, self._turn + len(others) // 2)[: len(others)]
        return [others[turn % len(others)] for turn in turns]

    def is_failing(self, address: str) -> bool:
        """Tell whether the connection to a node has failed, and is still down."""
        entry = self._by_address.get(address)
        return entry is not None and entry.is_failing

    async def any(self) -> Connection:
        """Return a connection to any node, waiting for a reconnect attempt if none is open.

        Raises:
            ChronosError: see `DefaultConnection.connection`.
        """
        return await self._other() or self.some or await self._default.connection()

    def avoid(self, connection: Connection) -> None:
        """Mark this connection's node as failing, so that requests prefer other nodes."""
        self._avoided = connection.welcome.address

    async def _other(self) -> Connection | None:
        """Return a connection to a node other than the one marked as failing by `avoid`.

        Return None if no node is marked, or if no other node is reachable.
        """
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
        """Return the open connection to `address`, or start connecting and return None.

        Raises:
            ChronosError: the last attempt failed and its backoff has not elapsed.
        """
        if self.closed:
            raise client_closed()
        entry = self._by_address.get(address)
        if entry is None:
            first = self._default.current
            if first is not None and first.welcome.address == address:
                return first
            entry = self._add_node(address)
        return entry.reach()

    async def node(self, address: str) -> Connection:
        """Return a connection to the node at `address`. An empty address means any node.

        Raises:
            ChronosError: the node is unreachable.
        """
        if not address:
            return await self.any()
        while (connection := self.at(address)) is None:
            await self.changed.wait()
        return connection

    def _add_node(self, address: str) -> NodeConnection:
        """Add an unopened connection to `address`, or raise Overloaded if the pool is full."""
        if len(self._by_address) >= MAX_NODE_CONNECTIONS:
            raise Overloaded(
                f"the client has reached its limit of {MAX_NODE_CONNECTIONS} connections"
            )

        async def dial() -> Connection:
            return await self._dial(address)

        if not self._by_address:
            self._tasks.start_soon(self._sweep)
        entry = self._by_address[address] = NodeConnection(
            dial, self._retry, self._tasks, self.changed
        )
        return entry

    async def _dial(self, text: str) -> Connection:
        connection = await self._routes.to_node(text)
        self._on_connect(connection)
        return connection

    async def _sweep(self) -> None:
        """Close idle connections periodically."""
        while self._by_address:
            await anyio.sleep(IDLE_S / 2)
            for address, entry in [
                (a, entry) for a, entry in self._by_address.items() if entry.idle
            ]:
                del self._by_address[address]
                await entry.close(ConnectionLost("the connection was closed because it was idle"))

    def _on_connect(self, connection: Connection) -> None:
        """Adopt a new connection."""
        welcome = connection.welcome
        self._routes.note(connection)
        if self.clustered and self.some is None:
            self.on_reconnect()
        self.clustered = self.clustered or bool(welcome.address)
        connection.transfers = self._retry.transfers
        connection.on_leaders_changed = lambda topic: self.on_leaders_changed(topic, connection)
