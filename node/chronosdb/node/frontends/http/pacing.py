"""Which HTTP requests wait at the gate of a busy node, and the cheapest ways to refuse them.

Under overload, most requests are held or refused, so that must cost far less than serving one. A
small publish that has arrived whole is therefore decided on as it is read or accepted, before any
task works on it. Other requests come to `HttpAdmission.decide` through `HttpAdmission.wait`.
"""

import re
from collections.abc import Callable, Hashable, Mapping
from enum import Enum, auto
from functools import lru_cache
from typing import Final, NamedTuple, final, override

from chronosdb.node.frontends.http.counts import RequestCounts
from chronosdb.node.frontends.http.endpoint import PREFIX
from chronosdb.node.frontends.http.exchange import (
    SERVER,
    STATUS_LINES,
    Disconnected,
    Exchange,
    Headers,
    Remote,
    encode_head,
)
from chronosdb.node.frontends.http.parsing import HEAD_END, SHORT_HEAD_BYTES, Unparsable, parse_head
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.network.streams import TcpStream
from chronosdb.node.runtime.scheduling.admission import (
    UNIT_BYTES,
    Admission,
    Gate,
    Ticket,
    Waiter,
)
from chronosdb.node.runtime.scheduling.forwarding_hold import ForwardingHold
from chronosdb.wire.errors import OVERLOADED

#: The routes that keep running jobs alive, and those with which an operator finds and stops a load.
_URGENT: Final = re.compile(
    rf"{PREFIX}/(?:topics/[^/]+/groups/[^/]+/"
    r"(?:ack|nack|report|progress|extend|release|claim|watch|leave|pause)"
    r"|schedules/[^/]+/pause|cluster|stats|whoami)"
)
_TOPIC: Final = re.compile(rf"{PREFIX}/topics/([^/]{{1,256}})(?:/(events|batch)\Z)?")
#: What a small request takes of the node's allowance.
COST: Final = 6
_CONNECTION_COST: Final = 3
#: A connection reads about this much of a body while its request waits.
_BUFFERED_BYTES: Final = 256 * 1024
#: A chunked body counts as at least this large. A gate then holds as many as a node serves at once.
_CHUNKED_BYTES: Final = 32 * 1024
_PEEK_BYTES: Final = 16 * 1024


class Decision(Enum):
    """What happens to a request that has found no room at once."""

    SERVE = auto()
    WAIT = auto()
    REFUSE = auto()


class Demand(NamedTuple):
    """What the head of a request tells."""

    topic: str
    #: The route of a publish, and otherwise "".
    route: str
    #: The header that names its user. It is not checked yet.
    authorization: bytes
    cost: int
    #: Whether it may have to wait in the router's queue, as all but a pull may.
    is_forwarded: bool = True
    #: For a publish that has arrived whole: its size, and whether it ends its connection.
    size: int = 0
    is_last: bool = False


@final
class HttpAdmission:
    """Decides for one process's HTTP port whether a request is served, waits or is refused."""

    def __init__(
        self, admission: Admission, hold: ForwardingHold, counts: RequestCounts, headers: Headers
    ) -> None:
        """Refusals carry `headers`."""
        self._take = admission.take
        self._requests = admission.gate("http")
        self._hold = hold
        self.handshakes = admission.handshake_gate("https")
        self._counts = counts
        self._refusal = _encode_refusal(headers)
        self._last_refusal = _encode_refusal(headers | {b"connection": b"close"})

    def has_room(self, cost: int = COST) -> bool:
        """Draw on the allowance without a look at the request. If that fails, ask `decide`."""
        return not self._hold.is_on and self._take(cost)

    def decide(self, demand: Demand, remote: Remote) -> Decision:
        """Decide on a request. One that is to wait must be passed to `queue` at once."""
        gate = self._gate_of(demand)
        if not (gate is self._hold.gate and self._hold.is_on) and self._take(demand.cost):
            return Decision.SERVE
        gate.note_source(remote.address, demand.topic, demand.cost)
        return (
            Decision.REFUSE if gate.refuses(_caller(demand, remote), demand.cost) else Decision.WAIT
        )

    def queue(self, demand: Demand, remote: Remote, ticket: Ticket) -> None:
        """Queue a request. It keeps its place for as long as its caller waits."""
        self._gate_of(demand).add(_caller(demand, remote), ticket)

    def _gate_of(self, demand: Demand) -> Gate:
        is_held = demand.is_forwarded and demand.topic in self._hold.topics
        return self._hold.gate if is_held else self._requests

    async def wait(self, exchange: Exchange) -> None:
        """Wait for the turn of a request that has found no room, or raise HttpError."""
        if not exchange.path.startswith(PREFIX) or _URGENT.fullmatch(exchange.path):
            return
        headers = exchange.headers
        size = (
            max(_CHUNKED_BYTES, exchange.unread_bytes()) if b"transfer-encoding" in headers else 0
        )
        demand = _demand(exchange.path, headers, size or int(headers.get(b"content-length", 0)))
        decision = self.decide(demand, exchange.remote)
        if decision is Decision.WAIT:
            waiter = Waiter(demand.cost, lambda: exchange.is_abandoned)
            self.queue(demand, exchange.remote, waiter)
            if await waiter.wait():
                return
        if decision is not Decision.SERVE:
            exchange.route = demand.route or exchange.route
            raise Disconnected if exchange.is_abandoned else _error()

    def first_publish(self, stream: TcpStream) -> Demand | None:
        """Return the publish of a new plaintext connection, if there is one and no room for it."""
        if self.has_room(_CONNECTION_COST):
            return None
        return whole_publish(stream.receive_now(_PEEK_BYTES, peek=True))

    def refusal(self, publish: Demand) -> bytes:
        """Count a publish that is refused, and return its response."""
        self._counts.add_unserved(publish.route, is_abandoned=False)
        return self._refusal

    def close(self, publish: Demand, stream: TcpStream) -> None:
        """Count and refuse the first publish of a connection, and close the connection."""
        self._counts.add_unserved(publish.route, is_abandoned=False)
        stream.close_with(self._last_refusal, unread_bytes=publish.size)

    def count_abandoned(self, publish: Demand) -> None:
        """Count a publish whose caller has left while it waited."""
        self._counts.add_unserved(publish.route, is_abandoned=True)


@final
class FirstPublish(Ticket):
    """The ticket of a new connection. Its publish stays in the socket, and it has no task yet."""

    __slots__ = ("_then", "publish", "stream")

    def __init__(
        self, publish: Demand, stream: TcpStream, then: Callable[[FirstPublish], None]
    ) -> None:
        super().__init__(publish.cost)
        self.publish = publish
        self.stream = stream
        self._then = then

    @override
    def has_given_up(self, waited_s: float) -> bool:
        return self.stream.has_remote_closed()

    @override
    def decided(self) -> None:
        self._then(self)


def whole_publish(data: bytes) -> Demand | None:
    """Describe the publish that `data` is, or return None if it is more, less or something else."""
    end = data.find(HEAD_END, 0, SHORT_HEAD_BYTES)
    publish = None if end < 0 else _publish_of(data[:end])
    return publish if publish and publish.size == len(data) else None


@lru_cache(maxsize=512)
def _publish_of(lines: bytes) -> Demand | None:
    data = lines + HEAD_END
    try:
        head = parse_head(data)
    except Unparsable:
        return None
    if head is None or head.method != "POST" or b"transfer-encoding" in head.headers:
        return None
    body_bytes = int(head.headers.get(b"content-length", 0))
    demand = _demand(head.target.partition(b"?")[0].decode("latin-1"), head.headers, body_bytes)
    whole = demand._replace(size=len(data) + body_bytes, is_last=head.is_last())
    return whole if demand.route else None


def _demand(path: str, headers: Mapping[bytes, bytes], body_bytes: int) -> Demand:
    topic, verb = found.groups() if (found := _TOPIC.match(path)) else ("", "")
    route = f"{PREFIX}/topics/{{topic}}/{verb}" if verb else ""
    user = headers.get(b"authorization", b"")
    return Demand(topic, route, user, _cost(body_bytes), is_forwarded=not path.endswith("/pull"))


def _caller(demand: Demand, remote: Remote) -> Hashable:
    """Name a request's lane. Publishes have their own, so that a worker's pulls get their share."""
    return remote, demand.authorization, demand.topic, bool(demand.route)


def _cost(body_bytes: int) -> int:
    # JSON costs more than a native batch.
    return max(COST, 4 * min(body_bytes, _BUFFERED_BYTES) // UNIT_BYTES)


def _error() -> HttpError:
    return HttpError(503, "overloaded", OVERLOADED)


def _encode_refusal(headers: Headers) -> bytes:
    """Return a whole response. With a status of 5xx, it needs no date (RFC 9110, 6.6.1)."""
    error = _error()
    body = error.body()
    own = {b"content-length": b"%d" % len(body), b"server": SERVER}
    return encode_head(STATUS_LINES[503], headers | error.headers | own) + body
