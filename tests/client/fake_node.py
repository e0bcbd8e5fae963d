"""An in-memory node with a real protocol session and scriptable faults.

It provides the guarantees that the client relies on: one response per request, deduplication,
ordered publishes and positions, and credit limits. Leases end with their connection, as on a node
without a reconnect grace. A consumer's test that scripts no fault uses `real_node` instead.
"""

import math
from array import array
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypeVar

import anyio
from anyio.abc import ByteStream, TaskGroup
from anyio.streams.buffered import BufferedByteStream
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream
from anyio.streams.stapled import StapledObjectStream
from msgspec.structs import replace

from chronosdb.client import Client, Event, Seams, Subscription, connect
from chronosdb.client.consuming.runs import encode_runs, runs_of
from chronosdb.client.runtime.background import background_tasks
from chronosdb.raft import LATEST_LEVEL
from chronosdb.wire import BatchBuilder, EventBatch, Role, Row, Session, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import ChronosError, Conflict, LeaseLost, NotFound, Overloaded
from chronosdb.wire.limits import PROTOCOL_VERSION
from chronosdb.wire.messages.events import OUT_OF_ORDER
from tests.client.virtual_time import both_backends_with

M = TypeVar("M", bound=m.Message)

#: A handler that replaces the node's next response to a message type.
Script: TypeAlias = Callable[["Peer", m.Message], None]
AboutLeases: TypeAlias = m.Nack | m.Claim | m.Release | m.Extend

WALL_MS = 1_700_000_000_000
CUT = 100


def welcome(**changed: Any) -> m.Welcome:
    """Return the Welcome of a standalone node of this release, with some fields overridden."""
    usual = m.Welcome(PROTOCOL_VERSION, "cluster", "node", WALL_MS, 2**24, "", int(LATEST_LEVEL))
    return replace(usual, **changed)


@dataclass
class Stored:
    """One event: a batch of one, stored at `published_ms`."""

    batch: EventBatch
    offset: int
    published_ms: int
    fired: bool


@dataclass
class Partition:
    """Events by offset, and the order in which they fired."""

    events: list[Stored] = field(default_factory=list)
    by_id: dict[bytes, Stored] = field(default_factory=dict)
    fired: list[Stored] = field(default_factory=list)

    def store(self, batch: EventBatch, i: int, now_ms: int) -> tuple[int, bool]:
        """Store event `i`; return its offset and whether it was a duplicate."""
        message_id = batch.message_id(i)
        if old := self.by_id.get(message_id):
            if not batch.same_content(i, old.batch, 0):
                raise Conflict(f"id {message_id!r} is taken by another event")
            return old.offset, True
        one = BatchBuilder()
        one.add(batch, i, i + 1)
        due = now_ms if batch.due[i] == NOW else batch.due[i]
        stamped = EventBatch(one.build()).with_due(due.to_bytes(8, "little", signed=True))
        stored = Stored(stamped, len(self.events), now_ms, fired=False)
        self.events.append(stored)
        self.by_id[message_id] = stored
        return stored.offset, False

    def fire(self, now_ms: int) -> None:
        """Give every due event its position."""
        due = [e for e in self.events if not e.fired and e.batch.due[0] <= now_ms]
        for event in sorted(due, key=lambda e: (e.batch.due[0], e.offset)):
            event.fired = True
            self.fired.append(event)


@dataclass
class Lease:
    member: Member
    attempt: int


@dataclass
class Cursor:
    """A group's progress in one partition."""

    settled: set[int] = field(default_factory=set)
    attempts: dict[int, int] = field(default_factory=lambda: defaultdict(int))
    leases: dict[int, Lease] = field(default_factory=dict)


@dataclass(eq=False)
class Member:
    peer: Peer
    subscription: int
    topic: str
    group: str
    credits: int


class Peer:
    """The node's end of one connection."""

    def __init__(self, node: FakeNode, out: MemoryObjectSendStream[bytes]) -> None:
        self.node = node
        self.hello: m.Hello | None = None
        #: The topic, partition, stream and sequence of each `PublishInOrder` that was stored.
        self.stored: set[tuple[str, int, int, int]] = set()
        self._session = Session(Role.SERVER)
        self._out = out

    def send(self, *messages: m.Message) -> None:
        """Send messages, ignoring a closed connection."""
        self.send_bytes(b"".join(self._session.send(message) for message in messages))

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes, which may be malformed."""
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
            self._out.send_nowait(data)

    def cut(self) -> None:
        """Drop the connection without sending Closing."""
        self._out.close()
        self.node.forget(self)

    async def serve(self, incoming: MemoryObjectReceiveStream[bytes]) -> None:
        """Answer until either side ends the connection."""
        with incoming, self._out:
            async for data in incoming:
                self._session.receive_data(data)
                while (message := self._session.next_message()) is not None:
                    self.node.handle(self, message)
        self.node.forget(self)


class FakeNode:
    """One node, reached through `dial` instead of a network."""

    def __init__(self, tasks: TaskGroup) -> None:
        self.now_ms = WALL_MS
        #: The highest feature level that it supports.
        self.level = int(LATEST_LEVEL)
        #: Every message of every client, in order of arrival.
        self.received: list[m.Message] = []
        #: Every address dialled.
        self.dialled: list[tuple[str, int]] = []
        #: While true, connections are refused.
        self.down = False
        self.peers: list[Peer] = []
        self.members: list[Member] = []
        self.topics: dict[str, m.TopicInfo] = {}
        self._scripts: dict[type[m.Message], deque[Script]] = defaultdict(deque)
        self._partitions: dict[tuple[str, int], Partition] = defaultdict(Partition)
        self._cursors: dict[tuple[str, int, str], Cursor] = defaultdict(Cursor)
        self._tasks = tasks

    # ---- test controls -----------------------------------------------------------------------

    async def dial(self, host: str, port: int) -> ByteStream:
        """Open an in-memory stream. Pass this to `connect` as `stream_factory`."""
        self.dialled.append((host, port))
        if self.down:
            raise ConnectionRefusedError(f"connection refused by {host}:{port}")
        to_node, from_client = anyio.create_memory_object_stream[bytes](math.inf)
        to_client, from_node = anyio.create_memory_object_stream[bytes](math.inf)
        peer = Peer(self, to_client)
        self.peers.append(peer)
        self._tasks.start_soon(peer.serve, from_client)
        return BufferedByteStream(StapledObjectStream(to_node, from_node))

    def script(self, kind: type[m.Message], *scripts: Script) -> None:
        """Replace the next answers to messages of `kind`, including its variants."""
        self._scripts[kind].extend(scripts)

    def got(self, kind: type[M]) -> list[M]:
        """Return the received messages of `kind`."""
        return [message for message in self.received if isinstance(message, kind)]

    def cut_all(self) -> None:
        """Break every connection."""
        for peer in list(self.peers):
            peer.cut()

    def advance(self, ms: int) -> None:
        """Advance the wall clock and deliver due events."""
        self.now_ms += ms
        self._deliver()

    def forget(self, peer: Peer) -> None:
        """Remove a closed connection and release its leases."""
        if peer in self.peers:
            self.peers.remove(peer)
        for member in [member for member in self.members if member.peer is peer]:
            self._leave(member)
        self._deliver()

    def cursor(self, topic: str, partition: int, group: str) -> Cursor:
        return self._cursors[topic, partition, group]

    # ---- protocol handlers -------------------------------------------------------------------

    def handle(self, peer: Peer, message: m.Message) -> None:
        self.received.append(message)
        if scripts := next(filter(None, map(self._scripts.get, type(message).__mro__)), None):
            scripts.popleft()(peer, message)
            return
        try:
            self._answer(peer, message)
        except ChronosError as error:
            peer.send(failed(message, error))
        self._deliver()

    def welcome(self) -> m.Welcome:
        return welcome(server_ms=self.now_ms, feature_level=self.level)

    def _answer(self, peer: Peer, message: m.Message) -> None:
        match message:
            case m.Hello():
                peer.hello = message
                peer.send(self.welcome())
            case m.Ping():
                peer.send(m.Pong(message.request, self.now_ms))
            case m.CreateTopic():
                peer.send(self._create(message))
            case m.DescribeTopic():
                peer.send(m.TopicReply(message.request, self._topic(message.name)))
            case m.ListTopics():
                topics = [self.topics[name] for name in sorted(self.topics)]
                peer.send(m.TopicsReply(message.request, topics))
            case m.Publish():
                peer.send(self._publish_in_turn(peer, message))
            case m.Get():
                peer.send(self._get(message))
            case m.GetMany():
                peer.send(self._get_many(message))
            case _:
                self._answer_member(peer, message)

    def _answer_member(self, peer: Peer, message: m.Message) -> None:
        match message:
            case m.Subscribe():
                self._topic(message.topic)
                peer.send(m.Done(message.request))
                its = message
                self.members.append(
                    Member(peer, its.subscription, its.topic, its.group, its.credits)
                )
            case m.Unsubscribe():
                self._leave(self._member(peer, message.subscription))
                peer.send(m.Done(message.request))
            case m.Credit():
                self._member(peer, message.subscription).credits += message.credits
            case _:
                self._answer_lease(peer, message)

    def _answer_lease(self, peer: Peer, message: m.Message) -> None:
        match message:
            case m.Ack():
                cursor = self._cursor_of(peer, message)
                for start, stop in pairs(message.runs):
                    cursor.settled.update(range(start, stop))
                    for position in range(start, stop):
                        cursor.leases.pop(position, None)
                peer.send(m.Done(message.request))
            case m.Nack():
                leases = self._cursor_of(peer, message).leases
                del leases[self._leased(peer, message, [message.position])[0]]
                peer.send(m.Done(message.request))
            case m.Claim():
                held = self._leased(peer, message, positions_of(message.runs))
                peer.send(m.Claimed(message.request, encode_runs(runs_of(held))))
            case m.Release():
                leases = self._cursor_of(peer, message).leases
                for position in self._leased(peer, message, positions_of(message.runs)):
                    del leases[position]
                peer.send(m.Done(message.request))
            case m.Extend():
                self._leased(peer, message, positions_of(message.runs))
                peer.send(m.Done(message.request))

    def _create(self, message: m.CreateTopic) -> m.TopicReply:
        leaders = [""] * message.partitions
        wanted = m.TopicInfo(
            message.name, message.partitions, message.settings, leaders, self.now_ms
        )
        there = self.topics.setdefault(message.name, wanted)
        if (there.partitions, there.settings) != (wanted.partitions, wanted.settings):
            raise Conflict(f"topic {message.name} exists with {there.partitions} partitions")
        return m.TopicReply(message.request, there, created=there is wanted)

    def _publish_in_turn(self, peer: Peer, message: m.Publish) -> m.Published:
        if not isinstance(message, m.PublishInOrder):
            return self._publish(message)
        stream = message.topic, message.partition, message.stream
        if message.follows and (*stream, message.sequence - 1) not in peer.stored:
            raise Overloaded("an earlier publish was refused", details={OUT_OF_ORDER: True})
        response = self._publish(message)
        peer.stored.add((*stream, message.sequence))
        return response

    def _publish(self, message: m.Publish) -> m.Published:
        self._topic(message.topic, message.partitions)
        batch = EventBatch(message.batch)
        batch.check_limits()
        partition = self._partitions[message.topic, message.partition]
        found = [partition.store(batch, i, self.now_ms) for i in range(batch.count)]
        if not any(duplicate for _, duplicate in found):
            return m.Published(message.request, found[0][0])
        offsets = array("q", [offset for offset, _ in found]).tobytes()
        return m.Published(message.request, 0, offsets, bytes(dup for _, dup in found))

    def _get(self, message: m.Get) -> m.GetReply:
        self._topic(message.topic, message.partitions)
        event = self._partitions[message.topic, message.partition].by_id.get(message.message_id)
        if event is None:
            return m.GetReply(message.request, "")
        state = "fired" if event.fired else "pending"
        return m.GetReply(
            message.request, state, event.offset, event.published_ms, event.batch.blob
        )

    def _get_many(self, message: m.GetMany) -> m.GotMany:
        place = message.topic, message.partition
        gets = (m.Get(0, *place, one, message.partitions) for one in message.message_ids)
        found = [(index, reply) for index, reply in enumerate(map(self._get, gets)) if reply.state]
        return m.GotMany(message.request, len(message.message_ids), found)

    def _leased(self, peer: Peer, message: AboutLeases, positions: Sequence[int]) -> list[int]:
        """Return the `positions` still leased to the sender."""
        leases = self._cursor_of(peer, message).leases
        theirs = {p: lease for p, lease in leases.items() if lease.member.peer is peer}
        held = [p for p in positions if p in theirs and theirs[p].attempt == message.attempt]
        if not held:
            raise LeaseLost("another member has it now")
        return held

    def _deliver(self) -> None:
        for (topic, number), partition in self._partitions.items():
            partition.fire(self.now_ms)
            for member in self.members:
                if member.topic == topic and member.credits:
                    self._deliver_to(member, number, partition)

    def _deliver_to(self, member: Member, number: int, partition: Partition) -> None:
        cursor = self._cursors[member.topic, number, member.group]
        taken = cursor.settled | cursor.leases.keys()
        free = [position for position in range(len(partition.fired)) if position not in taken]
        if positions := free[: member.credits]:
            member.credits -= len(positions)
            for position in positions:
                cursor.attempts[position] += 1
                cursor.leases[position] = Lease(member, cursor.attempts[position])
            member.peer.send(
                deliver(
                    member.subscription,
                    number,
                    self.now_ms,
                    positions=positions,
                    attempts=[cursor.attempts[position] for position in positions],
                    events=[partition.fired[position] for position in positions],
                )
            )

    def _topic(self, name: str, expected_count: int = 0) -> m.TopicInfo:
        if name not in self.topics:
            raise NotFound(f"no topic {name}: create it first")
        there = self.topics[name].partitions
        if expected_count not in {0, there}:
            raise NotFound(f"{there} partitions", details={"partitions": there})
        return self.topics[name]

    def _member(self, peer: Peer, subscription: int) -> Member:
        for member in self.members:
            if member.peer is peer and member.subscription == subscription:
                return member
        raise NotFound(f"no subscription {subscription}")

    def _cursor_of(self, peer: Peer, message: m.Ack | AboutLeases) -> Cursor:
        member = self._member(peer, message.subscription)
        return self._cursors[member.topic, message.partition, member.group]

    def _leave(self, member: Member) -> None:
        self.members.remove(member)
        for cursor in self._cursors.values():
            for position in [p for p, lease in cursor.leases.items() if lease.member is member]:
                del cursor.leases[position]


def deliver(
    subscription: int,
    partition: int,
    sent_ms: int,
    *,
    positions: Sequence[int],
    attempts: Sequence[int],
    events: Sequence[Stored],
) -> m.Deliver:
    batch = BatchBuilder()
    for event in events:
        batch.add(event.batch, 0, 1)
    return m.Deliver(
        subscription,
        partition,
        sent_ms,
        30_000,
        memoryview(array("q", positions).tobytes()),
        memoryview(array("q", [event.offset for event in events]).tobytes()),
        memoryview(array("q", [event.published_ms for event in events]).tobytes()),
        memoryview(array("H", attempts).tobytes()),
        memoryview(batch.build()),
    )


def one_delivery(**columns: bytes) -> m.Deliver:
    """Build a Deliver frame of one synthetic event, overriding the given columns."""
    event = bytes.fromhex("01000000") + bytes(8 + 4 + 4 + 2) + b"\x01\x00a"
    whole = {
        "positions": array("q", [0]).tobytes(),
        "offsets": array("q", [0]).tobytes(),
        "published": array("q", [0]).tobytes(),
        "attempts": array("H", [1]).tobytes(),
        "batch": event,
        **columns,
    }
    views = {name: memoryview(raw) for name, raw in whole.items()}
    return m.Deliver(1, 0, 0, 30_000, since_ms=0, **views)


def settled(node: FakeNode) -> set[int]:
    return node.cursor("orders", 0, "g").settled


def pairs(runs: memoryview) -> Iterable[tuple[int, int]]:
    """Decode the position ranges of an Ack."""
    numbers = runs.cast("B").cast("q").tolist()
    return zip(numbers[0::2], numbers[1::2], strict=True)


def positions_of(runs: memoryview) -> list[int]:
    return [position for run in pairs(runs) for position in range(*run)]


def failed(message: m.Message, error: ChronosError) -> m.Failed:
    """Build the error response to `message`."""
    request: int = getattr(message, "request", 0)
    return m.Failed(request, error.code, error.message, error.retryable, error.details)


def fails_with(error: ChronosError) -> Script:
    """Return a script that responds with `error`."""
    return lambda peer, message: peer.send(failed(message, error))


def cuts(peer: Peer, _message: m.Message) -> None:
    """Drop the connection instead of responding."""
    peer.cut()


def stays_silent(_peer: Peer, _message: m.Message) -> None:
    """Ignore the request."""


@asynccontextmanager
async def running_node() -> AsyncIterator[FakeNode]:
    async with background_tasks() as tasks:
        yield FakeNode(tasks)


@asynccontextmanager
async def client_of(node: FakeNode, *, timeout_s: float = 10.0) -> AsyncIterator[Client]:
    """Yield a client that uses the node's clock and no backoff jitter."""
    seams = Seams(now_ms=lambda: node.now_ms, unit=lambda: 0.0)
    async with connect("node", timeout=timeout_s, stream_factory=node.dial, seams=seams) as client:
        yield client


@asynccontextmanager
async def node_and_client(
    topic: str = "orders", partitions: int = 1
) -> AsyncIterator[tuple[FakeNode, Client]]:
    """Yield a node with one topic and a connected client."""
    async with running_node() as node, client_of(node) as client:
        await client.create_topic(topic, partitions)
        yield node, client


on_fake_node = both_backends_with(node_and_client, "node", "db")


def opens(*messages: Callable[[int], m.Message], until: int = CUT) -> Script:
    """Return a script that opens the stream and sends `messages`, built with its stream id."""

    def answer(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Replay)
        at = message.place.at if message.place else 0
        peer.send(m.ReplayOpened(message.request, m.ReplayPlace(until, at, 0)))
        peer.send(*(make(message.stream) for make in messages))

    return answer


def frame(offsets: Sequence[int], /, **columns: bytes) -> Callable[[int], m.Replayed]:
    """Build a frame of events "e<offset>" whose publish times equal their offsets."""
    batch = encode_batch([Row(b"e%d" % n, 7, b"", b"", b"") for n in offsets])
    numbers = array("q", offsets).tobytes()
    usual = {"offsets": numbers, "published": numbers, "positions": b"", "fired": b""}
    whole = {name: memoryview(raw) for name, raw in {**usual, **columns}.items()}
    return lambda stream: m.Replayed(stream, **whole, batch=memoryview(batch))


def ends(error: ChronosError | None = None) -> Callable[[int], m.ReplayEnd]:
    if error is None:
        return m.ReplayEnd
    return lambda stream: m.ReplayEnd(stream, error.code, error.message, error.retryable)


@asynccontextmanager
async def consuming(
    count: int, *, credits_: int = 256, partitions: int = 1
) -> AsyncIterator[tuple[FakeNode, Client, Subscription]]:
    """Yield a subscription to a topic with `count` due events."""
    async with node_and_client(partitions=partitions) as (node, db):
        await db.publish_many("orders", [Event(payload=b"%d" % i) for i in range(count)])
        async with db.consume("orders", group="g", credits=credits_) as events:
            await anyio.wait_all_tasks_blocked()
            yield node, db, events
