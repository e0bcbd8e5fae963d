"""Takes the parts of HTTP/1.1 messages out of a buffer, with httptools (no I/O).

Each head and each chunked body gets a new parser, which is fed no byte beyond that part's end.
Pipelined requests thus stay in the buffer until their turn, and a head that the parser refuses is
still there for `fallback.py`. Nor can the parser skip a body, as it would after `Upgrade`.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple, final

import httptools

from chronosdb.node.frontends.http.exchange import Headers, headers_of, lists

#: Also the limit on trailers. A cursor in a URL grows with the partition count.
MAX_HEAD_BYTES: Final = 64 * 1024
SHORT_HEAD_BYTES: Final = 1024
_LENGTH_DIGITS: Final = 18
HEAD_END: Final = b"\r\n\r\n"
_CHUNKED_HEAD: Final = b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n"
#: The last byte of an empty line, as at the end of chunks. The line may begin before the buffer.
_EMPTY_LINE: Final = re.compile(rb"\n(?<![^\r]\n)(?<![^\n]\r\n)")
_WHOLE_URL: Final = re.compile(rb"https?://([^/?#]*)/?(.*)", re.IGNORECASE | re.DOTALL)
#: This bounds the time of one step if chunks are tiny.
_CHUNKED_STEP_BYTES: Final = 16 * 1024


class Unparsable(Exception):
    """The parser cannot read a part of a message."""

    def __init__(self, status: int = 400) -> None:
        self.status = status


class RequestHead(NamedTuple):
    """A request of HTTP/1.1 or, if `is_old`, of HTTP/1.0."""

    method: str
    target: bytes
    headers: Mapping[bytes, bytes]
    is_old: bool

    def is_last(self) -> bool:
        """Tell whether the connection closes after the response."""
        headers = self.headers
        return self.is_old or (b"connection" in headers and lists(headers[b"connection"], b"close"))


@final
class _Fields:
    """The parser's callbacks for a head."""

    is_complete = False
    target = b""

    def __init__(self) -> None:
        self.fields: list[tuple[bytes, bytes]] = []

    def on_url(self, part: bytes) -> None:
        self.target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name, value))

    def on_headers_complete(self) -> None:
        self.is_complete = True


@final
class HeadReader:
    """Reads the head of one request."""

    def __init__(self) -> None:
        self._found = _Fields()
        self._parser = httptools.HttpRequestParser(self._found)
        self._fed = 0

    def take(self, buffer: bytearray) -> RequestHead | None:
        """Remove the head from the buffer and return it, or return None if it is incomplete.

        Raises:
            Unparsable: the head is malformed, too long or unusual. It remains in the buffer.
        """
        found = self._found
        last = buffer.find(HEAD_END, max(self._fed - 3, 0))
        end = len(buffer) if last < 0 else last + len(HEAD_END)
        if end > MAX_HEAD_BYTES:
            raise Unparsable(431)
        _feed(self._parser, buffer[self._fed : end])
        self._fed = end
        if last < 0 and not found.is_complete:
            return None
        method = self._parser.get_method()
        headers = headers_of(found.fields)
        # The parser also takes other protocols and versions, and several spaces in a row.
        line = b"%s %s HTTP/1." % (method, found.target)
        is_old = not buffer.startswith(line + b"1\r\n")
        if (
            (last < 0 or not found.is_complete)
            or (is_old and not buffer.startswith(line + b"0\r\n"))
            or _is_unusual(headers, is_old=is_old)
        ):
            raise Unparsable
        del buffer[:end]
        return RequestHead(method.decode(), local_target(found.target, headers), headers, is_old)


def local_target(target: bytes, headers: Headers) -> bytes:
    """Return a target's path and query. A whole URL's host replaces `Host` (RFC 9112, 3.2.2)."""
    if (url := _WHOLE_URL.match(target)) is None:
        return target
    headers[b"host"] = url[1]
    return b"/" + url[2]


def take_short_head(buffer: bytearray) -> RequestHead | None:
    """Like `HeadReader.take`, for a short head that has arrived whole. Return None for any other.

    A client sends the same few heads again and again, so each is parsed only once.
    """
    if (last := buffer.find(HEAD_END, 0, SHORT_HEAD_BYTES)) < 0:
        return None
    end = last + len(HEAD_END)
    head = parse_head(bytes(buffer[:end]))
    del buffer[:end]
    return head


@lru_cache(maxsize=512)
def parse_head(head: bytes) -> RequestHead | None:
    """Parse a whole head, or raise Unparsable."""
    return HeadReader().take(bytearray(head))


def _is_unusual(headers: Headers, *, is_old: bool) -> bool:
    """Tell whether a request lacks its one host, has odd framing, or asks for a WebSocket."""
    coding = headers.get(b"transfer-encoding")
    return (
        (b"," in headers[b"host"] if b"host" in headers else not is_old)
        or (coding is not None and coding.lower() != b"chunked")
        or len(headers.get(b"content-length", b"")) > _LENGTH_DIGITS
        or headers.get(b"upgrade", b"").lower() == b"websocket"
    )


def take_response_head(buffer: bytearray) -> tuple[int, Headers] | None:
    """Like `HeadReader.take`, for the status and headers of another node process's response."""
    if (last := buffer.find(HEAD_END)) < 0:
        if len(buffer) > MAX_HEAD_BYTES:
            raise Unparsable
        return None
    found = _Fields()
    parser = httptools.HttpResponseParser(found)
    _feed(parser, buffer[: last + len(HEAD_END)])
    del buffer[: last + len(HEAD_END)]
    return parser.get_status_code(), headers_of(found.fields)


@final
class SizedBody:
    """Reads a body of a known length."""

    def __init__(self, length: int) -> None:
        self._left = length
        self.has_more = length > 0

    def take(self, buffer: bytearray) -> bytes:
        """Remove the body's next bytes from the buffer, and return them."""
        part = bytes(buffer[: self._left])
        del buffer[: len(part)]
        self._left -= len(part)
        self.has_more = self._left > 0
        return part


@final
class _Chunks:
    """The parser's callbacks for a chunked body. Trailers are dropped."""

    is_complete = False

    def __init__(self) -> None:
        self.content = bytearray()
        self.on_body = self.content.extend

    def on_message_complete(self) -> None:
        self.is_complete = True


@final
class ChunkedBody:
    """Reads a body in chunks."""

    def __init__(self) -> None:
        self.has_more = True
        self._found = _Chunks()
        self._parser = httptools.HttpRequestParser(self._found)
        self._parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
        self._parser.feed_data(_CHUNKED_HEAD)
        #: The bytes of extensions and trailers since the last content.
        self._framing_bytes = 0

    def take(self, buffer: bytearray) -> bytes:
        """Remove some of the body from the buffer, and return its content. Raises Unparsable."""
        found = self._found
        limit = min(len(buffer), _CHUNKED_STEP_BYTES)
        fed = 0
        while fed < limit and not found.is_complete:
            line = _EMPTY_LINE.search(buffer, fed, limit)
            end = line.end() if line else limit
            _feed(self._parser, buffer[fed:end])
            fed = end
        del buffer[:fed]
        self.has_more = not found.is_complete
        self._framing_bytes = 0 if found.content else self._framing_bytes + fed
        if self._framing_bytes > MAX_HEAD_BYTES:
            raise Unparsable(431)
        part = bytes(found.content)
        found.content.clear()
        return part


def body_of(headers: Mapping[bytes, bytes]) -> SizedBody | ChunkedBody:
    """Return the reader for the body that follows a head which the parser has accepted."""
    if b"transfer-encoding" in headers:
        return ChunkedBody()
    return SizedBody(int(headers.get(b"content-length", 0)))


def _feed(
    parser: httptools.HttpRequestParser | httptools.HttpResponseParser, data: bytearray
) -> None:
    try:
        parser.feed_data(data)
    except httptools.HttpParserUpgrade:
        pass  # A server may ignore the offer.
    except httptools.HttpParserError:
        raise Unparsable from None
