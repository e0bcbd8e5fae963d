"""A client on real nodes in virtual time, on trio or asyncio, with a record of its messages."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
from anyio.abc import ByteStream

from chronosdb.client import Client, Delivery, Event, Seams, Subscription, connect
from chronosdb.testing.network import AnyioStream
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from tests.client.fake_node import pairs
from tests.client.guest import OnTrio, on_trio
from tests.client.virtual_time import both_backends_with
from tests.support.in_cluster import Cluster, cluster
from tests.support.in_process import broker

#: Long enough for a node to answer everything that it has received.
MOMENT_S = 0.05
NAMES = ("n1", "n2", "n3")


class Tap(ByteStream):
    """A connection to a real node that decodes what passes in both directions."""

    def __init__(self, stream: ByteStream, run: OnTrio, node: TappedNode) -> None:
        self.sent: list[m.Message] = []
        self.heard: list[m.Message] = []
        self.is_open = True
        self._stream = stream
        self._run = run
        self._node = node
        self._as_node = Session(Role.SERVER)
        self._as_client = Session(Role.CLIENT)

    async def send(self, item: bytes) -> None:
        self._as_node.receive_data(item)
        while (message := self._as_node.next_message()) is not None:
            if isinstance(message, m.Hello):
                self._as_client.send(message)
            self.sent.append(message)
            self._node.received.append(message)
        await self._run(self._stream.send, item)

    async def receive(self, max_bytes: int = 65536) -> bytes:
        data = await self._run(self._stream.receive, max_bytes)
        self._as_client.receive_data(data)
        while (message := self._as_client.next_message()) is not None:
            if isinstance(message, m.Welcome):
                self._as_node.send(message)
            self.heard.append(message)
        return data

    async def send_eof(self) -> None:
        await self._run(self._stream.send_eof)

    async def aclose(self) -> None:
        self.is_open = False
        await self._run(self._stream.aclose)

    def confirmed[M: m.Request[Any]](self, kind: type[M]) -> list[M]:
        """Return the requests of `kind` that the node has answered with `Done`."""
        done = {one.request for one in self.heard if isinstance(one, m.Done)}
        return [one for one in self.sent if isinstance(one, kind) and one.request in done]


class TappedNode:
    """A real node, as its clients' connections show it."""

    def __init__(self, machine: Any, run: OnTrio) -> None:
        self.machine = machine
        self.run = run
        #: Every message of every client, in the order of sending.
        self.received: list[m.Message] = []
        #: While true, connections are refused.
        self.down = False
        self._taps: list[Tap] = []

    async def dial(self, _host: str, _port: int) -> ByteStream:
        """Open a connection. Pass this to `connect` as `stream_factory`."""
        if self.down:
            raise ConnectionRefusedError("the node is down")
        is_alone = not hasattr(self.machine, "dial")
        stream = await self.run(self.machine.network.connect if is_alone else self.machine.dial)
        self._taps.append(Tap(AnyioStream(stream), self.run, self))
        return self._taps[-1]

    def got[M: m.Message](self, kind: type[M]) -> list[M]:
        """Return the received messages of `kind`."""
        return [message for message in self.received if isinstance(message, kind)]

    async def cut_all(self) -> None:
        """Break every connection."""
        for tap in list(self._taps):
            await tap.aclose()

    def settled(self) -> set[tuple[int, int]]:
        """Return the partition and position of each event whose ack the node has confirmed."""
        acks = (ack for tap in self._taps for ack in tap.confirmed(m.Ack))
        runs = ((ack.partition, run) for ack in acks for run in pairs(ack.runs))
        return {(partition, position) for partition, run in runs for position in range(*run)}

    @property
    def members(self) -> int:
        """The number of subscriptions on open connections."""
        return sum(
            len(tap.confirmed(m.Subscribe)) - len(tap.confirmed(m.Unsubscribe))
            for tap in self._taps
            if tap.is_open
        )

    @property
    def delivered(self) -> int:
        """The number of deliveries so far."""
        return sum(len(one.attempts) // 2 for one in self._heard() if isinstance(one, m.Deliver))

    @property
    def unused_credits(self) -> int:
        """The credits that the node was given, and has neither used nor returned."""
        given = sum(one.credits for one in (*self.got(m.Subscribe), *self.got(m.Credit)))
        returned = sum(one.credits for one in self._heard() if isinstance(one, m.Recalled))
        return given - returned - self.delivered

    def _heard(self) -> Iterator[m.Message]:
        return (message for tap in self._taps for message in tap.heard)


def settled(node: TappedNode) -> set[int]:
    """Return the positions that were acknowledged in partition 0."""
    return {position for partition, position in node.settled() if partition == 0}


def _seams(machine: Any) -> Seams:
    """Use the machine's clock, and no backoff jitter."""
    offset_ms = machine.now_ms - round(anyio.current_time() * 1000)
    return Seams(now_ms=lambda: offset_ms + round(anyio.current_time() * 1000), unit=lambda: 0.0)


@asynccontextmanager
async def node_and_client(
    partitions: int = 1, **settings: Any
) -> AsyncIterator[tuple[TappedNode, Client]]:
    """Yield a standalone node with the topic "orders", and a connected client."""
    async with on_trio(broker(None, **settings)) as (machine, run):
        node = TappedNode(machine, run)
        async with connect("node", stream_factory=node.dial, seams=_seams(machine)) as db:
            await db.create_topic("orders", partitions)
            yield node, db


on_real_node = both_backends_with(node_and_client, "node", "db")


@asynccontextmanager
async def consuming(
    count: int, *, credits_: int = 256, partitions: int = 1
) -> AsyncIterator[tuple[TappedNode, Client, Subscription]]:
    """Yield a subscription to a topic with `count` due events."""
    async with node_and_client(partitions) as (node, db):
        await db.publish_many("orders", [Event(payload=b"%d" % i) for i in range(count)])
        await anyio.sleep(MOMENT_S)
        async with db.consume("orders", group="g", credits=credits_) as events:
            await anyio.sleep(MOMENT_S)
            yield node, db, events


class TappedCluster:
    """Three real nodes, each of which leads one partition of the topic "orders"."""

    def __init__(self, machines: Cluster, run: OnTrio) -> None:
        self.nodes = {name: TappedNode(machines[name], run) for name in NAMES}
        self._machines = machines

    async def dial(self, host: str, port: int) -> ByteStream:
        """Open a connection. Pass this to `connect` as `stream_factory`."""
        return await self.nodes[host].dial(host, port)

    def leader(self, partition: int) -> TappedNode:
        return self.nodes[self._machines.any.view.topics["orders"].leaders[partition]]

    def total(self, kind: type[m.Message]) -> int:
        """Count the messages of `kind` received by all nodes."""
        return sum(len(node.got(kind)) for node in self.nodes.values())

    @property
    def settled(self) -> int:
        """The number of events whose ack a node has confirmed."""
        return sum(len(node.settled()) for node in self.nodes.values())

    @property
    def leased(self) -> int:
        """The number of deliveries that have not been acknowledged."""
        return sum(node.delivered for node in self.nodes.values()) - self.settled

    @property
    def granted(self) -> list[int]:
        """Each node's unused credits, in ascending order."""
        return sorted(node.unused_credits for node in self.nodes.values())


@asynccontextmanager
async def cluster_and_client() -> AsyncIterator[tuple[TappedCluster, Client]]:
    """Yield three nodes and a client."""
    async with on_trio(cluster(None)) as (machines, run):
        nodes = TappedCluster(machines, run)
        async with connect("n1", stream_factory=nodes.dial, seams=_seams(machines.any)) as db:
            await db.create_topic("orders", len(NAMES))
            await run(machines.wait_for_leaders, "orders")
            yield nodes, db


on_real_cluster = both_backends_with(cluster_and_client, "cluster", "db")


async def publish(db: Client, count: int) -> None:
    await db.publish_many("orders", [Event(payload=b"", message_id=f"e{i}") for i in range(count)])


async def take(events: Subscription, count: int) -> list[Delivery]:
    return [await anext(events) for _ in range(count)]
