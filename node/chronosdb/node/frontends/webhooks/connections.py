"""The HTTP client of one webhook: httpcore over the node's network, to checked addresses only.

httpcore's own pool is not used. It reads the system's clock, and scans all of its connections
several times for each request.
"""

from __future__ import annotations

import logging
import ssl
from collections import deque
from collections.abc import AsyncIterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, cast

import httpcore
import trio
from typing_extensions import override

from chronosdb.node.api.webhooks.destinations import Destinations
from chronosdb.node.configuration.origins import Origin
from chronosdb.node.frontends.webhooks.request import Headers
from chronosdb.node.runtime.environment import Network
from chronosdb.node.runtime.streams import Stream
from chronosdb.node.tls.streams import TlsStream
from chronosdb.wire.errors import InvalidArgument, TlsError
from chronosdb.wire.tls import TlsSession

# Its debug records hold the headers of responses.
logging.getLogger("httpcore").setLevel(logging.INFO)

_CONNECT_S: Final = 10.0
#: The time for one of a host's addresses, if there is another to try.
_ADDRESS_S: Final = 3.0
_IDLE_S: Final = 60.0
#: The head and body of a response, together. The body is read only to keep the connection.
_RESPONSE_BYTES_MAX: Final = 64 * 1024
_BODY_S: Final = 1.0
_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)
_REQUEST_TIMEOUT: Final = 408


class NoResponse(Exception):
    """A call failed without a status. The text holds nothing that the endpoint sent."""


class NotSent(NoResponse):
    """No connection was made, so the event cannot be the cause."""


class Response(NamedTuple):
    """The parts of a response that matter to the sender."""

    status: int
    retry_after: bytes


@dataclass(frozen=True, slots=True)
class Dialer:
    """Opens the connections of all webhooks."""

    network: Network
    destinations: Destinations
    #: None if no https origin is allowed.
    tls: ssl.SSLContext | None

    async def open(self, origin: Origin, addresses: list[str]) -> trio.abc.HalfCloseableStream:
        """Connect to one of an origin's checked addresses, and verify its certificate."""
        transport = await self._connect(addresses, origin.port)
        if isinstance(transport, Stream) and transport.uses_reserved_descriptor():
            await trio.aclose_forcefully(transport)
            raise NotSent("the node has too many open files; raise its limit")
        if origin.scheme == "http":
            return transport
        assert self.tls is not None
        try:
            session = TlsSession(self.tls, origin.host, origin.host, ca_flag="--webhook-ca")
            stream = TlsStream(transport, session)
            await stream.handshake()
        except BaseException:
            await trio.aclose_forcefully(transport)
            raise
        return stream

    async def _connect(self, addresses: list[str], port: int) -> trio.abc.HalfCloseableStream:
        for address in addresses[:-1]:
            with trio.move_on_after(_ADDRESS_S), suppress(OSError):
                return await self.network.open_stream(address, port)
        return await self.network.open_stream(addresses[-1], port)


class _Link(httpcore.AsyncNetworkStream):
    """One connection. It sends a request in one write, and bounds the size of the response."""

    def __init__(self, origin: httpcore.Origin, stream: trio.abc.HalfCloseableStream) -> None:
        self.http = httpcore.AsyncHTTP11Connection(origin, self)
        self.idle_since_s = 0.0
        #: The bytes of the current response so far.
        self.received = 0
        self._stream = stream
        self._unsent: list[bytes] = []

    async def exchange(self, request: httpcore.Request, deadline_s: float) -> Response:
        """Send a request. Afterwards the connection is idle or closed."""
        self.received = 0
        try:
            with trio.fail_at(deadline_s):
                response = await self.http.handle_async_request(request)
        except trio.TooSlowError:
            raise NoResponse("timeout") from None
        except httpcore.RemoteProtocolError:
            raise NoResponse("malformed response" if self.received else "no response") from None
        # httpcore closes the response itself if reading fails or is cancelled.
        with trio.move_on_after(_BODY_S), suppress(NoResponse, httpcore.RemoteProtocolError):
            async for _ in cast("AsyncIterable[bytes]", response.stream):
                pass
            await response.aclose()
        values = (value for name, value in response.headers if name.lower() == b"retry-after")
        return Response(response.status, next(values, b""))

    @override
    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self._unsent.append(buffer)

    @override
    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        if self._unsent:
            await self._flush()
        if self.received >= _RESPONSE_BYTES_MAX:
            raise NoResponse(f"response headers over {_RESPONSE_BYTES_MAX} bytes")
        try:
            data = await self._stream.receive_some(min(max_bytes, _RESPONSE_BYTES_MAX))
        except _BROKEN:
            raise NoResponse("connection lost") from None
        self.received += len(data)
        return bytes(data)

    @override
    async def aclose(self) -> None:
        with trio.CancelScope(shield=True):
            await trio.aclose_forcefully(self._stream)

    async def _flush(self) -> None:
        request, self._unsent = b"".join(self._unsent), []
        sent = self._stream.send_now(request) if isinstance(self._stream, Stream) else 0
        if sent < len(request):
            with suppress(*_BROKEN):  # An endpoint may respond before it has read everything.
                await self._stream.send_all(memoryview(request)[sent:])


class Connections:
    """Posts requests over reused connections. It follows no redirect and uses no proxy."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        #: The most recently used is last.
        self._idle = deque[_Link]()
        #: All webhooks share the threads for lookups, so a stalled name server gets only one.
        self._resolving = trio.Lock()

    async def post(
        self, origin: Origin, path: str, headers: Headers, body: bytes, timeout_s: float
    ) -> Response:
        """Send one request, or raise NoResponse."""
        url, pooled_as, host = _parts(origin, path)
        request = httpcore.Request(b"POST", url, content=body)
        request.headers = [(b"host", host), (b"content-length", b"%d" % len(body)), *headers]
        deadline_s = trio.current_time() + timeout_s
        await self.close_idle()
        while self._idle:
            link = self._idle.pop()
            if not link.http.can_handle_request(pooled_as):
                await link.aclose()
                continue
            # The endpoint may have closed the connection while it was idle, silently or with 408.
            try:
                response = await self._exchange(link, request, deadline_s)
            except NoResponse:
                if link.received or trio.current_time() >= deadline_s:
                    raise
            else:
                if response.status != _REQUEST_TIMEOUT:
                    return response
            break
        link = _Link(pooled_as, await self._open(origin, deadline_s))
        return await self._exchange(link, request, deadline_s)

    async def close_idle(self, idle_s: float = _IDLE_S) -> None:
        """Close the connections that have been unused for `idle_s`."""
        while self._idle and trio.current_time() - self._idle[0].idle_since_s >= idle_s:
            await self._idle.popleft().aclose()

    async def _exchange(self, link: _Link, request: httpcore.Request, until_s: float) -> Response:
        try:
            return await link.exchange(request, until_s)
        finally:
            if link.http.is_idle():
                link.idle_since_s = trio.current_time()
                self._idle.append(link)
            else:
                await link.aclose()

    async def _open(self, origin: Origin, deadline_s: float) -> trio.abc.HalfCloseableStream:
        step = f"cannot resolve {origin.host}"
        try:
            with trio.fail_at(min(deadline_s, trio.current_time() + _CONNECT_S)):
                async with self._resolving:
                    addresses = await self._dialer.destinations.addresses(origin)
                step = f"cannot connect to {origin}"
                return await self._dialer.open(origin, addresses)
        except (InvalidArgument, TlsError) as error:
            raise NotSent(error.message) from None
        except trio.TooSlowError:
            raise NotSent(f"{step}: timeout") from None
        except (OSError, ValueError, *_BROKEN) as error:  # ValueError: TLS refuses the host name.
            raise NotSent(f"{step}: {_cause(error)}") from None


@lru_cache(maxsize=256)
def _parts(origin: Origin, path: str) -> tuple[httpcore.URL, httpcore.Origin, bytes]:
    url = httpcore.URL(scheme=origin.scheme, host=origin.host, port=origin.port, target=path)
    return url, url.origin, origin.authority.encode()


def _cause(error: BaseException) -> str:
    """Return the system's reason for a failure, which trio wraps in a summary of its attempts."""
    while inner := error.exceptions[0] if isinstance(error, ExceptionGroup) else error.__cause__:
        error = inner
    return str(getattr(error, "strerror", None) or error).rpartition(": ")[2]
