"""Real nodes on simulated machines, in virtual time. A seed always gives the same run."""

import errno
import logging
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count

import httpx
import trio

from chronosdb.client import ChronosError, NotFound, Seams, connect
from chronosdb.node.configuration.config import Address
from chronosdb.node.configuration.origins import ORIGINS
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.raft import LATEST_LEVEL
from chronosdb.testing.network import AnyioStream
from chronosdb.testing.random_source import Random
from tests.handlers.stages.leaders import LeaderWatch
from tests.simulation.computer import Computer, RepairRegion
from tests.simulation.leaping_clock import call_at
from tests.simulation.network import Network
from tests.simulation.run import only_of_disk
from tests.simulation.trace import Trace
from tests.support.http_api import Api
from tests.support.http_transport import MemoryTransport
from tests.support.searching import searchable
from tests.support.webhooks import ADDRESS, ALLOW

_START_MS = 1_900_000_000_000
#: A machine without a majority never gets ready, so nobody waits longer for it.
_READY_S = 5
#: The settings that differ from the defaults. None of them changes how events are delivered.
_SETTINGS = {
    **ALLOW,
    "webhook_allow": ORIGINS.read("http://*.example:*"),
    "kafka_listen": Address("127.0.0.1", 9092),
    "erasure_delay_ms": 2000,
}


class _Network(Network):
    def __init__(self, trace, random):
        super().__init__(trace, random, short_reads=0)
        #: The hosts whose ports another program has taken.
        self.busy = []

    def link(self, source, target):
        """The workers of one machine, such as m1 and m1.2, are closer than different machines."""
        if (source, target) not in self._links:
            machines = {host.partition(".")[0] for host in (source, target)} - {"client"}
            is_near = len(machines) == 1
            super().link(source, target).latency_s = 0.0002 if is_near else 0.001
        return super().link(source, target)

    def listen(self, machine, port):
        if machine in self.busy:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        return super().listen(machine, port)


class _Node(Computer):
    level = LATEST_LEVEL

    def environment(self):
        return replace(super().environment(), supported_level=self.level)


class VirtualMachine:
    """Several nodes that share a clock, a disk and a power supply.

    The real supervisor needs real processes, so `supervise` stands in for it. It makes the same
    requests when the number of workers changes.
    """

    def __init__(self, stage, name, workers, membership):
        self.name = name
        #: How many it should have. A change takes effect at the next start.
        self.workers = workers
        self.peer_address = f"{name}:9001"
        self.kafka = name, 9092
        self.nodes = [stage.node(name, membership)]
        self._stage = stage
        self._is_up = False
        self._has_new_workers = False
        self._error_s = 0
        self._names = (f"{name}.{number}" for number in count(2))
        self._next_name = next(self._names)
        #: Held while processes start or end.
        self._lock = trio.Lock()

    async def start(self):
        """Start the machine. Return why that has failed, or nothing."""
        async with self._lock:
            for node in self.nodes:
                node.launch()
            self._is_up = True
        with trio.move_on_after(_READY_S):
            while not all(node.serves for node in self.nodes):  # noqa: ASYNC110
                await trio.sleep(0.05)

    async def stop(self):
        async with self._lock:
            self._is_up = False
            await self._bury()
            async with trio.open_nursery() as nursery:
                for node in self.nodes:
                    nursery.start_soon(self._stop, node)

    async def _stop(self, node):
        with suppress(RemovedFromCluster):
            await node.stop()
        await node.kill()

    async def kill(self, how=""):
        """End all processes. A simulated machine that loses its "volume" loses its power."""
        async with self._lock:
            self._is_up = False
            await self._bury()
            async with trio.open_nursery() as nursery:
                for node in self.nodes:
                    end = partial(node.lose_power, self._stage.random) if how else node.kill
                    nursery.start_soon(end)

    @contextmanager
    def frozen(self):
        self._is_up = False
        for node in self.nodes:
            node.stand_still()
        yield
        for node in self.nodes:
            node.go_on()
        self._is_up = True

    @contextmanager
    def hung_disk(self, seconds):
        """Let every fsync wait until the block ends, which takes `seconds`."""
        self._is_up = False
        for node in self.nodes:
            node.sync_s = seconds
            node.sick_until_s = trio.current_time() + seconds
        yield
        for node in self.nodes:
            node.sync_s = 0.0
        self._is_up = True

    @contextmanager
    def cut_off(self):
        """Drop all traffic between this machine and the others."""
        others = [
            node for one in self._stage.every_machine if one is not self for node in one.nodes
        ]
        links = [(own.name, other.name) for own in self.nodes for other in others]
        links += [link[::-1] for link in links]
        self._is_up = False
        for link in links:
            self._stage.network.block(*link, blocked=True)
        yield
        for link in links:
            self._stage.network.block(*link, blocked=False)
        self._is_up = True

    def step_clock(self, seconds):
        self._error_s += seconds
        for node in self.nodes:
            node.clock.set(step_ms=1000 * seconds)

    @contextmanager
    def busy_port(self):
        self._stage.network.busy.append(name := self._next_name)
        yield
        self._stage.network.busy.remove(name)

    def copies(self, job):
        """List the files that would hold a job's payload after a power cut."""
        token = job.token.encode()
        files = (item for node in self.nodes for item in node.disk._names.items())
        return [path for path, inode in files if token in searchable(inode.durable)]

    async def post(self, path, fields):
        """Call the HTTP API. Raise OSError if the machine does not serve."""
        node = self.nodes[0]
        return await node.run_inside(partial(Api(node).send, "POST", path, json=fields))

    async def scrape(self):
        """Return the machine's metrics, or None if Prometheus would get none."""
        node = self.nodes[0]

        async def get():
            async with httpx.AsyncClient(transport=MemoryTransport(node.node.http)) as client:
                return await client.get("http://localhost/metrics")

        with trio.move_on_after(2), suppress(OSError, httpx.HTTPStatusError):
            return (await node.run_inside(get)).raise_for_status().text
        return None

    async def supervise(self):
        while True:
            await trio.sleep(0.5)
            async with self._lock:
                if self._is_up:
                    await self._bury()
                    for node in self.nodes:
                        if not node.running:
                            node.launch()
            surplus = len(self.nodes) - self.workers
            if self._is_up and (surplus or self._has_new_workers):
                task = self._add if surplus < 0 else self._retire if surplus else self._rebalance
                with suppress(ChronosError):
                    async with self._stage.connect() as db:
                        await task(db)

    async def _bury(self):
        """Clear away the nodes that have ended by themselves."""
        for node in [one for one in self.nodes if one.died]:
            for error in await node.failure():
                is_removed = isinstance(error, RemovedFromCluster) and node is not self.nodes[0]
                if is_removed:
                    self.nodes.remove(node)
                elif "already in use" not in str(error):
                    self._stage.report("machines_survive", error)
            await node.kill()

    async def _add(self, db):
        upgrade = await db.cluster.upgrade_status()
        if upgrade.feature_level < upgrade.supported_level:
            return
        status = await db.cluster.status()
        name = self._next_name
        await db.cluster.add(name, f"{name}:9001", machine=self.name)
        async with self._lock:
            if not self._is_up:
                return
            self._next_name = next(self._names)
            node = self._stage.node(name, _joining(status) | {"machine": self.name})
            node.clock.set(step_ms=1000 * self._error_s)
            self.nodes.append(node)
            node.launch()
            self._has_new_workers = True

    async def _rebalance(self, db):
        if all(one.state == "alive" for one in (await db.cluster.status()).nodes):
            await db.cluster.rebalance()
            self._has_new_workers = False

    async def _retire(self, db):
        node = self.nodes[-1]
        with suppress(NotFound):
            if await db.cluster.drain(node.name) or await db.cluster.remove(node.name):
                return
        async with self._lock:
            if node in self.nodes and self._is_up:
                self.nodes.remove(node)
                await node.kill()


def _joining(status):
    known = tuple((one.name, Address(one.name, 9001)) for one in status.nodes)
    return {"cluster_name": status.cluster_id, "join": known}


class VirtualStage:
    #: Whether the stage itself delays the clients' traffic.
    adds_latency = False
    endpoint = "http://app.example:81/"

    def __init__(self, program, clock, nursery):
        self.machines = []
        #: Also those that were lost, but not those from before a restore.
        self.every_machine = []
        self.random = Random(program.seed)
        self.trace = Trace(clock.current_time)
        self.network = _Network(self.trace, Random(f"{program.seed} network"))
        #: Logs a broken rule. The world sets it.
        self.report = None
        self.leaders = LeaderWatch(self)
        self._program = program
        self._nursery = nursery
        self._supervising = []
        disks = Random(f"{program.seed} disks")
        self._around = RepairRegion(nursery, clock, self.trace, self.network, program.disk_s, disks)

    @property
    def addresses(self):
        return ",".join(f"{one.name}:9000" for one in self.machines)

    def number_of(self, node):
        """Return the number of a node's machine, or None if that has been replaced."""
        name = node.partition(".")[0]
        return next((number for number, one in enumerate(self.machines) if one.name == name), None)

    def ms_at(self, time_s):
        """Return the true time of day."""
        return _START_MS + int(time_s * 1000)

    def seams(self, **more):
        more.setdefault("process", lambda: ("host", 0))
        clock = trio.lowlevel.current_clock()  # A thread may ask too.
        now_ms = lambda: self.ms_at(clock.current_time())  # noqa: E731
        return Seams(now_ms, self.random.randbytes, self.random.random, **more)

    async def dial(self, host, port):
        return await self.network.dial("client", host, port)

    def connect(self):
        async def dial(host, port):
            return AnyioStream(await self.dial(host, port))

        return connect(self.addresses, stream_factory=dial, seams=self.seams())

    async def serve_endpoint(self, serve):
        listener = self.network.listen(ADDRESS, 81)
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(serve, await listener.accept())

    def notice_threads(self):
        """Let the event loop run what a thread has scheduled, before any time passes."""
        call_at(trio.current_time(), bool)

    def can_count_disks(self, _history):
        return True

    async def start_producers(self):
        """Start the producers that need a process of their own. None does here."""

    def node(self, name, membership):
        settings = _SETTINGS | {"kafka_advertise": Address(name, 9092)}
        if membership:
            settings |= membership | {"node_id": name, "peer_advertise": Address(name, 9001)}
        settings["advertise"] = Address(name, 9000)
        start_ms = self.ms_at(trio.current_time())
        random = Random(self.random.random())
        return _Node(self._around, settings, name=name, start_ms=start_ms, random=random)

    def plan_machine(self, status):
        """Return a new machine that will join the cluster."""
        return self._plan(f"m{len(self.every_machine) + 1}", 1, _joining(status))

    def _plan(self, name, workers, membership):
        machine = VirtualMachine(self, name, workers, membership)
        self.every_machine.append(machine)
        self._supervising.append(scope := trio.CancelScope())

        async def supervise():
            with scope:
                await machine.supervise()

        self._nursery.start_soon(supervise)
        return machine

    async def found(self, backup=None, *, is_paused=False):
        """Start the program's machines, empty or from a backup."""
        program = self._program
        names = [f"m{number + 1}" for number in range(len(program.machines))]
        founders = tuple((name, Address(name, 9001)) for name in names)
        membership = {"cluster_name": "blue", "initial_cluster": founders}
        self.machines = [
            self._plan(name, workers, membership if program.is_cluster else {})
            for name, workers in zip(names, program.machines, strict=True)
        ]
        firsts = [machine.nodes[0] for machine in self.machines]
        for node in firsts if backup else ():
            backup.vault.restore(node, backup.number, paused=is_paused)
        if program.is_upgrading and not backup:
            await self._run_former_version(firsts)
        await self._on_all(VirtualMachine.start)
        with trio.move_on_after(0 if backup or program.is_upgrading else 20):
            while any(len(one.nodes) < one.workers for one in self.machines):  # noqa: ASYNC110
                await trio.sleep(0.25)
            await trio.sleep(1.5 * program.is_cluster)  # The last workers join.

    async def _run_former_version(self, nodes):
        for node in nodes:
            node.level = LATEST_LEVEL - 1
            node.launch()
        for node in nodes:
            await node.settled()
        await self._on_all(VirtualMachine.stop)
        for node in nodes:
            node.level = LATEST_LEVEL

    async def wipe(self):
        """End all machines for good."""
        await self._on_all(VirtualMachine.kill, self.every_machine)
        for scope in self._supervising:
            scope.cancel()
        self.every_machine = []
        self.leaders.begin_again()

    async def _on_all(self, method, machines=None):
        async with trio.open_nursery() as nursery:
            for machine in machines or self.machines:
                nursery.start_soon(method, machine)


class _NodeErrors(logging.Handler):
    """Reports the errors that nodes log, except for those of a disk without power."""

    def __init__(self, stage):
        super().__init__(logging.ERROR)
        self._stage = stage

    def emit(self, record):
        error = record.exc_info and record.exc_info[1]
        if "/chronosdb/node/" in record.pathname and error and not only_of_disk(error):
            self._stage.report("nodes_log_no_bug", error)


@asynccontextmanager
async def virtual_stage(program, clock):
    async with trio.open_nursery() as nursery:
        stage = VirtualStage(program, clock, nursery)
        logging.getLogger("chronosdb").addHandler(errors := _NodeErrors(stage))
        if program.is_cluster:
            trio.lowlevel.add_instrument(stage.leaders)
        try:
            yield stage
        finally:
            logging.getLogger("chronosdb").removeHandler(errors)
            with trio.CancelScope(shield=True):
                await stage.wipe()
            nursery.cancel_scope.cancel()
