"""One HTTP/1.1 connection to an endpoint, which takes a response only for the request that it follows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import h11
import trio

from chronosdb.node.frontends.webhooks.request import Headers
from chronosdb.node.runtime.gc_tuning import drop_frames
from chronosdb.node.runtime.streams import Stream
from chronosdb.wire.errors import TlsError

_HEAD_BYTES_MAX: Final = 64 * 1024
#: A handler may still be working while it writes a 2xx, so that body is read until it ends.
_ACCEPTED_BYTES_MAX: Final = 16 * 1024 * 1024
#: Any other body is read only to keep the connection.
_OTHER_BYTES_MAX: Final = 64 * 1024
_OTHER_S: Final = 1.0
_READ_BYTES: Final = 64 * 1024
BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


class NoResponse(Exception):
    """A call failed without a status. The text holds nothing that the endpoint sent."""


class NotSent(NoResponse):
    """The request did not reach the endpoint, so the event cannot be the cause."""


class TimedOut(NoResponse):
    """The request was sent, and no status came in time."""


class Response(NamedTuple):
    """The parts of a response that matter to the sender."""

    status: int
    retry_after: bytes
    #: Why the body of a 2xx was not read to its end; empty if it was.
    unfinished: str = ""
    #: With names in lower case.
    headers: Sequence[tuple[bytes, bytes]] = ()


class Link:
    """A connection. It sends a request in one write, and bounds the response."""

    def __init__(self, stream: trio.abc.HalfCloseableStream) -> None:
        self.idle_since_s = 0.0
        #: The bytes of the current response so far.
        self.received = 0
        #: Whether the endpoint sent, or announced, bytes that belong to no response.
        self.has_surplus = False
        self._stream = stream
        self._http = h11.Connection(h11.CLIENT, _HEAD_BYTES_MAX)

    @property
    def is_reusable(self) -> bool:
        """Whether the last response has ended, with nothing after it (RFC 9112, 6.3)."""
        return self._http.our_state is h11.IDLE and not self.has_surplus

    def has_input(self) -> bool:
        """Tell whether bytes, or the end of the stream, have arrived since the last response."""
        return isinstance(self._stream, Stream) and self._stream.has_input()

    async def find_surplus(self) -> None:
        """Set `has_surplus` if an idle connection's input is more than a farewell."""
        with trio.move_on_after(_OTHER_S):
            try:
                data = await self._stream.receive_some(_READ_BYTES)
            except BROKEN:
                return
            self.has_surplus = bool(data) and data[8:12] != b" 408"

    async def exchange(self, request: h11.Request, body: bytes, deadline_s: float) -> Response:
        """Send a request and read its response, or raise NoResponse."""
        try:
            with trio.fail_at(deadline_s):
                head = await self._ask(request, body)
        except trio.TooSlowError:
            raise TimedOut("timeout") from None
        status = head.status_code
        if 200 <= status < 300:
            unfinished = await self._skip_body(deadline_s, _ACCEPTED_BYTES_MAX)
        else:
            await self._skip_body(trio.current_time() + _OTHER_S, _OTHER_BYTES_MAX)
            unfinished = ""
        http = self._http
        if http.their_state is h11.DONE:
            # The body that some frameworks give a 204 can arrive after the next request has left.
            is_announced = status in {204, 304} and _announces_body(head)
            self.has_surplus = is_announced or bool(http.trailing_data[0])
            if http.our_state is h11.DONE:
                http.start_next_cycle()
        values = (value for name, value in head.headers if name == b"retry-after")
        return Response(status, next(values, b""), unfinished, head.headers)

    async def tunnel(self, authority: bytes, headers: Headers) -> int:
        """Ask a proxy to connect this stream to a host and port, and return its status."""
        request = h11.Request(
            method=b"CONNECT", target=authority, headers=[(b"host", authority), *headers]
        )
        status = (await self._ask(request, b"")).status_code
        if 200 <= status < 300 and self._http.trailing_data[0]:
            raise NoResponse("malformed response")
        return status

    async def aclose(self) -> None:
        """Close the connection, even in a cancelled scope."""
        with trio.CancelScope(shield=True):
            await trio.aclose_forcefully(self._stream)

    async def _ask(self, request: h11.Request, body: bytes) -> h11.Response:
        self.received = 0
        http = self._http
        parts = http.send(request), http.send(h11.Data(body)), http.send(h11.EndOfMessage())
        await self._send(b"".join(parts))
        while not isinstance(event := await self._next_event(_HEAD_BYTES_MAX), h11.Response):
            if not isinstance(event, h11.InformationalResponse):
                raise NoResponse("no response")
        return event

    async def _send(self, data: bytes) -> None:
        sent = self._stream.send_now(data) if isinstance(self._stream, Stream) else 0
        if sent < len(data):
            try:
                await self._stream.send_all(memoryview(data)[sent:])
            except BROKEN:  # An endpoint may respond before it has read everything.
                self._http.send_failed()

    async def _skip_body(self, deadline_s: float, bytes_max: int) -> str:
        """Discard a body. Return why it did not end, or "" if it did."""
        with trio.move_on_at(deadline_s):
            try:
                while isinstance(await self._next_event(bytes_max), h11.Data):
                    pass
            except NoResponse as error:
                is_long = self.received >= bytes_max
                return f"over {bytes_max} bytes" if is_long else str(error)
            return ""
        return "timeout"

    async def _next_event(self, bytes_max: int) -> object:
        while True:
            try:
                event = self._http.next_event()
            except h11.RemoteProtocolError as error:
                drop_frames(error)
                raise NoResponse(self._protocol_fault()) from None
            if event is not h11.NEED_DATA:
                return event
            if self.received >= bytes_max:
                raise NoResponse(f"response headers over {bytes_max} bytes")
            try:
                data = await self._stream.receive_some(_READ_BYTES)
            except BROKEN as error:
                raise self._broken(error) from None
            self.received += len(data)
            self._http.receive_data(bytes(data))

    def _protocol_fault(self) -> str:
        if not self.received:
            return "no response"
        return "connection lost" if self._http.trailing_data[1] else "malformed response"

    def _broken(self, error: Exception) -> NoResponse:
        if not isinstance(cause := error.__context__, TlsError):
            return NoResponse("connection lost")
        # With TLS 1.3, a server's refusal of the handshake arrives only now.
        return (NoResponse if self.received else NotSent)(cause.message)


def _announces_body(head: h11.Response) -> bool:
    return any(
        name == b"transfer-encoding" or (name == b"content-length" and value != b"0")
        for name, value in head.headers
    )
