"""The client listener: accepts connections up to a limit and keeps track of them."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from chronosdb.node.frontends.native.connection import Connection
from chronosdb.node.monitoring.readings import Traffic
from chronosdb.node.runtime.environment import Listeners
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.scheduling.admission import Gate
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import OVERLOADED, Conflict, TlsError

logger = logging.getLogger(__name__)

#: Connections accepted even when file descriptors are scarce, so that an operator can connect.
_CONNECTIONS_MIN: Final = 8

_USE_TLS: Final = (
    "the node requires TLS; pass tls= to connect(), or --tls-ca FILE (CHRONOS_TLS_CA) to chronos"
)
#: The response to a client that sends plaintext to a TLS port.
TLS_REQUIRED: Final = Session(Role.SERVER).send(m.Failed(0, TlsError.code, _USE_TLS, True, {}))
_OVERLOADED: Final = Session(Role.SERVER).send(m.Closing(OVERLOADED))


class Server:
    """Accepts and serves native protocol connections."""

    def __init__(
        self, connect: Callable[[Stream], Connection], max_connections: int, gate: Gate
    ) -> None:
        self._gate = gate
        self._connect = connect
        self._max_connections = max_connections
        #: An ordered set, so that broadcasts are deterministic.
        self._connections: dict[Connection, None] = {}
        self._accepting = trio.CancelScope()
        #: Runs the connections; None unless new ones are accepted.
        self._nursery: trio.Nursery | None = None

    def traffic(self) -> Traffic:
        """Return the number of connections and their in-flight publish bytes."""
        inflight_bytes = sum(connection.inflight_bytes for connection in self._connections)
        return Traffic(len(self._connections), inflight_bytes)

    def leaders_changed(self, topics: frozenset[str]) -> None:
        """Announce leader changes to the clients that use `topics`."""
        for connection in self._connections:
            connection.leaders_changed(topics)

    async def run(self, listeners: Listeners) -> None:
        """Accept connections until `stop`, and return when the last connection has closed."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                with self._accepting:
                    await trio.serve_listeners(
                        self._admit, list(listeners), handler_nursery=nursery
                    )
            finally:
                self._nursery = None

    async def serve_relayed(self, stream: Stream, refusal: str) -> None:
        """Serve a client that another node relays like any other, unless there is a `refusal`."""
        ended = trio.Event()

        async def serve() -> None:
            try:
                await self._serve(stream)
            finally:
                ended.set()

        if refusal:
            await _dismiss(stream, m.Failed(0, Conflict.code, refusal, False, {}))
        elif self._nursery is None:
            await _dismiss(stream, m.Closing("it is starting or shutting down"))
        else:
            self._nursery.start_soon(serve)
            await ended.wait()

    def refuse(self) -> None:
        """Stop accepting connections."""
        self._accepting.cancel()

    def stop(self, reason: str) -> None:
        """Stop accepting connections and close the open ones, sending `reason` to each client."""
        self.refuse()
        for connection in self._connections:
            connection.close(reason)

    async def _admit(self, stream: Stream) -> None:
        """Serve a new connection in its turn. One that holds a scarce descriptor does not wait."""
        if not (stream.uses_reserved_descriptor() or await self._gate.admit_connection(stream)):
            stream.send_now(_OVERLOADED)  # With TLS this sends nothing, and so saves the handshake.
        elif not self._accepting.cancel_called:
            await self._serve(stream)

    async def _serve(self, stream: Stream) -> None:
        if len(self._connections) >= self._max_connections:
            await _reject(
                stream, f"{self._max_connections} connections are open, the limit (max_connections)"
            )
            return
        if len(self._connections) >= _CONNECTIONS_MIN and stream.uses_reserved_descriptor():
            await _reject(stream, "the node is near its limit of open files (ulimit -n)")
            return
        connection = self._connect(stream)
        self._connections[connection] = None
        try:
            await connection.run()
        except Exception:
            # A bug that affects one connection must not stop the node.
            logger.exception("closing a connection after an unexpected error")
        finally:
            del self._connections[connection]


async def _reject(stream: Stream, reason: str) -> None:
    logger.warning("refused a client connection: %s", reason)
    await _dismiss(stream, m.Closing(reason))


async def _dismiss(stream: Stream, message: m.Message) -> None:
    with trio.move_on_after(1), suppress(trio.BrokenResourceError):
        if stream.relayed_by():
            await stream.receive_some()  # The entry node copies nothing until it has sent Hello.
        await stream.send_all(Session(Role.SERVER).send(message))
    await trio.aclose_forcefully(stream)
