"""Which HTTP requests wait at the gate of a busy node, and the cheapest ways to refuse them."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple, final

from chronosdb.node.frontends.http.counts import RequestCounts
from chronosdb.node.frontends.http.endpoint import PREFIX
from chronosdb.node.frontends.http.exchange import (
    SERVER,
    Disconnected,
    Exchange,
    Headers,
    encode_head,
)
from chronosdb.node.frontends.http.parsing import HEAD_END, SHORT_HEAD_BYTES, Unparsable, parse_head
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.admission import OVERLOADED, UNIT_BYTES, Admission, Waiter
from chronosdb.node.runtime.streams import TcpStream

#: The routes that keep running jobs alive, and those with which an operator finds and stops a load.
_URGENT: Final = re.compile(
    rf"{PREFIX}/(?:topics/[^/]+/groups/[^/]+/(?:ack|nack|extend|release|claim|watch|leave|pause)"
    r"|schedules/[^/]+/pause|cluster|stats|whoami)"
)
_TOPIC: Final = re.compile(rf"{PREFIX}/topics/([^/]{{1,256}})(?:/(events|batch)\Z)?")
#: What a small request takes of the node's allowance.
COST: Final = 6
#: A connection reads about this much of a body while its request waits.
_BUFFERED_BYTES: Final = 256 * 1024
_PEEK_BYTES: Final = 16 * 1024


class _Publish(NamedTuple):
    """What the head of a publish tells."""

    topic: str
    route: str
    #: The size of the head and the body.
    size: int
    is_last: bool


@final
class Pacing:
    """The gates of one process's HTTP port."""

    def __init__(self, admission: Admission, counts: RequestCounts, headers: Headers) -> None:
        """Refusals carry `headers`."""
        self.requests = admission.gate("http")
        self.handshakes = admission.handshake_gate("https")
        self._counts = counts
        self._refusal = _encode_refusal(headers)
        self._last_refusal = _encode_refusal(headers | {b"connection": b"close"})

    async def wait(self, exchange: Exchange) -> None:
        """Wait for the turn of a request that found no allowance, or raise HttpError."""
        if not exchange.path.startswith(PREFIX) or _URGENT.fullmatch(exchange.path):
            return
        gate = self.requests
        host = exchange.remote.address
        topic, publishes = found.groups() if (found := _TOPIC.match(exchange.path)) else ("", "")
        size = _BUFFERED_BYTES if b"transfer-encoding" in exchange.headers else 0
        size = min(size or int(exchange.headers.get(b"content-length", 0)), _BUFFERED_BYTES)
        cost = COST + 4 * size // UNIT_BYTES  # JSON costs more than a native batch.
        gate.note_source(host, topic, cost)
        # A host's publishes have a lane of their own, so that its workers' pulls get their share.
        lane = host, bool(publishes)
        if not gate.refuses(lane):
            gate.add(lane, waiter := Waiter(cost, lambda: exchange.is_abandoned))
            if await waiter.wait():
                return
        if publishes:
            exchange.route = _route(publishes)
        raise Disconnected if exchange.is_abandoned else _error()

    def refusal_of(self, data: bytes, host: str) -> bytes:
        """Return the response if `data` is one whole publish that is refused, or else b""."""
        publish = _whole_publish(data)
        is_refused = publish and not publish.is_last and self._refuses(publish, host)
        return self._refusal if is_refused else b""

    def refuses_first(self, stream: TcpStream) -> bool:
        """Refuse the publish with which a plaintext connection begins, and tell whether to close."""
        publish = _whole_publish(stream.receive_now(_PEEK_BYTES, peek=True))
        if not (publish and self._refuses(publish, stream.remote_host())):
            return False
        stream.receive_now(publish.size)  # Unread data would reset the connection.
        stream.send_now(self._last_refusal)
        return True

    def _refuses(self, publish: _Publish, host: str) -> bool:
        if not self.requests.refuses((host, True)):
            return False
        self.requests.note_source(host, publish.topic, COST)
        self._counts.add_refusal(publish.route)
        return True


def _whole_publish(data: bytes) -> _Publish | None:
    end = data.find(HEAD_END, 0, SHORT_HEAD_BYTES)
    publish = None if end < 0 else _publish_of(data[: end + len(HEAD_END)])
    return publish if publish and publish.size == len(data) else None


@lru_cache(maxsize=512)
def _publish_of(data: bytes) -> _Publish | None:
    try:
        head = parse_head(data)
    except Unparsable:
        return None
    if head is None or head.method != "POST" or b"transfer-encoding" in head.headers:
        return None
    found = _TOPIC.match(head.target.partition(b"?")[0].decode("latin-1"))
    if found is None or not found[2]:
        return None
    size = len(data) + int(head.headers.get(b"content-length", 0))
    return _Publish(found[1], _route(found[2]), size, head.is_last())


def _route(last_segment: str) -> str:
    return f"{PREFIX}/topics/{{topic}}/{last_segment}"


def _error() -> HttpError:
    return HttpError(503, "overloaded", OVERLOADED)


def _encode_refusal(headers: Headers) -> bytes:
    """Return a whole response. With a status of 5xx, it needs no date (RFC 9110, 6.6.1)."""
    error = _error()
    body = error.body()
    own = {b"content-length": b"%d" % len(body), b"server": SERVER}
    return encode_head(b"HTTP/1.1 503 ", headers | error.headers | own) + body
