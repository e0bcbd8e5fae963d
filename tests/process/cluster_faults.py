"""Inject faults into a real cluster under load, and measure the resulting outages."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from chronosdb.client import ChronosError, Event
from chronosdb.node.runtime.signal import Signal
from tests.process.cluster_nodes import Cluster
from tests.process.keys import key_of
from tests.process.mixed_faults import HEALED_MS, folder_bytes, resident_bytes
from tests.process.mixed_world import PARTITIONS, TOPIC, World
from tests.proof.recorded import Recorded

#: The interval between faults.
EVERY_S: Final = 20.0
PAUSE_S: Final = 5.0
#: The range of time that a node stays dead or partitioned.
_AWAY_S: Final = (1.0, 9.0)
#: The probe interval while an outage is being measured, and otherwise. A probe costs the nodes as
#: much as a batch of thousands of events.
_BEAT_S: Final = 0.1
_REST_S: Final = 1.0
#: Must exceed the longest allowed outage.
_BEAT_TIMEOUT_S: Final = 30.0
#: Stop waiting for recovery after this long, and leave it to the checker to report.
_OUTAGE_S_MAX: Final = 60.0
#: One key per partition.
_KEYS: Final = tuple(key_of(partition, PARTITIONS) for partition in range(PARTITIONS))


@dataclass(frozen=True, slots=True)
class Outage:
    """The time for which publishing was unavailable after a fault."""

    fault: str
    seconds: float


@dataclass(slots=True)
class Probe:
    """An availability probe that repeatedly publishes an event to every partition."""

    world: World
    #: The start time and duration of each successful probe, in seconds of trio's clock.
    beats: list[tuple[float, float]] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    _acked: trio.Event = field(default_factory=trio.Event)
    _wanted: Signal = field(default_factory=Signal)

    async def run(self) -> None:
        """Send probes until the load ends."""
        serial = 0
        async with self.world.client("pulse", _BEAT_TIMEOUT_S) as db:
            while not self.world.finishing.is_set():
                serial += 1
                await self._beat(db, serial)
                await trio.sleep(_BEAT_S)
                with trio.move_on_after(_REST_S):
                    await self._wanted.wait()

    async def _beat(self, db: Recorded, serial: int) -> None:
        began_s = trio.current_time()
        events = [
            Event(payload=b"beat", message_id=f"pulse-{serial}-{n}", key=key)
            for n, key in enumerate(_KEYS)
        ]
        try:
            await db.publish_many(TOPIC, events)
        except ChronosError as error:
            self.world.counts[f"pulse: {error.code}"] += 1
            return
        self.beats.append((began_s, trio.current_time() - began_s))
        self._acked.set()
        self._acked = trio.Event()

    async def measure(self, fault: str, since_s: float) -> None:
        """Record the outage from `since_s` until a later probe succeeds."""
        await self.wait_for_success(since_s)
        self.outages.append(Outage(fault, trio.current_time() - since_s))

    async def wait_for_success(self, since_s: float) -> None:
        """Wait, with a timeout, until a probe that began after `since_s` succeeds."""
        with trio.move_on_after(_OUTAGE_S_MAX):
            while not self.beats or self.beats[-1][0] < since_s:
                self._wanted.set()
                await self._acked.wait()


class Nemesis:
    """A fault injector that lets the cluster recover after each fault."""

    def __init__(
        self, world: World, cluster: Cluster, pulse: Probe, healed_ms: int = HEALED_MS
    ) -> None:
        """Require a publish to succeed within `healed_ms` after each fault."""
        self._world = world
        self._cluster = cluster
        self._pulse = pulse
        self._healed_ms = healed_ms
        self._rng = world.rng("nemesis")
        self._names = iter(f"n{number}" for number in range(4, 1000))
        self._kinds: dict[str, tuple[float, Callable[[], Awaitable[None]]]] = {
            "kill": (0.3, self._kill),
            "stop": (0.05, self._stop),
            "pause": (0.2, self._pause),
            "cut off": (0.15, self._cut_off),
            "cut out": (0.1, self._cut_out),
            "cut in": (0.1, self._cut_in),
            "kill all": (0.1, self._kill_all),
        }

    async def run(self, strikes: int, every_s: float, replacements: int) -> None:
        """Inject `strikes` faults, including `replacements` evenly spaced node replacements."""
        replaced = {strikes * (n + 1) // (replacements + 1) for n in range(replacements)}
        for number in range(strikes):
            began_s = trio.current_time()
            if number in replaced:
                await self.strike("replace")
            else:
                weights = [weight for weight, _ in self._kinds.values()]
                [kind] = self._rng.choices(list(self._kinds), weights)
                await self.strike(kind)
            await trio.sleep_until(began_s + every_s)

    async def strike(self, kind: str) -> None:
        """Inject one fault, end it, and wait for a publish to succeed."""
        world, began_s = self._world, trio.current_time()
        world.recorder.saw("fault", {"what": kind, "on": True})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pulse.measure, kind, began_s)
            await (self._replace if kind == "replace" else self._kinds[kind][1])()
            world.recorder.saw("fault", {"what": kind, "on": False})
            world.recorder.saw("healed", {"bound_ms": self._healed_ms})
            # Delay the next fault, because the recovery bound applies only to a healthy cluster.
            await self._pulse.wait_for_success(trio.current_time())
        world.counts[kind] += 1

    def _victim(self) -> str:
        return self._rng.choice(sorted(self._cluster.nodes))

    async def _away(self) -> None:
        await trio.sleep(self._rng.uniform(*_AWAY_S))

    async def _kill(self) -> None:
        await self._kill_and_restart(self._victim())

    async def _stop(self) -> None:
        """Stop a node with SIGTERM, require exit code 0, and restart it later."""
        name = self._victim()
        self._cluster[name].process.send(signal.SIGTERM)
        code = await self._cluster[name].process.ended(30)
        self._world.recorder.saw("stop", {"code": code}, name)
        assert code == 0, f"{name} ended with exit code {code}"
        await self._away()
        await self._start(name)

    async def _kill_all(self) -> None:
        await self._kill_and_restart(*self._cluster.nodes)

    async def _kill_and_restart(self, *names: str) -> None:
        await self._cluster.kill(*names)
        for name in names:
            self._world.recorder.saw("crash", {"how": "kill -9"}, name)
        await self._away()
        await self._start(*names)

    async def _start(self, *names: str) -> None:
        for name in names:
            self._world.recorder.saw("start", {}, name)
        await self._cluster.start(*names)
        for name in names:
            self._world.recorder.saw("serving", {}, name)

    async def _pause(self) -> None:
        node = self._cluster[self._victim()]
        node.pause()
        await trio.sleep(PAUSE_S)
        node.resume()

    async def _cut_off(self) -> None:
        await self._cut(into=True, out=True)

    async def _cut_out(self) -> None:
        """Block a node's outgoing peer traffic."""
        await self._cut(out=True)

    async def _cut_in(self) -> None:
        """Block a node's incoming peer traffic."""
        await self._cut(into=True)

    async def _cut(self, *, into: bool = False, out: bool = False) -> None:
        cables, victim = self._cluster.cables, self._victim()
        assert cables is not None
        for other in self._cluster.nodes.keys() - {victim}:
            if into:
                cables.cut(other, victim)
            if out:
                cables.cut(victim, other)
        await self._away()
        cables.mend()

    async def _replace(self) -> None:
        """Destroy a node and its data, and add a new node in its place."""
        gone, new = self._victim(), next(self._names)
        await self._cluster.kill(gone)
        self._world.recorder.saw("crash", {"how": "lost with its disk"}, gone)
        shutil.rmtree(self._cluster[gone].process.data_dir)
        await self._cluster.replace(gone, new)
        self._world.recorder.saw("serving", {}, new)


@dataclass(slots=True)
class NodeGauges:
    """The peak memory of each node, and the cluster's disk usage."""

    memory: dict[str, int] = field(default_factory=dict)

    async def run(self, cluster: Cluster) -> None:
        """Sample memory usage until cancelled."""
        while True:
            await trio.sleep(1)
            for name, node in cluster.nodes.items():
                resident = resident_bytes(node.process.pid) if node.process.running else None
                self.memory[name] = max(resident or 0, self.memory.get(name, 0))

    def disk_bytes(self, cluster: Cluster) -> int:
        """Return the total size of all data directories."""
        return sum(folder_bytes(node.process.data_dir) for node in cluster.nodes.values())
