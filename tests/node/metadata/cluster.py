"""An in-process cluster of real Metadata and Peers, on in-memory disks and network."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TypeAlias

import trio
from trio.testing import MockClock

from chronosdb.node.datadir.bootstrap_record import (
    read_bootstrap_record,
    write_bootstrap_record,
)
from chronosdb.node.metadata.metadata import Cluster, Metadata
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import Options
from chronosdb.testing.memory_disk import MemoryDisk
from tests.support.machines import Life, Machines, PartialNode
from tests.support.seeded_trio import schedule_by
from tests.support.waiting import until

Service: TypeAlias = Callable[[], Awaitable[None]]


class Machine(PartialNode):
    """A node that runs only its metadata."""

    def set_up(self, others: Sequence[str], *, joins: bool = False) -> None:
        write_bootstrap_record(
            self.disk,
            "/d/charter",
            self.world.random,
            cluster_id="c1",
            node_id=self.name,
            address=f"{self.name}:1",
            peers={other: f"{other}:1" for other in others},
            joins=joins,
        )

    @property
    def metadata(self) -> Metadata:
        assert self.life is not None, f"{self.name} does not run"
        return self.life.metadata

    async def start(self) -> None:
        assert self.life is None
        record = read_bootstrap_record(self.disk, "/d/charter")
        life = Life(self, record.directory_id)
        listeners = await life.network.listen(self.name, 1)
        cluster = Cluster(record, life.peers, life.calls, listeners, self.world.options)
        life.metadata = Metadata(life.env, "/d", self.name, cluster)
        services = self.services(life.env, cluster, life.metadata)

        async def serve() -> None:
            async with trio.open_nursery() as nursery:
                await nursery.start(life.metadata.run)
                life.ready.set()
                for service in services:
                    nursery.start_soon(service)

        self.life = life
        self.world.nursery.start_soon(life.run, serve)

    def services(
        self, _env: Environment, _cluster: Cluster, _metadata: Metadata
    ) -> Sequence[Service]:
        """Return additional services to start once the metadata is ready."""
        return ()

    async def wipe(self) -> None:
        """Replace the disk with an empty one."""
        if self.life is not None:
            await self.crash()
        self.disk = MemoryDisk()
        self.disk.mkdir("/d")


class MetadataCluster(Machines):
    """All hosts, and their network."""

    kind = Machine

    def __init__(
        self, nursery: trio.Nursery, names: Sequence[str], seed: int, options: Options | None
    ) -> None:
        super().__init__(nursery, seed)
        self.options = options
        for name in names:
            self.add(name).set_up([other for other in names if other != name])

    def add(self, name: str) -> Machine:
        self.nodes[name] = self.kind(self, name)
        return self.nodes[name]

    def leaders(self) -> list[Machine]:
        return [m for m in self.running if m.metadata.is_leader]

    async def leader(self) -> Machine:
        """Wait until exactly one node considers itself the Raft leader."""
        await until(lambda: len(self.leaders()) == 1, 60, every_s=0.05)
        return self.leaders()[0]

    async def start(self) -> None:
        """Start all stopped nodes, and wait until they are ready."""
        for machine in self.nodes.values():
            if machine.life is None:
                await machine.start()
        await self.all_ready()

    async def all_ready(self) -> None:
        with trio.fail_after(60):
            for machine in self.running:
                assert machine.life is not None
                await machine.life.ready.wait()


@asynccontextmanager
async def world(
    _clock: MockClock,
    *names: str,
    seed: int = 0,
    start: bool = True,
    options: Options | None = None,
    kind: type[MetadataCluster] = MetadataCluster,
) -> AsyncIterator[MetadataCluster]:
    """Run a cluster with the named voters in virtual time."""
    schedule_by(seed)
    async with trio.open_nursery() as nursery:
        one = kind(nursery, names, seed, options)
        if start:
            await one.start()
        yield one
        failures = [e for m in one.running if m.life for e in m.life.errors]
        nursery.cancel_scope.cancel()
    assert failures == []
