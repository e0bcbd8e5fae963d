"""An in-process cluster of real Metadata and Peers, on in-memory disks and network."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, TypeAlias

import trio
from trio.testing import MockClock

from chronosdb.node.datadir.bootstrap_record import (
    BootstrapRecord,
    read_bootstrap_record,
    write_bootstrap_record,
)
from chronosdb.node.metadata.metadata import Cluster, Metadata
from chronosdb.node.peers.handshake import LocalNode
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import Options
from chronosdb.testing.clock import WallClock
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.random_source import Random
from chronosdb.testing.threads import InlineThreads
from tests.support.memory_network import MemoryHosts
from tests.support.seeded_trio import schedule_by

SECRET: Final = b"the secret of the tests"
START_MS: Final = 1_800_000_000_000

Service: TypeAlias = Callable[[], Awaitable[None]]


class Life:
    """One process of a node."""

    def __init__(self, metadata: Metadata, services: Sequence[Service] = ()) -> None:
        self.metadata = metadata
        self.services = services
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.ready = trio.Event()
        self.errors: list[Exception] = []

    async def run(self) -> None:
        try:
            with self.scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.metadata.run)
                    self.ready.set()
                    for service in self.services:
                        nursery.start_soon(service)
        except Exception as error:  # noqa: BLE001 - whatever ended the node, the test looks at it
            self.errors = list(leaf_errors(error))
        finally:
            self.ended.set()


class Machine:
    """One node's host. The disk outlives the processes."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.disk = MemoryDisk()
        self.life: Life | None = None
        self.disk.mkdir("/d")

    @property
    def metadata(self) -> Metadata:
        assert self.life is not None, f"{self.name} does not run"
        return self.life.metadata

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

    async def start(self) -> None:
        assert self.life is None
        bootstrap_record = read_bootstrap_record(self.disk, "/d/charter")
        assert bootstrap_record is not None
        self.life = await self._life(bootstrap_record)
        self.world.nursery.start_soon(self.life.run)

    async def _life(self, bootstrap_record: BootstrapRecord) -> Life:
        world = self.world
        env = Environment(
            clock=Clock(WallClock(START_MS)),
            disk=self.disk,
            threads=InlineThreads(),  # Virtual time would run on while a real thread works.
            random=Random(world.random.random()),
        )
        network = world.hosts.at(self.name)
        me = LocalNode(bootstrap_record.cluster_id, self.name, bootstrap_record.birth, SECRET)
        peers = Peers(me, network, env.random)
        listeners = await network.listen(self.name, 1)
        cluster = Cluster(
            bootstrap_record, peers, RpcEndpoint(peers, env.random), listeners, world.options
        )
        metadata = Metadata(env, "/d", self.name, cluster)
        return Life(metadata, self.services(env, cluster, metadata))

    def services(
        self, _env: Environment, _cluster: Cluster, _metadata: Metadata
    ) -> Sequence[Service]:
        """Return additional services to start once the metadata is ready."""
        return ()

    async def crash(self) -> None:
        """Cut the power; what was not synced is lost."""
        assert self.life is not None
        life, self.life = self.life, None
        self.disk.cut_power_at(1)
        life.scope.cancel()
        await life.ended.wait()
        self.world.hosts.listeners.pop(self.name, None)
        self.disk.crash()

    async def wipe(self) -> None:
        """Replace the disk with an empty one."""
        if self.life is not None:
            await self.crash()
        self.disk = MemoryDisk()
        self.disk.mkdir("/d")


class World:
    """All hosts, and their network."""

    def __init__(
        self,
        nursery: trio.Nursery,
        names: Sequence[str],
        seed: int,
        options: Options | None,
        kind: type[Machine] = Machine,
    ) -> None:
        self.nursery = nursery
        self.random = Random(seed)
        self.options = options
        self.kind = kind
        self.hosts = MemoryHosts()
        self.machines: dict[str, Machine] = {}
        for name in names:
            self.add(name).set_up([other for other in names if other != name])

    def add(self, name: str) -> Machine:
        self.machines[name] = self.kind(self, name)
        return self.machines[name]

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    @property
    def running(self) -> list[Machine]:
        return [m for m in self.machines.values() if m.life is not None]

    def leaders(self) -> list[Machine]:
        return [m for m in self.running if m.metadata.is_leader]

    async def leader(self) -> Machine:
        """Wait until exactly one node considers itself the Raft leader."""
        with trio.fail_after(60):
            while len(leaders := self.leaders()) != 1:  # noqa: ASYNC110 - no event to wait on
                await trio.sleep(0.05)
        return leaders[0]

    async def start(self) -> None:
        """Start all stopped nodes, and wait until they are ready."""
        for machine in self.machines.values():
            if machine.life is None:
                await machine.start()
        await self.all_ready()

    async def all_ready(self) -> None:
        with trio.fail_after(60):
            for machine in self.running:
                assert machine.life is not None
                await machine.life.ready.wait()

    def cut_off(self, name: str) -> None:
        self.hosts.isolate(name, [other for other in self.machines if other != name])


@asynccontextmanager
async def world(
    _clock: MockClock,
    *names: str,
    seed: int = 0,
    start: bool = True,
    options: Options | None = None,
    kind: type[Machine] = Machine,
) -> AsyncIterator[World]:
    """Run a cluster with the named voters in virtual time."""
    schedule_by(seed)
    async with trio.open_nursery() as nursery:
        one = World(nursery, names, seed, options, kind)
        if start:
            await one.start()
        yield one
        failures = [e for m in one.running if m.life for e in m.life.errors]
        nursery.cancel_scope.cancel()
    assert failures == []


def leaf_errors(error: Exception) -> Iterator[Exception]:
    if isinstance(error, ExceptionGroup):
        for inner in error.exceptions:
            yield from leaf_errors(inner)
    else:
        yield error
