"""The nemesis injects process, disk, clock, network and client faults."""

import errno
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import Final, final

import trio

from tests.simulation.bad_disk import BadDisk
from tests.simulation.clients import Actor
from tests.simulation.computer import Computer
from tests.simulation.cuts import cut_between
from tests.simulation.network import Link
from tests.simulation.peer_faults import PeerFaults
from tests.simulation.short_log import shorten_log
from tests.simulation.sick_disk import SickDisk
from tests.simulation.slow_node import SlowNode
from tests.simulation.splits import INTERRUPTED, PHASES, wait_for_phase
from tests.simulation.supervisor import DISK_CAPACITY, Supervisor
from tests.simulation.swarm import LOSING, PEER_FAULT
from tests.simulation.world import World

#: A directed link: (source host, target host).
_Way = tuple[str, str]

#: Possible durations of a host stall or process pause.
_PAUSES_S: Final = (0.3, 2, 7)


@final
class Nemesis:
    """The fault injector of a run. `heal` undoes all active faults."""

    def __init__(self, world: World, actors: Sequence[Actor]) -> None:
        self.supervisors = [
            Supervisor(world, one, world.rng(f"{one.name} kept")) for one in world.computers
        ]
        self._world = world
        self._actors = actors
        self._trace = world.trace
        self._rng = world.rng("nemesis")
        world.network.on_broken = lambda: world.recorder.saw("broken")
        #: The nursery of the node supervisors.
        self._watch: trio.Nursery | None = None

    async def run(self) -> None:
        """Inject faults until cancelled, with one task per enabled kind."""
        bad_disk = BadDisk(self._world, self.supervisors)
        actions: dict[str, Callable[[], Awaitable[None]]] = {
            "power cut": lambda: self._any().strike(power=True),
            "kill": lambda: self._any().strike(power=False),
            "power cut of all": lambda: self._strike_all(power=True),
            "kill of all": lambda: self._strike_all(power=False),
            "crash in a call": self._crash_in_a_call,
            "restart": lambda: self._any().restart(without_views=False),
            "views lost": lambda: self._any().restart(without_views=True),
            "process stopped": lambda: self._any().stand_still(self._for_s(*_PAUSES_S)),
            "disk error": self._disk_error,
            "disk full": self._disk_full,
            "files truncated": bad_disk.truncate,
            "files rolled back": bad_disk.roll_back,
            "journal damaged": bad_disk.damage_journal,
            "log corrupted": bad_disk.corrupt,
            "disk slow": self._disk_slow,
            "disk sick": SickDisk(self._world, self.supervisors).strike,
            "node slow": SlowNode(self._world, self.supervisors).strike,
            "log shortened": lambda: shorten_log(self._world, self._any(), self._rng),
            "connection broken": self._break_connection,
            "link blocked": self._block_link,
            "link slow": self._slow_link,
            "nodes partitioned": self._partition,
            "link between nodes slow": self._slow_link_between_nodes,
            PEER_FAULT: PeerFaults(self._world, self.supervisors).strike,
            "machine stalled": self._stall,
            "clock stepped": self._step_clock,
            "clock drifts": self._drift,
            "client gone": self._client_gone,
            INTERRUPTED: lambda: self._interrupt_split(actions),
        }
        async with trio.open_nursery() as nursery:
            for kind, every_s in self._world.swarm.faults.items():
                nursery.start_soon(self._repeat, kind, every_s, actions[kind])
            await trio.sleep_forever()  # A run without faults has its load phase too.

    async def supervise(self) -> None:
        """Restart dead nodes until cancelled. Nodes can still die shortly after healing."""
        try:
            async with trio.open_nursery() as self._watch:
                for supervisor in self.supervisors:
                    self._watch.start_soon(supervisor.supervise)
                await trio.sleep_forever()
        finally:
            self._watch = None

    async def begin(self) -> None:
        """Start all nodes and wait until they serve, which takes long on slow disks."""
        await self._with_all(Supervisor.start)
        for supervisor in self.supervisors:
            await supervisor.computer.settled()

    async def heal(self) -> None:
        """Restore all links, disks and clocks, and make sure that every node is running."""
        network = self._world.network
        for way, link in network.links():
            link.jitter_s = 0.0001
            link.latency_s = 0.0002
            link.bytes_per_s = 50e6
            if link.blocked:
                network.block(*way, False)
        for supervisor in self.supervisors:
            supervisor.computer.disk_factor = 1.0
            supervisor.computer.disk.capacity = DISK_CAPACITY
            self._set_clock(supervisor, step_ms=self._world.error_ms(supervisor.computer))
        await self._with_all(Supervisor.ensure_running)

    async def restart(self, *, without_views: bool) -> None:
        """Restart the nodes cleanly, one at a time."""
        for supervisor in self.supervisors:
            await supervisor.restart(without_views=without_views)

    async def stop(self) -> None:
        """Stop all nodes cleanly."""
        await self._with_all(Supervisor.stop)

    async def kill_all(self) -> None:
        """Kill all nodes at the same instant and check durability."""
        for supervisor in self.supervisors:
            await supervisor.end(power=False)
        self._world.check_survival(synced=not self._world.syncs_later)

    async def add_node(self, computer: Computer) -> None:
        """Start a new node and include it in fault injection."""
        supervisor = Supervisor(self._world, computer, self._world.rng(f"{computer.name} kept"))
        self.supervisors.append(supervisor)
        # The caller may be cancelled before the node has started.
        with trio.CancelScope(shield=True):
            async with supervisor.process:
                await supervisor.start()
        if self._watch is not None:
            self._watch.start_soon(supervisor.supervise)

    async def remove_node(self, supervisor: Supervisor) -> None:
        """Remove a node and its disk permanently."""
        with trio.CancelScope(shield=True):
            async with supervisor.process:
                supervisor.scrapped = True
                self._world.forget_clock(supervisor.computer)
                await supervisor.computer.kill()
            self.supervisors.remove(supervisor)
            self._world.computers.remove(supervisor.computer)

    # ---- processes ---------------------------------------------------------------------------

    def _any(self) -> Supervisor:
        return self._rng.choice(self.supervisors)

    async def _with_all(
        self,
        action: Callable[[Supervisor], Awaitable[None]],
        supervisors: Sequence[Supervisor] | None = None,
    ) -> None:
        async with trio.open_nursery() as nursery:
            for supervisor in self.supervisors if supervisors is None else supervisors:
                nursery.start_soon(action, supervisor)

    async def _strike_all(self, *, power: bool) -> None:
        """Crash all nodes at the same instant, then restart them."""
        async with AsyncExitStack() as held:
            everybody = list(self.supervisors)
            for supervisor in everybody:
                await held.enter_async_context(supervisor.process)
            for supervisor in everybody:
                await supervisor.examine()
            for supervisor in everybody:
                await supervisor.end(power=power)
            self._world.check_survival(synced=power or not self._world.syncs_later)
            await trio.sleep(self._rng.choice((0, 0.1, 3)))
            await self._with_all(Supervisor.start, everybody)

    async def _interrupt_split(self, actions: dict[str, Callable[[], Awaitable[None]]]) -> None:
        """Wait for some phase of a split, and then strike."""
        world = self._world
        kinds = ["kill", "restart", "disk full", "power cut", "crash in a call"]
        kinds += ["kill of all", "power cut of all", "nodes partitioned"] * world.is_cluster
        kind = self._rng.choice([one for one in kinds if not (world.syncs_later and one in LOSING)])
        if await wait_for_phase(world, phase := self._rng.choice(PHASES), 1.5):
            await trio.sleep(self._rng.choice((0, 0, 0.005, 0.03)))
            self._trace.fault(f"split {phase}: {kind}")
            await actions[kind]()

    async def _crash_in_a_call(self) -> None:
        power = self._rng.random() < 0.5
        await self._any().crash_in_a_call(power=power)

    # ---- disks -------------------------------------------------------------------------------

    async def _disk_error(self) -> None:
        supervisor = self._any()
        supervisor.excused = True
        supervisor.computer.disk.fail_at(self._rng.randint(1, 30), errno.EIO)

    async def _disk_full(self) -> None:
        supervisor = self._any()
        disk = supervisor.computer.disk
        with self._fault("enospc", supervisor):
            supervisor.was_full = True
            disk.capacity = disk.used_bytes + self._rng.choice((0, 100_000, 2_000_000))
            await trio.sleep(self._rng.uniform(0.2, 5))
            disk.capacity = DISK_CAPACITY

    async def _disk_slow(self) -> None:
        supervisor = self._any()
        with self._fault("stall", supervisor):
            supervisor.computer.disk_factor = self._rng.choice((3, 10, 50))
            await trio.sleep(self._rng.uniform(0.2, 4))
            supervisor.computer.disk_factor = 1.0

    # ---- network -----------------------------------------------------------------------------

    async def _break_connection(self) -> None:
        connections = self._world.network.connections(self._any().computer.name)
        if not connections:
            return
        connection = self._rng.choice(connections)
        if self._rng.random() < 0.3:
            self._world.network.on_broken()
            connection.sever(self._rng)
        else:
            wire = self._rng.choice(connection.wires)
            wire.breaks_after = self._rng.choice((0, 1, 3, 5, self._rng.randrange(3000)))

    async def _block_link(self) -> None:
        supervisor = self._any()
        actor = self._rng.choice(self._actors).name
        ways = _between(actor, supervisor.computer.name)
        one = self._rng.choice((0, 1, 2))
        await self._block(supervisor, ways if one == 2 else [ways[one]], self._for_s(0.5, 3, 12))

    async def _slow_link(self) -> None:
        supervisor = self._any()
        actor = self._rng.choice(self._actors).name
        await self._slow(supervisor, _between(actor, supervisor.computer.name))

    async def _stall(self) -> None:
        """Block all of a host's links and slow down its disk."""
        supervisor = self._any()
        computer = supervisor.computer
        names = [
            *(one.name for one in self._actors),
            *(one.name for one in self._world.computers),
        ]
        ways = [
            way for name in names if name != computer.name for way in _between(name, computer.name)
        ]
        computer.disk_factor = 50
        await self._block(supervisor, ways, self._for_s(*_PAUSES_S), what="stall")
        computer.disk_factor = 1.0

    async def _partition(self) -> None:
        """Partition the network between the nodes, sometimes including the clients."""
        names = [one.name for one in self._world.computers]
        others = [one.name for one in self._actors] if self._rng.random() < 0.3 else []
        shape, ways = cut_between(names, others, self._world.important(), self._rng)
        self._trace.say("partition:", shape)
        await self._block(self._any(), ways, self._for_s(0.5, 2, 5, 12))

    async def _slow_link_between_nodes(self) -> None:
        one, other = self._rng.sample(self.supervisors, 2)
        await self._slow(one, _between(one.computer.name, other.computer.name))

    async def _block(
        self, supervisor: Supervisor, ways: Sequence[_Way], seconds: float, what: str = "cut"
    ) -> None:
        network = self._world.network
        with self._fault(what, supervisor):
            for way in ways:
                network.block(*way, True)
            await trio.sleep(seconds)
            for way in ways:
                network.block(*way, False)

    async def _slow(self, supervisor: Supervisor, ways: Sequence[_Way]) -> None:
        links: list[Link] = [self._world.network.link(*way) for way in ways]
        before = [(link.latency_s, link.bytes_per_s) for link in links]
        with self._fault("slow", supervisor):
            for link in links:
                link.latency_s = self._rng.choice((0.02, 0.4, 1.5))
                link.bytes_per_s = self._rng.choice((5e3, 1e5, 50e6))
            await trio.sleep(self._rng.uniform(0.5, 6))
            for link, (latency_s, bytes_per_s) in zip(links, before, strict=True):
                link.latency_s = latency_s
                link.bytes_per_s = bytes_per_s

    # ---- clocks and clients ------------------------------------------------------------------

    async def _step_clock(self) -> None:
        steps_ms = (-60_000, -5_000, -300, -1, 1, 300, 5_000, 60_000)
        allowed_ms = [step for step in steps_ms if abs(step) <= self._world.swarm.step_max_ms]
        self._set_clock(self._any(), step_ms=self._rng.choice(allowed_ms))

    async def _drift(self) -> None:
        self._set_clock(self._any(), drift_ppm=self._rng.choice((-5_000, -200, 0, 200, 5_000)))

    def _set_clock(self, supervisor: Supervisor, *, step_ms: int = 0, drift_ppm: int = 0) -> None:
        computer = supervisor.computer
        supervisor.saw("clock", step_ms=0, **self._world.apart(computer))
        if step_ms < 0:
            self._world.forget_clock(computer)
        computer.clock.set(step_ms=step_ms, drift_ppm=drift_ppm)
        supervisor.saw("clock", step_ms=step_ms, **self._world.apart(computer))

    async def _client_gone(self) -> None:
        self._rng.choice(self._actors).vanish(self._rng.choice((0.1, 2, 8)))

    # ---- the rest ----------------------------------------------------------------------------

    def _for_s(self, *seconds: float) -> float:
        """Choose one of the durations, capped at this run's maximum fault length."""
        return min(self._rng.choice(seconds), self._world.swarm.fault_max_s)

    async def _repeat(
        self, kind: str, every_s: float, strike: Callable[[], Awaitable[None]]
    ) -> None:
        rng = self._world.rng(kind)
        while True:
            await trio.sleep(rng.expovariate(1 / every_s))
            # Let the fault finish, because a half-started node cannot be healed.
            with trio.CancelScope(shield=True):
                self._trace.fault(kind)
                await strike()

    @contextmanager
    def _fault(self, what: str, supervisor: Supervisor) -> Iterator[None]:
        supervisor.saw("fault", what=what, on=True)
        yield
        supervisor.saw("fault", what=what, on=False)


def _between(one: str, other: str) -> list[_Way]:
    return [(one, other), (other, one)]
