"""The HTTP listener: accepts connections up to a limit, and runs their TLS handshakes."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

import trio

from chronosdb.node.frontends.http.connection import Connection, Port
from chronosdb.node.frontends.http.exchange import App, Remote
from chronosdb.node.frontends.http.pacing import Pacing
from chronosdb.node.frontends.http.parsing import Unparsable
from chronosdb.node.runtime import open_files
from chronosdb.node.runtime.addresses import split_address
from chronosdb.node.runtime.budget import Budget
from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.environment import address_in_errors
from chronosdb.node.runtime.socket_passing import peek
from chronosdb.node.runtime.streams import Stream, TcpListener, TcpStream, open_listeners
from chronosdb.node.runtime.timeouts import Timeouts
from chronosdb.node.tls.streams import AcceptedStream, Acceptor, TlsStream

logger = logging.getLogger(__name__)

_HANDSHAKE_S: Final = 5.0
#: That time passes in steps, so that a stall of the node costs a client only one of them.
_HANDSHAKE_STEPS: Final = 10
_ACCEPT_PAUSE_S: Final = 0.1
#: Eight times the limit on requests in progress.
_CONNECTIONS_MAX: Final = 32_768
_TLS_REQUIRED: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"this port requires TLS; use https://\n"
)

#: Passes a new connection to another process, or returns False to have it served here.
HandOver: TypeAlias = Callable[[TcpStream], Awaitable[bool]]


class Server:
    """Serves an application on one port."""

    def __init__(
        self,
        app: App,
        tls: Acceptor | None,
        idle_timeout_ms: int,
        output: Budget,
        clock: Clock,
        *,
        hand_over: HandOver | None = None,
        pacing: Pacing | None = None,
    ) -> None:
        idle = Timeouts(idle_timeout_ms / 1000)
        self._port = Port(app, output, idle, clock.system_ms, pacing)
        self._pacing = pacing
        self._tls = tls
        self._hand_over = hand_over
        self._connections = 0
        self._steps = Timeouts(_HANDSHAKE_S / _HANDSHAKE_STEPS)

    async def listen(
        self, address: str, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled, and report the bound address through `task_status`.

        Raises:
            OSError: the address cannot be bound.
        """
        listeners = [TcpListener(one) for one in await open_listeners(*split_address(address))]
        task_status.started(listeners[0].address)
        await self.run(listeners)

    async def start(self, nursery: trio.Nursery, address: object) -> str:
        """Run `listen` in a nursery, and return the bound address. An OSError names the address."""
        with address_in_errors(str(address)):
            bound: str = await nursery.start(self.listen, str(address))
        return bound

    async def run(self, listeners: Sequence[trio.abc.Listener[TcpStream]]) -> None:
        """Serve the connections of some listeners, until cancelled."""
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(self._accept, listener, nursery)

    async def serve(self, stream: Stream, scheme: str = "http") -> None:
        """Serve the requests on a stream. The caller closes it."""
        remote = Remote(scheme, stream.remote_host(), stream.certificate_name())
        connection = Connection(self._port, stream, remote)
        try:
            return await connection.run()
        except Unparsable:
            # Most nodes never need Hypercorn, and save its import.
            from chronosdb.node.frontends.http import fallback  # noqa: PLC0415
        return await fallback.serve(connection)

    async def _accept(self, listener: trio.abc.Listener[TcpStream], nursery: trio.Nursery) -> None:
        async with listener:
            while True:
                try:
                    stream = await listener.accept()
                except OSError as error:
                    logger.warning("cannot accept an HTTP connection: %s", error)
                    await trio.sleep(_ACCEPT_PAUSE_S)
                    continue
                if refusal := self._refusal(stream):
                    logger.warning("an HTTP connection was refused: %s", refusal)
                    stream.close()
                elif self._sheds(stream):
                    stream.close()
                else:
                    self._connections += 1
                    nursery.start_soon(self._run_connection, stream, name="HTTP connection")

    def _sheds(self, stream: TcpStream) -> bool:
        if (pacing := self._pacing) is None:
            return False
        if self._tls:
            return pacing.handshakes.refuses_connection(stream)
        return pacing.requests.is_shedding and pacing.refuses_first(stream)

    def _refusal(self, stream: TcpStream) -> str:
        if open_files.is_reserved(stream.raw_socket.fileno(), monitoring=True):
            return "too many open files"
        return f"{self._connections} are open" if self._connections >= _CONNECTIONS_MAX else ""

    async def _run_connection(self, stream: TcpStream) -> None:
        try:
            if self._hand_over is None or not await self._hand_over(stream):
                await (self._serve_tls(stream, self._tls) if self._tls else self.serve(stream))
        except* trio.BrokenResourceError:
            logger.debug("an HTTP connection broke")
        except* Exception as errors:  # noqa: BLE001 - keep serving other clients
            logger.warning("closing an HTTP connection after an unexpected error: %r", errors)
        finally:
            self._connections -= 1
            stream.close()

    async def _serve_tls(self, transport: TcpStream, tls: Acceptor) -> None:
        if self._pacing is not None:
            # The work comes with the client's first message, so its turn must not come earlier.
            if not transport.has_input():
                await peek(transport, 1, _HANDSHAKE_S)
            gate = self._pacing.handshakes
            if not (transport.has_input() and await gate.admit_connection(transport)):
                return
        async with AcceptedStream(transport, tls, _TLS_REQUIRED) as stream:
            with self._steps.move_on_after(_HANDSHAKE_STEPS) as timeout:
                is_encrypted = isinstance(await stream.handshake(), TlsStream)
            if not timeout.cancelled_caught:
                await self.serve(stream, "https" if is_encrypted else "http")
