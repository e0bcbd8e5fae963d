"""An in-process cluster on a partitionable network. See `in_process` for a single node."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from typing import Any, final

import anyio.abc
import trio
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.node.app.clustered import ClusterMode
from chronosdb.node.configuration.config import Address
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.testing.machine import Machine
from chronosdb.testing.network import AnyioStream
from tests.support.in_process import START_MS
from tests.support.machines import SECRET, Machines, connect_library
from tests.support.raw_client import RawClient
from tests.support.seeded_trio import schedule_by

_CLIENTS = 9000
_PEERS = 9001


class Node(Machine):
    """One node of the cluster, and its machine."""

    def __init__(self, cluster: Cluster, name: str, settings: dict[str, Any], seed: int) -> None:
        super().__init__(cluster.nursery, settings, start_ms=START_MS, seed=seed)
        self.name = name
        self.hosts = cluster.hosts

    def environment(self) -> Environment:
        return replace(super().environment(), network=self.hosts.at(self.name))

    @property
    def mode(self) -> ClusterMode:
        assert self.node is not None
        assert isinstance(self.node.mode, ClusterMode)
        return self.node.mode

    @property
    def view(self) -> ClusterView:
        return self.mode.metadata.view

    async def connect(self) -> RawClient:
        """Connect a raw client to this node and complete the handshake."""
        client = RawClient(self.dial, lambda: self.now_ms)
        await client.connect()
        return client

    async def dial(self) -> trio.abc.HalfCloseableStream:
        return await self.hosts.at("client").open_stream(self.name, _CLIENTS)

    async def kill(self) -> None:
        """Simulate a power failure, which also breaks the node's connections."""
        await self.crash()
        self.hosts.close_ports(self.name)


@final
class Cluster(Machines):
    """The nodes of a test cluster and their network."""

    def __init__(
        self, nursery: trio.Nursery, names: Sequence[str], seed: int, settings: dict[str, Any]
    ) -> None:
        super().__init__(nursery, seed)
        voters = tuple((name, Address(name, _PEERS)) for name in names)
        self.nodes = {
            name: Node(
                self,
                name,
                settings
                | {
                    "node_id": name,
                    "listen": Address(name, _CLIENTS),
                    "peer_listen": Address(name, _PEERS),
                    "initial_cluster": voters,
                    "cluster_secret_file": "/secret",
                    "insecure_i_know": True,
                },
                seed + number,
            )
            for number, name in enumerate(names)
        }
        for node in self.nodes.values():
            node.disk.write_file_atomic("/secret", SECRET)

    @property
    def any(self) -> Node:
        """The first running node."""
        return self.running[0]

    async def start(self) -> None:
        for node in self.nodes.values():
            node.launch()
        for node in self.nodes.values():
            await node.settled()

    async def stop(self) -> None:
        async with trio.open_nursery() as nursery:
            for node in self.running:
                nursery.start_soon(node.stop)

    async def raft_leader(self) -> Node:
        """Wait until all running nodes agree on a running Raft leader, and return it."""
        with trio.fail_after(60):
            while True:
                leaders = {node.mode.metadata.leader for node in self.running}
                if len(leaders) == 1 and (name := leaders.pop()) in {n.name for n in self.running}:
                    return self.nodes[name]
                await trio.sleep(0.05)

    async def topic(self, name: str = "t", partitions: int = 3, **settings: int) -> TopicInfo:
        """Create a topic and wait until each of its partitions has a leader."""
        client = await self.any.connect()
        await client.create_topic(name, partitions, **settings)
        await client.close()
        return await self.wait_for_leaders(name)

    async def wait_for_leaders(self, name: str = "t") -> TopicInfo:
        """Return the topic once all running nodes agree on its leaders and those are running."""
        with trio.fail_after(60):
            while True:
                infos = [node.view.topics.get(name) for node in self.running]
                info = infos[0]
                alive = {node.name for node in self.running}
                if info is not None and infos == [info] * len(infos) and alive >= {*info.leaders}:
                    return info
                await trio.sleep(0.05)

    def library(self, name: str = "library", **options: Any) -> AbstractAsyncContextManager[Client]:
        """Connect the public client from a host of that name; see `connect_library`."""

        async def dial(host: str, port: int) -> anyio.abc.ByteStream:
            return AnyioStream(await self.hosts.at(name).open_stream(host, port))

        first = next(iter(self.nodes.values()))
        addresses = ",".join(f"{node}:{_CLIENTS}" for node in self.nodes)
        return connect_library(first, addresses, dial, name, **options)


@asynccontextmanager
async def cluster(
    _clock: MockClock, *names: str, seed: int = 0, **settings: Any
) -> AsyncIterator[Cluster]:
    """Run a cluster of the named voters (three by default), and stop it cleanly on exit."""
    settings.setdefault("idle_timeout_ms", 24 * 3_600_000)
    async with unstarted_cluster(*names, seed=seed, **settings) as nodes:
        await nodes.start()
        yield nodes


@asynccontextmanager
async def unstarted_cluster(*names: str, seed: int = 0, **settings: Any) -> AsyncIterator[Cluster]:
    """Yield machines to prepare and start, and stop their nodes cleanly on exit."""
    schedule_by(seed)
    async with trio.open_nursery() as nursery:
        nodes = Cluster(nursery, names or ("n1", "n2", "n3"), seed, settings)
        yield nodes
        await nodes.stop()
