"""A local cluster of real machines: each is a supervisor with its workers."""

import re
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from bench.host import free_ports
from chronosdb.client import Event, connect
from tests.process.harness import NodeProcess, chronos, now_ms
from tests.support.pki import Pki
from tests.support.waiting import until

#: The most workers that a machine of the tests can have.
_SLOTS = 4
EVENTS = 120


class Machine(NodeProcess):
    """A node process whose settings are a dictionary, and whose ports never change."""

    def __init__(self, directory: Path, name: str, **settings: object) -> None:
        super().__init__(directory / name, directory / f"{name}.log")
        ports = free_ports(2 * _SLOTS + 1)
        self.name = name
        self.http = f"127.0.0.1:{ports[0]}"
        self.address = f"127.0.0.1:{ports[1]}"
        self.peer_address = f"127.0.0.1:{ports[_SLOTS + 1]}"
        self.settings = {
            "http": self.http,
            "workers_port": ports[0],
            "peer_listen": self.peer_address,
            **settings,
        }

    @property
    def flags(self) -> tuple[str, ...]:
        return tuple(f"--{key.replace('_', '-')}={value}" for key, value in self.settings.items())

    async def launch(self) -> None:
        await self.gone()
        self.options = self.flags
        await super().launch()

    async def restart(self, **settings: object) -> None:
        """Stop the machine if it runs, and start it with some settings changed."""
        if self.running:
            assert await self.stop() == 0, self.log_text()
        self.settings |= settings
        await self.start(60)

    def pids(self) -> dict[str, int]:
        """Return the process ids of the workers, by node name."""
        found = {}
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                words = path.read_text()
                if re.search(f"--data-dir={re.escape(str(self.data_dir))}[/\0]", words):
                    found[re.search("--node-id=([^\0]+)", words)[1]] = int(path.parent.name)
        return found

    async def gone(self) -> None:
        """Wait until the workers of a killed supervisor have ended."""
        await until(lambda: not self.pids(), 10, every_s=0.01)


class MachineCluster:
    """The machines of a cluster, by name."""

    def __init__(self, directory: Path, **settings: object) -> None:
        self.machines: dict[str, Machine] = {}
        #: If set, clients use TLS and authentication.
        self.pki: Pki | None = None
        #: The command prefix of new machines; see `NodeProcess`.
        self.wrapper: tuple[str, ...] = ()
        self._directory = directory
        self._settings = settings

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    @property
    def servers(self) -> str:
        return ",".join(machine.address for machine in self.machines.values())

    @property
    def credentials(self) -> dict[str, str]:
        """The `tls` and `token` arguments of `connect`."""
        return {"tls": self.pki.ca, "token": self.pki.token} if self.pki else {}

    def plan(self, name: str, **settings: object) -> Machine:
        """Add a machine that has no cluster settings yet."""
        self.machines[name] = Machine(self._directory, name, **(self._settings | settings))
        self.machines[name].wrapper = self.wrapper
        return self.machines[name]

    async def found(self, *names: str, racks: bool = False, **settings: object) -> None:
        """Start a new cluster. With `racks`, each machine has a rack of its own."""
        machines = [self.plan(name, node_id=name, **settings) for name in names]
        founders = ",".join(f"{one.name}={one.peer_address}" for one in machines)
        for machine in machines:
            machine.settings["initial_cluster"] = founders
            if racks:
                machine.settings["rack"] = f"rack-{machine.name}"
        await self.start(*names)

    async def start(self, *names: str) -> None:
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self[name].start, 90)

    async def join(self, name: str, **settings: object) -> None:
        """Add a machine to the running cluster, and start it."""
        async with self.connect() as db:
            status = await db.cluster.status()
            machine = self.plan(name, node_id=name, cluster_name=status.cluster_id, **settings)
            await db.cluster.add(name, machine.peer_address)
        known = ",".join(f"{node.name}={node.peer_address}" for node in status.nodes)
        await machine.restart(join=known)

    def connect(self, timeout: float = 30):
        return connect(self.servers, timeout=timeout, **self.credentials)

    async def command(self, *words: str) -> str:
        """Run a `chronos cluster` subcommand, assert that it succeeds, and return its output."""
        done = await chronos("--server", self.servers, "cluster", *words)
        assert done.code == 0, f"chronos cluster {' '.join(words)}: {done.err or done.out}"
        return done.out

    async def until(self, condition, seconds: float = 60):
        """Wait until the cluster's status meets a condition, and return that status."""
        async with self.connect() as db:
            with trio.move_on_after(seconds):
                while not condition(status := await db.cluster.status()):  # noqa: ASYNC110
                    await trio.sleep(0.2)
                return status
        raise AssertionError(f"the cluster did not reach the expected state: {status}")

    async def settled(self, *nodes: str):
        """Wait until the cluster has exactly these nodes, all alive and with nothing to move."""

        def is_settled(status) -> bool:
            alive = [node.name for node in status.nodes if node.state == "alive" and node.reached]
            is_quiet = not (status.moving or status.behind or status.leaderless)
            return is_quiet and alive == [node.name for node in status.nodes] == sorted(nodes)

        return await self.until(is_settled)


@asynccontextmanager
async def machine_cluster(directory: Path, **settings: object):
    """Yield a cluster without machines, and kill those that it has on exit."""
    cluster = MachineCluster(directory, **settings)
    try:
        yield cluster
    finally:
        with trio.CancelScope(shield=True):
            for machine in cluster.machines.values():
                await machine.kill()
            for machine in cluster.machines.values():
                await machine.gone()


async def fill(cluster, **settings):
    async with cluster.connect() as db:
        await db.create_topic("t", 6, **settings)
        due_ms = now_ms() + 3_600_000
        events = [
            Event(payload=b"x", message_id=f"e{n}", schedule_ts=due_ms) for n in range(EVENTS)
        ]
        await db.publish_many("t", events)


async def assert_whole(cluster):
    async with cluster.connect() as db:
        ids = [event.message_id async for event in db.pending("t")]
    assert sorted(ids) == sorted(f"e{n}" for n in range(EVENTS))
