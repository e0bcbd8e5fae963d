"""What all in-memory clusters share, whether they run whole nodes or only some of their layers."""

import trio

from chronosdb.client import connect
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.runtime.seams import Seams
from chronosdb.node.peers.handshake import LocalNode
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.clock import WallClock
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.random_source import Random
from chronosdb.testing.threads import InlineThreads
from tests.support.memory_network import MemoryHosts

SECRET = b"the secret of the tests"
START_MS = 1_800_000_000_000


class Machines:
    """Named machines on a network that can be cut."""

    def __init__(self, nursery, seed):
        self.nursery = nursery
        self.random = Random(seed)
        self.hosts = MemoryHosts()
        self.nodes = {}

    def __getitem__(self, name):
        return self.nodes[name]

    @property
    def running(self):
        return [node for node in self.nodes.values() if node.serves]

    def cut_off(self, name):
        """Isolate a node from its peers, in both directions."""
        self.hosts.isolate(name, [other for other in self.nodes if other != name])


class PartialNode:
    """A machine that runs some layers of a node. Its disk outlives the processes."""

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.disk = MemoryDisk()
        self.disk.mkdir("/d")
        self.life = None

    @property
    def serves(self):
        return self.life is not None

    async def crash(self, torn=None):
        """Cut the power; what was not synced is lost, or with `torn`, any part of it."""
        self.disk.cut_power_at(1)
        self.life.threads.kill()
        await self.end_process()
        self.disk.crash(torn)

    async def kill(self):
        """Kill the process. What it has written stays in the page cache."""
        self.disk.cut_power_at(1)
        self.life.threads.kill()
        await self.end_process()
        self.disk.abandon()

    async def end_process(self):
        life, self.life = self.life, None
        life.scope.cancel()
        await life.ended.wait()
        self.world.hosts.close_ports(self.name)


class Life:
    """One process of a `PartialNode`, with its connections to peers."""

    def __init__(self, node, directory_id):
        self.scope = trio.CancelScope()
        self.ready = trio.Event()
        self.ended = trio.Event()
        self.errors = []
        self.threads = InlineThreads()  # Virtual time would run on while a real thread works.
        random = Random(node.world.random.random())
        clock = Clock(WallClock(START_MS))
        self.env = Environment(clock=clock, disk=node.disk, threads=self.threads, random=random)
        self.network = node.world.hosts.at(node.name)
        self.peers = Peers(LocalNode("c1", node.name, directory_id, SECRET), self.network, random)
        self.calls = RpcEndpoint(self.peers, random)

    async def run(self, serve):
        try:
            with self.scope:
                await serve()
        except Exception as error:  # noqa: BLE001 - whatever ended the node, the test looks at it
            self.errors = list(leaf_exceptions(error))
        finally:
            self.ended.set()


def connect_library(
    machine, addresses, dial, name="library", *, timeout_s=10.0, token=None, proxy=None
):
    """Connect the public client, using a machine's clock and random source.

    `proxy` takes the function that dials, and returns the one to use instead.
    """
    seams = Seams(
        now_ms=lambda: machine.now_ms,
        random_bytes=machine.random.randbytes,
        unit=machine.random.random,
        process=lambda: (f"{name}-host", 7),
    )
    return connect(
        addresses,
        timeout=timeout_s,
        client_name=name,
        token=token,
        stream_factory=proxy(dial) if proxy else dial,
        seams=seams,
    )
