"""The HTTP server."""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, Final, TypeAlias, cast

import hypercorn.protocol
import hypercorn.trio.run
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config as HypercornConfig
from hypercorn.events import Closed, Event, RawData
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from typing_extensions import override

from chronosdb.node.frontends.http.asgi import App
from chronosdb.node.frontends.http.sending import within_budget
from chronosdb.node.runtime import open_files
from chronosdb.node.runtime.addresses import split_address
from chronosdb.node.runtime.budget import Budget
from chronosdb.node.runtime.streams import TcpStream, open_listeners
from chronosdb.node.tls.streams import AcceptedStream, Acceptor, TlsStream

logger = logging.getLogger(__name__)

#: A client that takes longer to read a response is disconnected.
_SEND_TIMEOUT_S: Final = 30.0
_HANDSHAKE_S: Final = 5.0
#: Eight times the limit on requests in progress.
_CONNECTIONS_MAX: Final = 32_768
_TLS_REQUIRED: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"this port requires TLS; use https://\n"
)

HandOver: TypeAlias = Callable[[trio.SocketStream], Awaitable[bool]]


class _Config(HypercornConfig):
    #: Used instead of Hypercorn's TLS, which cannot reload a certificate.
    tls: Acceptor | None = None
    connections = 0
    #: Passes a new connection to another process, or returns False to have it served here.
    hand_over: HandOver | None = None


class _HypercornStream:
    """Presents a connection to Hypercorn as if it were one of trio's socket or SSL streams."""

    def __init__(self, stream: AcceptedStream, transport: TcpStream, *, encrypted: bool) -> None:
        self.send_all = stream.send_all
        self.receive_some = stream.receive_some
        self.send_eof = stream.send_eof
        self.aclose = stream.aclose
        self.socket = transport.raw_socket
        if encrypted:
            self.do_handshake = stream.handshake
            self.selected_alpn_protocol = lambda: "http/1.1"
            self.transport_stream = SimpleNamespace(socket=self.socket)


class _Connection(TCPServer):
    """An HTTP connection that catches and logs unexpected errors instead of raising them.

    Hypercorn propagates unexpected errors from a request, which would stop the whole node.
    """

    _input_ended = False

    async def run(self) -> None:
        config = cast("_Config", self.config)
        stream = cast("trio.SocketStream", self.stream)
        if open_files.is_reserved(stream.socket.fileno(), monitoring=True):
            logger.warning("an HTTP connection was refused: too many open files")
            return
        if config.connections >= _CONNECTIONS_MAX:
            logger.warning("an HTTP connection was refused: %d are open", config.connections)
            return
        config.connections += 1
        try:
            if config.hand_over is not None and await config.hand_over(stream):
                return
            await (super().run() if config.tls is None else self._run_with_tls(config.tls))
        except* Exception as errors:  # noqa: BLE001 - keep serving other clients
            logger.warning("closing an HTTP connection after an unexpected error: %r", errors)
        finally:
            config.connections -= 1
            vars(self).pop("protocol", None)  # It refers back to this connection.

    async def _run_with_tls(self, tls: Acceptor) -> None:
        """Serve requests, with the client certificate's name in their ASGI `state`."""
        transport = TcpStream(cast("trio.SocketStream", self.stream))
        async with AcceptedStream(transport, tls, _TLS_REQUIRED) as stream:
            try:
                with trio.fail_after(_HANDSHAKE_S):
                    encrypted = isinstance(await stream.handshake(), TlsStream)
            except (trio.TooSlowError, trio.BrokenResourceError):
                return
            self.stream = cast("Any", _HypercornStream(stream, transport, encrypted=encrypted))
            self.state = {**self.state, "certificate_name": stream.certificate_name()}
            await super().run()

    async def _read_data(self) -> None:
        """Read until the client closes. Hypercorn would then keep the socket until it idles out."""
        await super()._read_data()
        self._input_ended = True
        await self.idle_task.stop()

    async def _idle_timeout(self) -> None:
        if not self._input_ended:
            await super()._idle_timeout()

    async def protocol_send(self, event: Event) -> None:
        """Send response data with a timeout, so that a stalled client cannot block shutdown.

        Hypercorn's own send has no timeout and cannot be cancelled.
        """
        if not isinstance(event, RawData):
            await super().protocol_send(event)
            return
        async with self.send_lock:
            try:
                with trio.fail_after(_SEND_TIMEOUT_S):
                    await self.stream.send_all(event.data)
            except (trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError):
                await trio.aclose_forcefully(self.stream)
                await self.protocol.handle(Closed())


class _Http1(H11Protocol):
    """HTTP/1.1 that declines `Upgrade: h2c`, which RFC 9113 deprecates."""

    @override
    async def _check_protocol(self, event: Any) -> None:
        if event.method == b"PRI":  # A client that speaks HTTP/2 from the start.
            await super()._check_protocol(event)


# Hypercorn has no setting for these classes.
hypercorn.protocol.H11Protocol = _Http1  # type: ignore[attr-defined]
hypercorn.trio.run.TCPServer = _Connection  # type: ignore[attr-defined]


async def serve(
    app: App,
    address: str,
    tls: Acceptor | None = None,
    idle_timeout_ms: int | None = None,
    *,
    output: Budget | None = None,
    hand_over: HandOver | None = None,
    task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve `app` until cancelled, reporting the bound URLs through `task_status`.

    Raises:
        OSError: the address cannot be bound.
    """
    config = _config(tls, idle_timeout_ms)
    config.hand_over = hand_over
    # Bind here so that addresses are interpreted as for the node's other ports.
    listeners = await open_listeners(*split_address(address))
    config.bind = [f"fd://{listener.socket.detach()}" for listener in listeners]
    app = within_budget(app, output or Budget(), _SEND_TIMEOUT_S)
    await hypercorn.trio.serve(
        app,  # type: ignore[arg-type]  # hypercorn's ASGI types are TypedDicts per message
        config,
        shutdown_trigger=trio.sleep_forever,
        task_status=task_status,
    )


async def serve_accepted(
    app: App,
    listener: trio.abc.Listener[trio.SocketStream],
    tls: Acceptor | None,
    idle_timeout_ms: int,
    *,
    output: Budget,
) -> None:
    """Serve `app` on connections that another process has accepted, until cancelled."""
    wrapped = ASGIWrapper(cast("Any", within_budget(app, output, _SEND_TIMEOUT_S)))
    config = _config(tls, idle_timeout_ms)
    context = WorkerContext(max_requests=None)

    async def handle(stream: trio.SocketStream) -> None:
        await _Connection(wrapped, config, context, {}, cast("Any", stream)).run()

    await trio.serve_listeners(handle, [listener])


def _config(tls: Acceptor | None, idle_timeout_ms: int | None) -> _Config:
    config = _Config()
    config.tls = tls
    if idle_timeout_ms is not None:
        config.keep_alive_timeout = idle_timeout_ms / 1000
    config.h11_max_incomplete_size = 64 * 1024  # A cursor grows with the partition count.
    # At this count, Hypercorn closes an HTTP/2 connection without sending its open responses.
    config.keep_alive_max_requests = sys.maxsize
    config.accesslog = None
    config.errorlog = None
    config.graceful_timeout = 0.5
    return config
