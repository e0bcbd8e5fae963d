"""Fuzz targets for peer traffic after the handshake: RPCs and Raft messages."""

from collections.abc import Callable, Coroutine, Iterator
from itertools import count
from random import Random
from typing import Any, Final, cast, get_args

import msgpack
import msgspec

from chronosdb.node.controller import messages as h
from chronosdb.node.metadata import forwarding
from chronosdb.node.metadata.raft_channel import RaftChannel
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers import rpc
from chronosdb.node.peers.frames import BadFrame, Channel
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.replication import messages as r
from chronosdb.raft import Message, Result, Status
from chronosdb.raft.consensus.messages import check
from chronosdb.wire.errors import ProtocolError
from tests.fuzz.samples import FROM_CLIENT, FROM_SERVER
from tests.fuzz.target import Feature, Target, error_feature
from tests.fuzz.targets.metadata import raft_messages
from tests.fuzz.targets.wire import mutate_message

#: Deeply nested lists and maps, and huge declared lengths.
DEEP: Final = (b"\x91" * 40, b"\x81\xa1a" * 40, b"\xdd\xff\xff\xff\xff", b"\xc6\x7f\xff\xff\xff")


def _fix_up_call(data: bytes, random: Random) -> bytes:
    """Change a value in an RPC envelope or its response body."""
    try:
        kind, number, ok, body = msgpack.unpackb(data)
        if random.random() < 0.5 and kind == 1:
            return msgpack.packb([1, number, ok, mutate_message(body, random)])
    except ValueError, TypeError:
        return data
    return mutate_message(data, random)


class _FakePeers:
    """A fake peer transport that collects outgoing messages."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []
        self.handlers: dict[int, Callable[[str, bytes], None]] = {}

    def handle(self, channel: int, handler: Callable[[str, bytes], None]) -> None:
        self.handlers[channel] = handler

    def watch(self, *_: object) -> None:
        pass

    def watch_inbound(self, *_: object) -> None:
        pass

    def send(self, _peer: str, _channel: int, body: bytes) -> bool:
        self.sent.append(body)
        return True

    def start_soon(self, function: Callable[..., Coroutine[Any, Any, Any]], *args: Any) -> None:
        """Run a coroutine inline, in place of a nursery. It must not suspend."""
        try:
            function(*args).send(None)
        except StopIteration:
            return
        raise AssertionError("the RPC handler suspended")


async def _echo(_peer: str, body: bytes) -> bytes:
    return body


def _call(data: bytes) -> Feature:
    """Check that a request gets one matching response, and a stray response is ignored."""
    line = _FakePeers()
    calls = RpcEndpoint(cast("Peers", line), Random(1))
    calls.serve("echo", _echo)
    calls._nursery = cast("Any", line)
    try:
        line.handlers[Channel.CALLS]("n1", data)
    except BadFrame as error:
        return error_feature(error)
    assert calls._waiting == {}
    if isinstance(bundle := rpc._DECODER.decode(data), rpc._Bundle):
        assert len(line.sent) == sum(isinstance(one, rpc._Request) for one in bundle.messages)
        return "bundle", bool(line.sent)
    if not line.sent:
        return "answer", _outcome(data)
    (answer,) = line.sent
    asked = _envelope(data)
    told = msgpack.unpackb(answer)
    assert told == [1, asked[1], asked[2] == "echo", asked[3] if asked[2] == "echo" else b""]
    return "question", asked[2] == "echo"


def _envelope(data: bytes) -> list[Any]:
    """Decode an RPC's four fields. A node skips any further ones, which later versions may add."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(data))
    unpacker.feed(data)
    unpacker.read_array_header()
    return [unpacker.unpack() for _ in range(4)]


def _outcome(data: bytes) -> Feature:
    """Decode a response body as a forwarded command's result and check that it round-trips."""
    outcome, index = forwarding.unpack(_envelope(data)[3])
    if isinstance(outcome, Result):
        assert forwarding.unpack(forwarding.pack(outcome, index)) == (outcome, index)
    return type(outcome).__name__


def _call_seeds() -> Iterator[bytes]:
    numbers = count(1)
    for method in ("echo", "submit", "no such method"):
        yield msgpack.packb([0, next(numbers), method, b"body"])
    for outcome in (Result(Status.OK, "made", created=True, id=7), RuntimeError("unknown")):
        body = forwarding.pack(cast("Any", outcome), 7)
        yield msgpack.packb([1, next(numbers), True, body])
    yield msgpack.packb([2, [[0, 1, "echo", b"a"], [1, 2, True, b"b"], [0, 3, "none", b""]]])
    yield msgpack.packb([1, next(numbers), False, b""])
    yield msgpack.packb([1, next(numbers), True, b"\x94" + b"\x91" * 1500])


def _raft(data: bytes) -> Feature:
    """Check that the Raft channel delivers a valid message or raises BadFrame."""
    line = _FakePeers()
    heard = list[Message]()

    def deliver(_peer: str, message: Message) -> None:
        check(message)
        heard.append(message)

    RaftChannel(cast("Peers", line), deliver, lambda: True)
    try:
        line.handlers[Channel.RAFT]("n1", data)
    except BadFrame as error:
        # The rest of the error quotes the input.
        return str(error)[:34]
    return str(heard[0]["type"])


#: Replication and heartbeat messages. An input's first byte selects the expected type.
_BODIES: tuple[msgspec.Struct, ...] = (
    r.BeginRequest([r.BeginItem(1, 0, 7)]),
    r.BeginResponse([r.BeginResult(r.Status.OK, 7, 1, 4096, 8192, [(6, 4096), (7, 8000)])]),
    r.AppendRequest([r.AppendItem(1, 0, 7, 1, 8192, 8000, 4096, None, True, b"raw")]),
    r.AppendRequest(
        [r.AppendItem(1, 0, 7, 1, 9, 9, 9, r.PlainPoint(9, 1, 1, 1_900_000_000_000), False, b"")]
    ),
    r.AppendResponse([r.AppendResult(r.Status.STALE, 8), r.AppendResult(r.Status.OK, 7, 8192)]),
    r.FenceRequest([(1, 0, 8), (1, 1, 3)]),
    r.FenceResponse([(1, 0, 7, 8192)]),
    r.TransferRequest(1, 0, 7, "n2"),
    h.Heartbeat(3, "n1", h.ClockReading(-5, 2), 40, False, [(1, 0, 7)]),
    h.Heartbeat(3, "", None, 0, True, []),
    h.HeartbeatResponse(1000, 1_900_000_000_000, ""),
)


def _body(data: bytes) -> Feature:
    """Check that a replication or heartbeat message raises BadMessage or round-trips."""
    kind = type(_BODIES[data[0] % len(_BODIES)]) if data else r.FenceRequest
    try:
        message = r.decode(data[1:], kind)
    except r.BadMessage as error:
        return kind, error_feature(error)
    said = r.encode(message)
    assert r.decode(said, kind) == message
    return kind


def _fix_up_body(data: bytes, random: Random) -> bytes:
    return data[:1] + mutate_message(data[1:], random)


def _body_seeds() -> Iterator[bytes]:
    for number, body in enumerate(_BODIES):
        yield bytes([number]) + r.encode(body)


def _asked(data: bytes) -> Feature:
    """Check that a forwarded client request or its response is rejected or round-trips."""
    decode = f.decode_response if data[:1] == b"\1" else f.decode_request
    try:
        message = decode("n1", data[1:])
    except ProtocolError as error:
        return error_feature(error)
    said = f.encode(message)
    assert f.encode(decode("n1", said)) == said
    return type(getattr(message, "message", message)).__name__


def _asked_seeds() -> Iterator[bytes]:
    asked = set(get_args(f.PeerRequest))
    answered = set(get_args(f.PeerResponse))
    for one in FROM_CLIENT:
        if type(one) in asked:
            yield b"\0" + f.encode(f.RequestEnvelope(1000, cast("Any", one)))
    for reply in FROM_SERVER:
        if type(reply) in answered:
            yield b"\1" + f.encode(reply)
    for own in (f.ListGroupParts("orders"), f.LockGroup("orders", "billing", "t", 1000, True)):
        yield b"\0" + f.encode(f.RequestEnvelope(1000, own))
    yield b"\1" + f.encode(f.GroupParts([0, 1], [f.GroupPart("billing", ["a"], 5, 1, 0)]))


TARGETS = (
    Target("peer_calls", _call, _call_seeds, _fix_up_call, DEEP, memory_factor=128),
    Target("peer_raft", _raft, raft_messages, mutate_message, (*DEEP, b"\x81\xa4type" * 300)),
    Target("replication_messages", _body, _body_seeds, _fix_up_body, DEEP, memory_factor=128),
    Target("messages_between_nodes", _asked, _asked_seeds, _fix_up_body, DEEP, largest=70_000),
)
