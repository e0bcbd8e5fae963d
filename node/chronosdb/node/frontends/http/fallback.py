"""Serves, with Hypercorn, the rest of a connection whose next head httptools has refused.

That is HTTP/2, and the loose HTTP/1.1 that releases have accepted: bare line feeds, folded headers,
and methods in lowercase. Hypercorn also answers malformed heads. It takes far more CPU time.
"""

import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from string import punctuation
from types import SimpleNamespace
from typing import Any, Final, TypeAlias, cast, final, override
from urllib.parse import quote

import h11
import hypercorn.protocol
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData
from hypercorn.logging import Logger
from hypercorn.protocol.events import Body, Response, StreamClosed
from hypercorn.protocol.h2 import H2Protocol
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.utils import ClientDisconnectedError

from chronosdb.node.frontends.http.connection import Connection, Port
from chronosdb.node.frontends.http.exchange import (
    PIECE_S,
    REASONS,
    Disconnected,
    Exchange,
    Headers,
    headers_of,
)
from chronosdb.node.frontends.http.parsing import MAX_HEAD_BYTES, local_target
from chronosdb.node.frontends.http.problems import HttpError

_Message: TypeAlias = dict[str, Any]
_Receive: TypeAlias = Callable[[], Awaitable[_Message]]
_Send: TypeAlias = Callable[[_Message], Awaitable[None]]

#: Hypercorn asks a socket for its addresses. The application takes them from `Remote` instead.
_NO_SOCKET: Final = SimpleNamespace(family=None, getpeername=tuple, getsockname=tuple)
#: A request line. Its target may have any bytes.
_REQUEST_LINE: Final = re.compile(rb"[A-Za-z]+ (\S.*) HTTP/1\.\d\r?\n")
_UNENCODED: Final = re.compile(rb"[^!-~]+")
#: The error code of HTTP/2 for a stream that is given up.
_CANCEL: Final = 8
#: That for a stream that has had no effect, so that its client may repeat it.
_REFUSED_STREAM: Final = 7


async def serve(connection: Connection) -> None:
    """Serve a connection to its end, beginning with the input that it has buffered."""
    port = connection.port
    config = Config()
    config.h11_max_incomplete_size = MAX_HEAD_BYTES
    # At this count, Hypercorn closes an HTTP/2 connection without sending its open responses.
    config.keep_alive_max_requests = sys.maxsize
    config.accesslog = None
    config.errorlog = None
    config.logger_class = _RaisingLog
    app = ASGIWrapper(cast("Any", partial(serve_asgi, connection)))
    stream = cast("Any", _HypercornStream(connection))
    server = _Server(app, config, _Context(port), {}, stream)
    try:
        await server.run()
    except* h11.LocalProtocolError:
        pass  # Hypercorn has refused later input of the client, and closed, while a handler ran.
    finally:
        vars(server).pop("protocol", None)  # It refers back to the server.


async def serve_asgi(
    connection: Connection, scope: _Message, receive: _Receive, send: _Send
) -> None:
    """Serve one request that arrives through ASGI."""
    if scope["type"] != "http":
        await send({"type": "websocket.close"})  # Refuses the handshake with status 403.
        return
    exchange = _Exchange(scope, send, connection)
    connection.prefer = exchange.headers.get(b"prefer", b"")
    port = connection.port
    async with trio.open_nursery() as nursery:
        nursery.start_soon(exchange.pass_input, receive)
        port.traffic.begin(exchange)
        try:
            if exchange.headers.keys() >= {b"content-length", b"transfer-encoding"}:
                # A proxy may have chosen the other of the two, and see other requests than we do.
                await exchange.respond(400, {b"connection": b"close"})
            else:
                await port.app(exchange)
            await exchange.finish()
        except Disconnected:
            pass
        finally:
            port.traffic.end(exchange)
        nursery.cancel_scope.cancel()


@final
class _Exchange(Exchange):
    def __init__(self, scope: _Message, send: _Send, connection: Connection) -> None:
        headers = headers_of(scope["headers"])
        target = local_target(scope["raw_path"] + b"?" + scope["query_string"], headers)
        super().__init__(
            scope["method"], target, headers, connection.remote, connection.port.output
        )
        self._connection = connection
        self._is_http2 = scope["http_version"] == "2"
        self.scope = trio.CancelScope()
        self._to_hypercorn = send
        self._to_body, self._body = trio.open_memory_channel[_Message](0)
        #: The message that begins the response, until it is sent.
        self._start: _Message | None = None

    async def pass_input(self, receive: _Receive) -> None:
        """Pass the body on to `self.receive`, and then watch for a disconnect."""
        with self._to_body:
            while (message := await receive())["type"] == "http.request":
                with suppress(trio.BrokenResourceError):
                    await self._to_body.send(message)
        self.abandon()

    async def _send(self, message: _Message) -> None:
        with suppress(ClientDisconnectedError):  # `pass_input` notices it too.
            await self._to_hypercorn(message)

    async def finish(self) -> None:
        """End the response, if it is complete. Otherwise Hypercorn closes the connection."""
        await self._write(b"")
        if not self._is_http2:  # There, `_Http2` drops the rest.
            await self.discard_body()
        # Hypercorn would wait forever to end a response while its queue of input is full.
        self._body.close()
        if self.status and not self.unsent_bytes:
            await self._send({"type": "http.response.body"})

    @override
    def _waiting_for_client(self, *, is_input: bool) -> AbstractContextManager[trio.CancelScope]:
        return self._connection.port.traffic.waiting_for(self._connection.stream, is_input=is_input)

    @override
    async def _receive(self) -> bytes:
        try:
            message = await self._body.receive()
        except trio.EndOfChannel:
            raise Disconnected from None
        self.has_more_body = message.get("more_body", False)
        return bytes(message.get("body", b""))

    @override
    def _begin_response(self, headers: Headers, body: bytes) -> bytes:
        fields = list(headers.items())
        self._start = {"type": "http.response.start", "status": self.status, "headers": fields}
        return body

    @override
    async def _write(self, data: bytes) -> None:
        start, self._start = self._start, None
        if start is not None:
            await self._send(start)
        if data:
            await self._send({"type": "http.response.body", "body": data, "more_body": True})


@final
class _HypercornStream:
    """Presents a connection to Hypercorn as if it were one of trio's socket streams."""

    socket = _NO_SOCKET

    def __init__(self, connection: Connection) -> None:
        self._input = connection.input
        self._stream = connection.stream
        self._traffic = connection.port.traffic
        self.send_eof = connection.stream.send_eof
        self.linger = connection.linger

    async def send_all(self, data: bytes) -> None:
        with self._traffic.waiting_for(self._stream, is_input=False) as wait:
            await self._stream.send_all(data)
        if wait.cancelled_caught:
            raise trio.TooSlowError

    async def receive_some(self, max_bytes: int) -> bytes:
        if not self._input.data:
            await self._input.fill()
        return self._input.take(max_bytes)

    async def aclose(self) -> None:
        self._input.data.clear()
        self._input.end()
        await self._stream.aclose()


class _RaisingLog(Logger):
    """Passes on the errors that Hypercorn would only log."""

    @override
    async def exception(self, message: str, *args: Any, **kwargs: Any) -> None:
        raise cast("BaseException", sys.exception())


class _Refused(Event):
    """The connection's last response is sent, and its client may still be sending."""


class _Context(WorkerContext):
    """Gives Hypercorn's objects the port. Its own flag for a stop would reset new requests."""

    def __init__(self, port: Port) -> None:
        super().__init__(max_requests=None)
        self.port = port


def _port(context: object) -> Port:
    assert isinstance(context, _Context)
    return context.port


class _Server(TCPServer):
    _input_ended = False

    async def _read_data(self) -> None:
        """Read until the client closes. Hypercorn would then let the open requests run on."""
        await super()._read_data()
        self._input_ended = True
        await self.protocol.handle(Closed())

    async def _idle_timeout(self) -> None:
        if self._input_ended:
            return
        port = _port(self.context)
        protocol = self.protocol.protocol
        began_s = trio.current_time()
        with trio.move_on_at(began_s + port.idle.timeout_s):
            await port.ending_idle.wait()
        with trio.move_on_at(began_s + port.idle.timeout_s):  # It is shorter now.
            if not protocol.keep_alive_requests:  # The first request may be on its way.
                await trio.sleep_forever()
            await port.closed.wait()
        with trio.CancelScope(shield=True):
            await self._initiate_server_close()  # Over HTTP/2, this sends GOAWAY.

    async def protocol_send(self, event: Event) -> None:
        """Send response data with a timeout, so that a stalled client cannot block shutdown.

        Hypercorn's own send has no timeout and cannot be cancelled.
        """
        if isinstance(event, _Refused):
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await cast("_HypercornStream", self.stream).linger()
            return
        if not isinstance(event, RawData):
            await super().protocol_send(event)
            if isinstance(event, Closed):
                await self.protocol.handle(event)
            return
        try:
            async with self.send_lock:
                with trio.fail_after(PIECE_S):
                    await self.stream.send_all(event.data)
        except trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError:
            await trio.aclose_forcefully(self.stream)
            await self.protocol.handle(Closed())  # HTTP/2 sends again in there.


class _Parser(h11.Connection):
    #: The target of the request that is being parsed, which h11's errors lack.
    target = b""

    @override
    def next_event(self) -> Any:
        line = _REQUEST_LINE.match(self.trailing_data[0]) if self.their_state is h11.IDLE else None
        self.target = line[1] if line else b""
        return super().next_event()


class _Http1(H11Protocol):
    """HTTP/1.1 that explains a refused URL, and declines `Upgrade: h2c`, which is deprecated."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.connection = self._parser = _Parser(h11.SERVER, MAX_HEAD_BYTES)

    @override
    async def stream_send(self, event: Any) -> None:
        if isinstance(event, Response) and _port(self.context).draining.is_set():
            self.config.keep_alive_max_requests = 0  # Adds `Connection: close`.
        if isinstance(event, StreamClosed):
            await self._end_request()
        else:
            await super().stream_send(event)

    async def _end_request(self) -> None:
        """Read the next request, or close. Hypercorn would leave an unfinished exchange open."""
        await self._close_stream()
        if self.connection.our_state is self.connection.their_state is h11.DONE:
            await super()._maybe_recycle()
        else:
            await self.can_read.set()
            await self.send(Closed())

    @override
    async def _maybe_recycle(self) -> None:
        """Leave this to `_end_request`. Hypercorn also tries it while the handler still runs."""

    @override
    async def _check_protocol(self, event: Any) -> None:
        if event.method == b"PRI":  # A client that speaks HTTP/2 from the start.
            await super()._check_protocol(event)

    @override
    async def _send_error_response(self, status_code: int) -> None:
        if unencoded := _UNENCODED.search(self._parser.target):
            await self._ask_for_encoding(unencoded[0][:12])
        else:
            # h11 has 501 for any odd `Transfer-Encoding`, but the body's end is unknown then.
            await super()._send_error_response(400 if status_code == 501 else status_code)
        await self._close_stream()
        await self.send(_Refused())

    async def _ask_for_encoding(self, text: bytes) -> None:
        shown = text.decode(errors="replace")
        detail = f"the URL must be percent-encoded UTF-8, but it has an unencoded {shown!r}"
        error = HttpError(400, "invalid_argument", detail)
        body = error.body()
        own = {b"content-length": b"%d" % len(body), b"connection": b"close"}
        headers = [*(error.headers | own).items(), *self.config.response_headers("h11")]
        await self._send_h11_event(h11.Response(status_code=400, headers=headers))
        await self._send_h11_event(h11.Data(body))
        await self._send_h11_event(h11.EndOfMessage())

    @override
    async def _send_h11_event(self, event: Any) -> None:
        if isinstance(event, h11.Response | h11.InformationalResponse):
            status = event.status_code
            event = type(event)(status_code=status, headers=event.headers, reason=REASONS[status])
        await super()._send_h11_event(event)


def _is_servable(headers: dict[bytes, bytes]) -> bool:
    """Tell whether an HTTP/2 request has a method in ASCII, and asks for no tunnel."""
    method = headers[b":method"].upper()
    is_websocket = headers.get(b":protocol") == b"websocket" and b":path" in headers
    return method.isascii() and (method != b"CONNECT" or is_websocket)


class _Http2(H2Protocol):
    """HTTP/2 that keeps no output of its own, and on which one request cannot end the others."""

    @override
    async def stream_send(self, event: Any) -> None:
        await super().stream_send(event)
        # Hypercorn would take a whole response, outside of the budget, while the window is closed.
        if isinstance(event, Body) and (buffer := self.stream_buffers.get(event.stream_id)):
            await buffer.drain()

    @override
    async def _create_stream(self, request: Any) -> None:
        if self.closed or not _is_servable(dict(request.headers)):
            # Hypercorn would reset a tunnel's stream, and never let the connection idle out.
            await self.send(Closed())
            return
        if self.streams and _port(self.context).closed.is_set():
            # Otherwise a busy connection would never be idle, and so never end.
            self.connection.reset_stream(request.stream_id, _REFUSED_STREAM)
            return
        # The application expects a path in ASCII.
        request.headers[:] = [
            (name, quote(value, punctuation).encode() if name == b":path" else value)
            for name, value in request.headers
        ]
        await super()._create_stream(request)

    @override
    async def _close(self) -> None:
        if not self.closed:  # Each call sends a frame, and each failed send calls this.
            await super()._close()

    @override
    async def _close_stream(self, stream_id: int) -> None:
        """Also free the output of an unfinished response, and tell the client that it has ended."""
        await super()._close_stream(stream_id)
        buffer = self.stream_buffers.get(stream_id)
        if buffer is None or buffer.complete:
            return
        stream = self.connection.streams.get(stream_id)
        if stream is not None and not (stream.closed or self.closed):
            self.connection.reset_stream(stream_id, _CANCEL)
        self.priority.unblock(stream_id)
        await buffer.close()
        await self.has_data.set()
        if not self.closed:
            await self._flush()


# Hypercorn has no settings for these classes.
hypercorn.protocol.H2Protocol = _Http2  # type: ignore[attr-defined]
hypercorn.protocol.H11Protocol = _Http1  # type: ignore[attr-defined, assignment]
