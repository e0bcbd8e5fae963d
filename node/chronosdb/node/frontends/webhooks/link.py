"""One HTTP/1.1 connection to an endpoint, which takes a response only for the request that it follows."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from chronosdb.node.frontends.webhooks.messages import (
    HEAD_BYTES_MAX,
    ResponseReader,
    encode_request,
)
from chronosdb.node.frontends.webhooks.request import Headers
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.wire.errors import TlsError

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
        #: Whether the last response has ended, with nothing after it (RFC 9112, 6.3).
        self.is_reusable = False
        self._stream = stream
        #: What one read has brought beyond `_READ_BYTES`, the step in which limits are checked.
        self._unread = b""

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

    async def exchange(self, request: bytes, deadline_s: float) -> Response:
        """Send a request and read its response, or raise NoResponse."""
        self.is_reusable = False
        reader = ResponseReader()
        with trio.CancelScope(deadline=deadline_s):
            was_sent = await self._ask(request, reader)
        if not (status := reader.status):
            raise TimedOut("timeout")
        unfinished = ""
        if not 200 <= status < 300:
            await self._skip_body(reader, trio.current_time() + _OTHER_S, _OTHER_BYTES_MAX)
        elif not reader.is_complete:
            unfinished = await self._skip_body(reader, deadline_s, _ACCEPTED_BYTES_MAX)
        if reader.keeps_alive:
            # The body that some frameworks give a 204 can arrive after the next request has left.
            is_announced = status in {204, 304} and _announces_body(reader.headers)
            self.has_surplus = is_announced or reader.has_surplus or bool(self._unread)
            self.is_reusable = was_sent and not self.has_surplus
        values = (value for name, value in reader.headers if name == b"retry-after")
        return Response(status, next(values, b""), unfinished, reader.headers)

    async def tunnel(self, authority: bytes, headers: Headers) -> int:
        """Ask a proxy to connect this stream to a host and port, and return its status."""
        request = encode_request(b"CONNECT", authority, [(b"host", authority), *headers], b"")
        reader = ResponseReader()
        reader.use_h11(b"CONNECT")
        await self._ask(request, reader)
        if 200 <= reader.status < 300 and (reader.has_surplus or self._unread):
            raise NoResponse("malformed response")
        return reader.status

    async def aclose(self) -> None:
        """Close the connection, even in a cancelled scope."""
        with trio.CancelScope(shield=True):
            await trio.aclose_forcefully(self._stream)

    async def _ask(self, request: bytes, reader: ResponseReader) -> bool:
        """Send a request and read the head of its response. Return whether all of it was sent."""
        self.received = 0
        sent = self._stream.send_now(request) if isinstance(self._stream, Stream) else 0
        if sent < len(request):
            with suppress(*BROKEN):  # An endpoint may respond before it has read everything.
                await self._stream.send_all(memoryview(request)[sent:])
                sent = len(request)
        while not reader.status:
            await self._receive(reader, HEAD_BYTES_MAX)
        return sent == len(request)

    async def _skip_body(self, reader: ResponseReader, deadline_s: float, bytes_max: int) -> str:
        """Discard a body. Return why it did not end, or "" if it did."""
        with trio.move_on_at(deadline_s):
            try:
                while not reader.is_complete:
                    await self._receive(reader, bytes_max)
            except NoResponse as error:
                is_long = self.received >= bytes_max
                return f"over {bytes_max} bytes" if is_long else str(error)
            return ""
        return "timeout"

    async def _receive(self, reader: ResponseReader, bytes_max: int) -> None:
        if reader.fault:
            raise NoResponse(reader.fault if self.received else "no response")
        if self.received >= bytes_max:
            raise NoResponse(f"response headers over {bytes_max} bytes")
        if not self._unread:
            try:
                if isinstance(self._stream, Stream):  # This keeps the socket registered.
                    await self._stream.receive_while(self._keep)
                else:
                    self._keep(await self._stream.receive_some(_READ_BYTES))
            except BROKEN as error:
                raise self._broken(error) from None
        data = self._unread[:_READ_BYTES]
        self._unread = self._unread[_READ_BYTES:]
        self.received += len(data)
        reader.feed(data)

    def _keep(self, data: bytes | bytearray | memoryview) -> bool:
        self._unread = bytes(data)
        return False

    def _broken(self, error: Exception) -> NoResponse:
        if not isinstance(cause := error.__context__, TlsError):
            return NoResponse("connection lost")
        # With TLS 1.3, a server's refusal of the handshake arrives only now.
        return (NoResponse if self.received else NotSent)(cause.message)


def _announces_body(headers: Headers) -> bool:
    return any(
        name == b"transfer-encoding" or (name == b"content-length" and value != b"0")
        for name, value in headers
    )
