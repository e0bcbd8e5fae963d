"""Test nodes with real heartbeats, metadata and controller, and fake replicas."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from chronosdb.node.controller.controller import Controller
from chronosdb.node.controller.election_rules import ReplicaPosition
from chronosdb.node.controller.isr_proposer import IsrProposer
from chronosdb.node.controller.lifecycle import HeartbeatSender, register_incarnation
from chronosdb.node.controller.operations import Operations
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.metadata.metadata import Cluster, Metadata
from chronosdb.node.replication.messages import (
    FenceRequest,
    FenceResponse,
    TransferRequest,
    decode,
    encode,
)
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, CreateTopic, NodeState, TopicInfo
from tests.node.metadata.cluster import Machine, MetadataCluster, Service, world
from tests.support.machines import START_MS
from tests.support.waiting import until

OPTIONS = ControllerOptions()


class FakeReplicas:
    """A fake replica manager that stores only log positions and fencing epochs."""

    def __init__(self) -> None:
        self.positions: dict[tuple[int, int], ReplicaPosition] = {}
        self.fenced_epochs: dict[tuple[int, int], int] = {}
        #: Whether fence requests get positions.
        self.answers = True
        self.accepts_transfers = True
        #: Whether it catches up with leaders.
        self.caught_up = True
        self.asked: list[TransferRequest] = []

    async def fence(self, fence: FenceRequest) -> FenceResponse:
        await trio.lowlevel.checkpoint()
        rows = []
        for topic_id, partition, epoch in fence.wants if self.answers else []:
            key = topic_id, partition
            self.fenced_epochs[key] = max(epoch, self.fenced_epochs.get(key, 0))
            rows.append((*key, *self.positions.get(key, (0, 0))[:2]))
        return FenceResponse(rows)

    async def prepare_transfer(self, request: TransferRequest) -> bool:
        await trio.lowlevel.checkpoint()
        self.asked.append(request)
        return self.accepts_transfers

    async def ready(self, _request: TransferRequest) -> bool:
        await trio.lowlevel.checkpoint()
        return True

    async def serve_fence(self, _peer: str, body: bytes) -> bytes:
        return encode(await self.fence(decode(body, FenceRequest)))

    async def serve_handover(self, _peer: str, body: bytes) -> bytes:
        return encode(await self.prepare_transfer(decode(body, TransferRequest)))


class Controlled(Machine):
    """A machine that also runs a controller and heartbeats."""

    def __init__(self, world: MetadataCluster, name: str) -> None:
        super().__init__(world, name)
        #: Survives crashes, as a disk does.
        self.replica_manager = FakeReplicas()
        self.controllers: list[Controller] = []
        self.senders: list[HeartbeatSender] = []
        self.envs: list[Environment] = []

    @property
    def controller(self) -> Controller:
        return self.controllers[-1]

    @property
    def heartbeats(self) -> HeartbeatSender:
        return self.senders[-1]

    def set_clock_ahead(self, ms: int) -> None:
        """Skew the node's wall clock by `ms`."""
        env = self.envs[-1]
        env.clock.system_ms = lambda: START_MS + ms + round(1000 * trio.current_time())  # type: ignore[method-assign]

    def services(self, env: Environment, cluster: Cluster, metadata: Metadata) -> Sequence[Service]:
        calls = cluster.calls
        controller = Controller(env, self.name, metadata, calls, OPTIONS)
        controller.use_replicas(self.replica_manager)
        controller.reaches = cluster.peers.is_up
        controller.hears = cluster.peers.is_heard
        calls.serve("fence", self.replica_manager.serve_fence)
        calls.serve("handover", self.replica_manager.serve_handover)
        heartbeats = HeartbeatSender(
            env,
            self.name,
            metadata=metadata,
            calls=calls,
            peers=cluster.peers,
            controller=controller,
            options=OPTIONS,
        )
        self.envs.append(env)
        self.controllers.append(controller)
        self.senders.append(heartbeats)

        proposer = IsrProposer(metadata)

        async def live() -> None:
            await heartbeats.run(
                await register_incarnation(metadata, self.name, f"{self.name}:9000")
            )

        async def lead() -> None:
            while True:
                await trio.sleep(0.1)
                if heartbeats.held:
                    await self._lead(metadata, proposer)

        return controller.run, proposer.run, live, lead

    async def _lead(self, metadata: Metadata, proposer: IsrProposer) -> None:
        """Maintain ISRs like a leader whose running followers catch up instantly."""
        async with trio.open_nursery() as nursery:
            for topic in metadata.view.topics.values():
                for p, leader in enumerate(topic.leaders):
                    isr = self._next_isr(topic, p) if leader == self.name else topic.isrs[p]
                    if isr != topic.isrs[p]:
                        change = (topic.name, topic.id, p, topic.versions[p], isr)
                        nursery.start_soon(proposer.propose, *change)

    def _next_isr(self, topic: TopicInfo, p: int) -> tuple[str, ...]:
        up = {m.name for m in self.world.running if m.replica_manager.caught_up}
        stay = (up | {*topic.isrs[p]}) - {*topic.leaving(p)}
        isr = [node for node in topic.replicas[p] if node in stay]
        for node in isr:
            machine = self.world.nodes.get(node)
            if isinstance(machine, Controlled) and machine.replica_manager.caught_up:
                ours = self.replica_manager.positions.get((topic.id, p), ReplicaPosition(0, 0))
                machine.replica_manager.positions[topic.id, p] = ours
        return tuple(isr)


class Nodes(MetadataCluster):
    """A cluster of `Controlled` machines."""

    kind = Controlled

    def add_joining(self, name: str) -> None:
        """Add the machine of a joining node; `start` starts it."""
        others = [machine.name for machine in self.running]
        self.add(name).set_up(others, joins=True)

    @property
    def operations(self) -> Operations:
        return Operations(self.running[0].metadata)

    @property
    def view(self) -> ClusterView:
        """The newest metadata view of any running node."""
        return max((n.metadata.view for n in self.running), key=lambda view: view.version)

    async def alive(self) -> None:
        """Wait until every running node holds its lease."""
        await until(lambda: all(node.heartbeats.held for node in self.running), every_s=0.05)

    async def topic(self, partitions: int = 1, replication: int = 3, name: str = "t") -> TopicInfo:
        """Create a topic whose replicas all have the same log position."""
        node = self.running[0]
        settings = {"replication": replication}
        await node.metadata.submit(CreateTopic(name, partitions, settings))
        topic = node.metadata.view.topics[name]
        for p in range(partitions):
            for holder in topic.replicas[p]:
                self[holder].replica_manager.positions[topic.id, p] = ReplicaPosition(1, 100)
        return topic

    def now(self, name: str = "t") -> TopicInfo:
        """Return a topic's current metadata."""
        return self.view.topics[name]

    def state(self, name: str) -> NodeState:
        return self.view.nodes[name].state

    async def until(self, condition: Callable[[], object], within_s: float = 10) -> float:
        """Wait for a condition, and return the elapsed seconds."""
        began_s = trio.current_time()
        await until(condition, within_s, every_s=0.01)
        return trio.current_time() - began_s


@asynccontextmanager
async def nodes(clock: MockClock, *names: str, seed: int = 0) -> AsyncIterator[Nodes]:
    """Start a cluster and wait until all its nodes hold leases."""
    async with world(clock, *names, seed=seed, kind=Nodes) as cluster:
        await cluster.alive()
        yield cluster
