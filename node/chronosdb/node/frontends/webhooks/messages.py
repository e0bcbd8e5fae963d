"""The bytes of a webhook's request, and the parsing of its response (no I/O).

httptools parses the usual response. It refuses some that real endpoints send, such as those with
bare line feeds, folded headers or a repeated length, and its lenient modes accept too much. So h11,
which is many times slower, reads any other response again from its start. If h11 refuses the
headers too, it gets them once more without the sloppy ones: the endpoint has still answered.
"""

import re
from typing import Final

import h11
import httptools

from chronosdb.node.frontends.webhooks.request import Headers
from chronosdb.node.runtime.resources.gc_tuning import drop_frames

HEAD_BYTES_MAX: Final = 64 * 1024
_HEAD_END: Final = re.compile(rb"\n\r?\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d +([1-9]\d\d)(?:\s|\Z)")
_FIELD: Final = re.compile(rb"([-!#$%&'*+.^_`|~\w]+)[ \t]*:([\t -~\x80-\xff]*)\r?")
_FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})


def encode_request(method: bytes, target: bytes, headers: Headers, body: bytes) -> bytes:
    """Encode a request whose target and headers have been validated."""
    head = b"\r\n".join([b"%s %s HTTP/1.1" % (method, target), *map(b": ".join, headers)])
    assert head.count(b"\r") == head.count(b"\n") == len(headers), "a line break in a header"
    return b"%s\r\n\r\n%s" % (head, body)


class ResponseReader:
    """Reads one response, and discards its body."""

    def __init__(self) -> None:
        #: 0 until the head of the final response is complete.
        self.status = 0
        #: With names in lower case.
        self.headers: Headers = []
        self.is_complete = False
        #: Whether the response is complete, and allows another request on its connection.
        self.keeps_alive = False
        #: Whether further bytes came with its end.
        self.has_surplus = False
        #: Why the response cannot be completed, if that is so.
        self.fault = ""
        self._parts = _Parts()
        self._parser = httptools.HttpResponseParser(self._parts)
        #: All input so far, until `_tolerant` has accepted the head of the final response.
        self._received = bytearray()
        self._tolerant: h11.Connection | None = None
        self._may_repair = False
        self._is_repaired = False

    def use_h11(self, method: bytes = b"POST") -> h11.Connection:
        """Leave the response to h11 alone. One to CONNECT needs that, because it has no body."""
        self._tolerant = http = h11.Connection(h11.CLIENT, HEAD_BYTES_MAX)
        http.send(h11.Request(method=method, target=b"/", headers=[(b"host", b"endpoint")]))
        http.send(h11.EndOfMessage())
        if self._received:
            http.receive_data(bytes(self._received))
        return http

    def feed(self, data: bytes) -> None:
        """Take the next input, which is empty at the end of the stream."""
        if self._tolerant is None and data and self._parse_usual(data):
            return
        self._may_repair |= self._tolerant is None
        http = self._tolerant or self.use_h11()
        http.receive_data(data)
        if not self.status:
            self._received += data
        if not (self._parse_any(http) or (data and self._may_repair and self._repair())):
            self.fault = "malformed response" if data else "connection lost"
        if self.status:
            self._received.clear()

    def _repair(self) -> bool:
        """Parse the input again with a tidy head, and return whether the response can go on."""
        if self.status or (found := _loose_head(bytes(self._received))) is None:
            return False
        self.status, self.headers, body = found
        self._is_repaired = True
        framing = [b": ".join(field) for field in self.headers if field[0] in _FRAMING]
        self._received[:] = b"\r\n".join([b"HTTP/1.1 %d" % self.status, *framing, b"", body])
        headers = self.headers
        can_go_on = self._parse_any(self.use_h11())
        self.headers = headers
        return can_go_on

    def _parse_usual(self, data: bytes) -> bool:
        """Parse input with httptools, or return False if the response is not a usual one."""
        parts = self._parts
        parser = self._parser
        start = self._received or data
        if len(self._received) + len(data) > HEAD_BYTES_MAX or not start.startswith(b"HTTP/1."):
            return False
        try:
            # The parser does not tell where a message ends, so the last byte goes in alone.
            parser.feed_data(data[:-1])
            has_ended_early = parts.is_complete
            parser.feed_data(data[-1:])
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            return False
        if has_ended_early:
            return False
        if parts.has_head and not self.status:
            codings = [value for name, value in parts.headers if name == b"transfer-encoding"]
            if parser.get_status_code() < 200 or codings not in ([], [b"chunked"]):
                return False
            self.status = parser.get_status_code()
            self.headers = [(name, value.strip()) for name, value in parts.headers]
        if parts.is_complete:
            self.is_complete = True
            self.keeps_alive = parser.get_http_version() == "1.1" and not _closes(self.headers)
        self._received += data
        return True

    def _parse_any(self, http: h11.Connection) -> bool:
        """Parse the input that h11 has, or return False if it is malformed."""
        try:
            while not self.is_complete and (event := http.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Response):
                    self.status = event.status_code
                    self.headers = list(event.headers)
                elif not isinstance(event, h11.Data | h11.InformationalResponse):
                    self.is_complete = True
                    self.keeps_alive = http.their_state is h11.DONE and not self._is_repaired
                    self.has_surplus = bool(http.trailing_data[0])
        except h11.RemoteProtocolError as error:
            drop_frames(error)
            return False
        return True


class _Parts:
    """The callbacks of httptools. They are apart from the reader, to avoid a reference cycle."""

    def __init__(self) -> None:
        self.headers: Headers = []
        self.has_head = False
        self.is_complete = False

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.has_head:  # Later ones are trailers.
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.has_head = True

    def on_message_complete(self) -> None:
        self.is_complete = True


def _loose_head(data: bytes) -> tuple[int, Headers, bytes] | None:
    """Return the final status, the readable headers, and what follows them; None if there is none."""
    start = 0
    while (line := _STATUS_LINE.match(data, start)) and (end := _HEAD_END.search(data, start)):
        if (status := int(line[1])) >= 200:
            fields = map(_FIELD.fullmatch, data[start : end.start()].split(b"\n")[1:])
            headers = [(field[1].lower(), field[2].strip()) for field in fields if field]
            return status, headers, data[end.end() :]
        if status == 101:
            break
        start = end.end()
    return None


def _closes(headers: Headers) -> bool:
    options = b",".join([value for name, value in headers if name == b"connection"])
    return b"close" in map(bytes.strip, options.lower().split(b","))
