"""An in-memory cluster with instant replication and test-controlled leaders and failures."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import anyio
from anyio.abc import ByteStream, TaskGroup
from msgspec.structs import replace

from chronosdb.client import Client, Seams, connect
from chronosdb.client.runtime.background import background_tasks
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotLeader, Overloaded
from tests.client.fake_node import FakeNode, Member, Partition, Peer
from tests.client.virtual_time import both_backends_with

NAMES = ("n1", "n2", "n3")


def address(name: str) -> str:
    """Return a node's advertised address, or "" for an empty name."""
    return f"{name}:9000" if name else ""


class ClusterNode(FakeNode):
    def __init__(self, cluster: FakeCluster, tasks: TaskGroup, name: str) -> None:
        super().__init__(tasks)
        self.name = name
        #: While true, the node receives messages but never responds.
        self.silent = False
        #: If set, the node reports this stale (version, leaders) pair.
        self.view: tuple[int, dict[tuple[str, int], str]] | None = None
        self._cluster = cluster
        self.topics = cluster.topics
        self._partitions = cluster.partitions
        self._cursors = cluster.cursors

    async def dial(self, host: str, port: int) -> ByteStream:
        """Connect, or hang forever if the node is unresponsive."""
        if self.silent:
            self.dialled.append((host, port))
            await anyio.sleep_forever()
        return await super().dial(host, port)

    def handle(self, peer: Peer, message: m.Message) -> None:
        if self.silent:
            self.received.append(message)
            return
        super().handle(peer, message)

    def welcome(self) -> m.Welcome:
        return replace(super().welcome(), node_id=self.name, address=address(self.name))

    def leads(self, topic: str, number: int) -> bool:
        return self._cluster.leaders[topic, number] == self.name

    def _answer(self, peer: Peer, message: m.Message) -> None:
        number = getattr(message, "partition", None)
        if number is not None:
            named = getattr(message, "topic", None)
            topic = named or self._member(peer, message.subscription).topic  # type: ignore[attr-defined]
            self._refuse(topic, number)
        match message:
            case m.DescribeCluster():
                peer.send(m.ClusterReply(message.request, self._cluster.state(self.name), []))
            case m.DescribeTopic():
                self._topic(message.name)
                peer.send(self._described(message.request, message.name))
            case m.CreateTopic():
                made = self._create(message).created
                self._cluster.place(message.name, message.partitions)
                peer.send(self._described(message.request, message.name, created=made))
            case m.Recall():
                member = self._member(peer, message.subscription)
                taken = min(message.credits, member.credits)
                member.credits -= taken
                peer.send(m.Recalled(message.request, taken))
            case _:
                super()._answer(peer, message)

    def _refuse(self, topic: str, number: int) -> None:
        self._topic(topic)
        leader = self._cluster.leaders[topic, number]
        if not leader:
            raise Overloaded("the partition has no leader", details={"leader": ""})
        if leader != self.name:
            known = self._view()[1][topic, number]
            hint = known if known != self.name else ""
            raise NotLeader(f"{self.name} does not lead it", details={"leader": address(hint)})

    def _view(self) -> tuple[int, dict[tuple[str, int], str]]:
        return self.view or (self._cluster.version, self._cluster.leaders)

    def _described(self, request: int, name: str, *, created: bool = False) -> m.TopicReply:
        info = self.topics[name]
        version, leaders = self._view()
        named = [address(leaders[name, number]) for number in range(info.partitions)]
        shown = m.TopicInfo(name, info.partitions, info.settings, named, info.created_ms)
        nodes = [address(name) for name in self._cluster.nodes]
        return m.TopicReply(request, shown, created, nodes, version)

    def _deliver_to(self, member: Member, number: int, partition: Partition) -> None:
        if self.leads(member.topic, number) and not self.silent:
            super()._deliver_to(member, number, partition)


class FakeCluster:
    """Fake nodes and their leader assignments, which start out round-robin."""

    def __init__(self, tasks: TaskGroup, names: Sequence[str] = NAMES) -> None:
        self.topics: dict[str, m.TopicInfo] = {}
        self.leaders: dict[tuple[str, int], str] = {}
        self.version = 1
        shared = FakeNode(tasks)
        self.partitions = shared._partitions
        self.cursors = shared._cursors
        self._tasks = tasks
        self.nodes: dict[str, ClusterNode] = {}
        for name in names:
            self.add(name)

    def add(self, name: str) -> ClusterNode:
        self.nodes[name] = ClusterNode(self, self._tasks, name)
        return self.nodes[name]

    def __getitem__(self, name: str) -> ClusterNode:
        return self.nodes[name]

    async def dial(self, host: str, port: int) -> ByteStream:
        """Open an in-memory stream. Pass this to `connect` as `stream_factory`."""
        return await self.nodes[host].dial(host, port)

    def state(self, answered_by: str) -> m.ClusterState:
        """Describe the cluster, of which only the nodes' addresses are meaningful."""
        rest = "", "", "up", True, True, None, None, "", 0, 0
        nodes = [m.NodeState(name, address(name), *rest) for name in self.nodes]
        return m.ClusterState("cluster", answered_by, "", nodes, 0, 0, 0, 0)

    def place(self, topic: str, partitions: int) -> None:
        """Assign leaders to new partitions."""
        names = list(self.nodes)
        for number in range(partitions):
            self.leaders.setdefault((topic, number), names[number % len(names)])

    def lead(self, topic: str, number: int, name: str, *, tell: bool = True) -> None:
        """Make `name` the leader of a partition; "" leaves it leaderless."""
        self.leaders = {**self.leaders, (topic, number): name}
        self.version += 1
        for cursor in (at for (of, n, _), at in self.cursors.items() if (of, n) == (topic, number)):
            cursor.leases.clear()
        for node in self.nodes.values():
            for peer in node.peers if tell and not node.silent and node.view is None else ():
                peer.send(m.LeadersChanged(topic))
            if not node.silent:
                node._deliver()

    def fail_over(self, name: str, to: str, *, tell: bool = True) -> None:
        """Move all leaderships from node `name` to node `to`."""
        for (topic, number), leader in list(self.leaders.items()):
            if leader == name:
                self.lead(topic, number, to, tell=tell)

    def kill(self, name: str) -> None:
        """Kill a node without electing new leaders."""
        node = self.nodes[name]
        node.down = True
        node.cut_all()

    def cursor_of(self, partition: int) -> set[int]:
        """Return the positions that group "g" has settled in a partition of "orders"."""
        return self.cursors["orders", partition, "g"].settled

    def total(self, kind: type[m.Message]) -> int:
        """Count the messages of `kind` received by all nodes."""
        return sum(len(node.got(kind)) for node in self.nodes.values())


@asynccontextmanager
async def running_cluster(names: Sequence[str] = NAMES) -> AsyncIterator[FakeCluster]:
    async with background_tasks() as tasks:
        yield FakeCluster(tasks, names)


@asynccontextmanager
async def client_of(cluster: FakeCluster, addresses: str = "n1") -> AsyncIterator[Client]:
    """Yield a client connected to `addresses`, without backoff jitter."""
    seams = Seams(now_ms=lambda: cluster["n1"].now_ms, unit=lambda: 0.0)
    async with connect(addresses, stream_factory=cluster.dial, seams=seams) as client:
        yield client


@asynccontextmanager
async def cluster_and_client(
    partitions: int = 3, addresses: str = "n1"
) -> AsyncIterator[tuple[FakeCluster, Client]]:
    """Yield three nodes and a client. Node i + 1 leads partition i of the topic "orders"."""
    async with running_cluster() as cluster, client_of(cluster, addresses) as client:
        await client.create_topic("orders", partitions)
        yield cluster, client


on_fake_cluster = both_backends_with(cluster_and_client, "cluster", "db")
