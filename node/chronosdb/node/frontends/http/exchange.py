"""One request and its response, as the routes see them with any version of HTTP."""

import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, closing
from http import HTTPStatus
from typing import Final, NamedTuple, TypeAlias

import trio

from chronosdb.node.api.access import Credentials
from chronosdb.node.runtime.concurrency.reusable_scope import ReusableScope
from chronosdb.node.runtime.resources.budget import STEP_BYTES, Budget, Share

#: Released TypeScript clients take any other name for a proxy's.
SERVER: Final = b"hypercorn-h11"
#: A client gets `PIECE_S` for each piece of this size, in a request's body and in a response.
PIECE_BYTES: Final = 64 * 1024
PIECE_S: Final = 30.0
#: Input that nobody wants is read for this long, unless it pauses. These are nginx's times.
_LINGER_S: Final = 30.0
_LINGER_PAUSE_S: Final = 5.0
REASONS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}
STATUS_LINES: Final = {status: b"HTTP/1.1 %d %s" % (status, why) for status, why in REASONS.items()}
#: Responses with these statuses have neither a body nor a length.
WITHOUT_BODY: Final = frozenset({204, 304})
_FIRST_COUNTS: Final = frozenset({b"content-type", b"content-encoding", b"content-length"})
#: The longest wait for a start, which is the limit for any request's processing.
_WAIT_MAX_S: Final = 30.0
#: The preference `wait` of RFC 7240, section 4.3.
_PREFERRED_WAIT: Final = re.compile(rb'(?i)(?:^|,)\s*wait\s*=\s*"?([0-9]+)"?\s*(?:[;,]|$)')

#: Header values by lowercase name.
Headers: TypeAlias = dict[bytes, bytes]


class Disconnected(Exception):
    """The exchange cannot go on: the client has left or stalled, or its body is malformed."""


class Remote(NamedTuple):
    """What a connection knows about its client."""

    scheme: str
    address: str
    certificate_name: str | None


class Exchange(ABC):
    """A request whose head has arrived. The server closes the connection unless it is answered."""

    #: For the work that should end when the client disconnects. The server cancels it then. A
    #: handler may enter it once, and not within a cancel scope or nursery of its own.
    scope: trio.CancelScope | ReusableScope
    #: Whether `receive` has more to return.
    has_more_body = True
    #: The template of the route that serves the request, for metrics; None if another process does.
    route: str | None = "other"
    #: The status of the response, once that has begun.
    status = 0
    #: The size of the part of the response's body that is still to be sent.
    unsent_bytes = 0
    #: Whether the request has already drawn on the node's allowance.
    is_admitted = False
    #: Whether the client may hold its body back until `receive` asks for it.
    awaits_continue = False
    #: Whether the request is for a probe or the metrics.
    is_probe = False
    #: Whether a stop has given up on the client, which had ceased to send or to read.
    has_stalled = False

    def __init__(
        self,
        method: str,
        target: bytes,
        headers: Mapping[bytes, bytes],
        remote: Remote,
        output: Budget,
    ) -> None:
        self.method = method
        path, _, self.query = target.partition(b"?")
        #: The path as it was sent, with its percent-encoding.
        self.path = path.decode("latin-1")
        self.headers = headers
        self.remote = remote
        #: The headers that the response gets unless it has its own of the same names.
        self.default_headers: Headers = {}
        self.is_abandoned = False
        self._output = output

    def header(self, name: bytes) -> str:
        """Return a request header, given its lowercase name, or "" if it is absent."""
        return self.headers.get(name, b"").decode("latin-1")

    def credentials(self) -> Credentials:
        """Return the bearer token, the client certificate's name and the address."""
        header = self.headers.get(b"authorization", b"").decode(errors="replace")
        scheme, _, token = header.partition(" ")
        return Credentials(
            token if scheme.lower() == "bearer" and token.isprintable() else None,
            self.remote.certificate_name,
            self.remote.address,
        )

    def abandon(self) -> None:
        """Note that the client has disconnected."""
        self.is_abandoned = True
        self.scope.cancel()

    def unread_bytes(self) -> int:
        """Return how much input waits behind the head, as far as that is known."""
        return 0

    def receive_now(self) -> bytes:
        """Return the part of the body that is at hand, which may be empty; see `receive`."""
        return b""

    async def receive(self) -> bytes:
        """Wait for the next part of the body, or raise Disconnected."""
        if not self.has_stalled:
            with self._waiting_for_client(is_input=True):
                return await self._receive()
        self.has_stalled = True
        raise Disconnected

    async def discard_body(self) -> None:
        """Drop the rest of the body, as far as it arrives in time; see `linger`."""

        async def drop() -> bool:
            await self.receive()
            return self.has_more_body

        self.receive_now()
        if self.has_more_body:
            await linger(drop)

    async def respond(
        self, status: int, headers: Headers, body: bytes = b"", length: int | None = None
    ) -> None:
        """Send the response, or raise Disconnected. With a larger `length`, `send` must follow.

        The budget counts only what is unsent, so the caller should not keep a large `body`.
        """
        assert not self.status, "a request has one response"
        self.status = status
        headers = self.default_headers | headers
        length = len(body) if length is None else length
        if status not in WITHOUT_BODY:
            headers[b"content-length"] = b"%d" % length
        if self.method == "HEAD":
            body = b""
        else:
            self.unsent_bytes = length
        size = len(body)
        first = self._begin_response(headers, body[:PIECE_BYTES])
        if first or size > PIECE_BYTES:
            pieces = deque([first, *_pieces(body, PIECE_BYTES)])
            del body
            await self._write_pieces(pieces)
        self.unsent_bytes -= size

    async def send(self, body: bytes) -> None:
        """Send a further part of the response's body, or raise Disconnected."""
        await self._write_pieces(deque(_pieces(body, 0)))
        self.unsent_bytes -= len(body)

    @abstractmethod
    def _waiting_for_client(self, *, is_input: bool) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that a stop cancels if the client stalls; see `Traffic.waiting_for`."""

    @abstractmethod
    async def _receive(self) -> bytes:
        """Do the work of `receive`."""

    @abstractmethod
    def _begin_response(self, headers: Headers, body: bytes) -> bytes:
        """Do what needs no waiting, and return the bytes that are left for `_write`."""

    @abstractmethod
    async def _write(self, data: bytes) -> None:
        """Send bytes to the client."""

    async def _write_pieces(self, pieces: deque[bytes]) -> None:
        """Charge output to the node's budget, and give up on a client that stops reading it."""
        with (
            trio.CancelScope() as scope,
            closing(Share(self._output, scope.cancel, gives_way=True)) as share,
        ):
            left = at_last_step = sum(map(len, pieces))
            while pieces:
                share.resize(left)
                scope.deadline = trio.current_time() + PIECE_S
                with self._waiting_for_client(is_input=False) as wait:
                    await self._write(pieces[0])
                if wait.cancelled_caught:
                    self.has_stalled = True
                    raise Disconnected
                left -= len(pieces.popleft())
                if at_last_step - left >= STEP_BYTES:
                    at_last_step = left
                    share.progressed()
            return
        raise Disconnected


#: Answers a request, or raises Disconnected.
App: TypeAlias = Callable[[Exchange], Awaitable[None]]


def preferred_wait_s(header: bytes) -> float:
    """Return how long a caller waits for a restart, given its `Prefer` header. 0 declines."""
    found = _PREFERRED_WAIT.search(header)
    return min(float(found[1]), _WAIT_MAX_S) if found else _WAIT_MAX_S


def _pieces(body: bytes, start: int) -> list[bytes]:
    """Copy a body from `start` on into pieces, each of which can be freed once it is sent."""
    return [body[at : at + PIECE_BYTES] for at in range(start, len(body), PIECE_BYTES)]


async def linger(drop: Callable[[], Awaitable[bool]]) -> None:
    """Call `drop` until it returns False, or a time limit is reached. It discards some input.

    Many clients read a response only after their upload. Closing a socket with unread input resets
    the connection, and they would never learn why they were refused.
    """
    end_s = trio.current_time() + _LINGER_S
    with trio.move_on_after(_LINGER_PAUSE_S) as scope:
        while await drop():
            scope.deadline = min(trio.current_time() + _LINGER_PAUSE_S, end_s)


def headers_of(fields: Iterable[tuple[bytes, bytes]]) -> Headers:
    """Index header fields. Repeated ones are joined, unless they can have only one value."""
    headers: Headers = {}
    for field, value in fields:
        name = field.lower()
        if name not in headers or name == b"authorization":
            headers[name] = value.rstrip()
        elif name not in _FIRST_COUNTS:
            headers[name] += b", " + value.rstrip()
    return headers


def lists(value: bytes, token: bytes) -> bool:
    """Tell whether a header such as `Connection` has a lowercase token among its items."""
    return token in map(bytes.strip, value.lower().split(b","))


def encode_head(first_line: bytes, headers: Headers) -> bytes:
    """Return the head of an HTTP/1.1 message, or raise ValueError if a value would add a line."""
    head = b"\r\n".join([first_line, *map(b": ".join, headers.items()), b"\r\n"])
    if not head.count(b"\n") == head.count(b"\r") == len(headers) + 2:
        raise ValueError("a header contains a line break")
    return head
