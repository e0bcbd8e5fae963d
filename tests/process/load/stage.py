"""The nodes that faults act on, and the disk, network and clock of a standalone node."""

from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import trio

from tests.process.cluster_nodes import Cluster, ClusterNode
from tests.process.faults_machine import Ext4, FakeClock, Namespace
from tests.process.harness import NodeProcess
from tests.process.load.probe import Probe
from tests.process.load.world import World


class Standalone(Cluster):
    """One standalone node behind the interface of a cluster."""

    def __init__(
        self, directory: Path, options: Sequence[str], faults: Collection[str], host: ExitStack
    ) -> None:
        """Give the node what the named faults need, until `host` is closed."""
        super().__init__(directory)
        directory.mkdir()
        self.nodes["n1"] = ClusterNode(directory, "n1", forwarded=False)
        node = self["n1"].process
        node.options = tuple(options)
        if "power" in faults:
            self.ext4 = Ext4(directory / "image", directory / "disk")
            host.enter_context(self.ext4.mounted())
            node.data_dir = self.ext4.where / "data"
        if "cut" in faults:
            self.namespace = Namespace()
            host.enter_context(self.namespace.joined())
            node.address = f"{self.namespace.address}:0"
            node.options += ("--insecure-i-know",)
            node.wrapper += self.namespace.wrapper
        if "clock" in faults:
            self.clock = FakeClock(directory / "clock")
            node.wrapper += self.clock.wrapper

    @asynccontextmanager
    async def running(self, founders: Iterable[str] = ("n1",)) -> AsyncIterator[None]:
        async with self["n1"].process:
            await self.start(*founders)
            yield


@dataclass(slots=True)
class Stage:
    """The nodes of a run. Its methods record in the history what they do."""

    world: World
    cluster: Cluster
    #: Used only by faults, so that they do not depend on the workload's progress.
    rng: Random
    #: The mean time between faults.
    every_s: float
    #: Failures that the checker cannot see, such as a wrong exit code.
    problems: list[str] = field(default_factory=list)
    #: The duration of the latest start.
    start_s: float = 1.0
    #: A node that led a partition when a fault was last prepared.
    leader: str = "n1"
    pulse: Probe = field(init=False)

    def __post_init__(self) -> None:
        self.pulse = Probe(self.world)

    def victim(self) -> str:
        """Choose a node."""
        return self.rng.choice(sorted(self.cluster.nodes))

    def process(self, name: str) -> NodeProcess:
        return self.cluster[name].process

    async def crash(self, *names: str, how: str = "kill -9") -> None:
        await self.cluster.kill(*names)
        for name in names:
            self.world.recorder.saw("crash", {"how": how}, name)

    async def stop(self, name: str) -> None:
        """Stop a node with SIGTERM, and require exit code 0."""
        code = await self.process(name).stop(timeout_s=60)
        self.world.recorder.saw("stop", {"code": code}, name)
        if code != 0:
            self.problems.append(f"after SIGTERM {name} ended with {code}, not 0")

    async def start(self, *names: str) -> None:
        began_s = trio.current_time()
        for name in names:
            self.world.recorder.saw("start", {}, name)
        await self.cluster.start(*names)
        for name in names:
            self.world.recorder.saw("serving", {}, name)
        self.start_s = trio.current_time() - began_s

    async def away(self) -> None:
        """Wait while a node is down or cut off: in a cluster, mostly beyond a failover."""
        if isinstance(self.cluster, Standalone):
            await trio.sleep(self.rng.choice((0, 0, min(3, 5 * self.every_s))))
        else:
            await trio.sleep(self.rng.uniform(1, 9))
