"""Faults and resource sampling for the mixed load: kills, stops and deleted views."""

from __future__ import annotations

import itertools
import shutil
import statistics
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import trio

from chronosdb.wal import DataDir
from tests.process.harness import NodeDied, NodeProcess
from tests.process.mixed_world import STEADY, TOPIC, World

#: The range of time between restarts. It is scaled down in short runs.
LIFE_S: Final = (10.0, 30.0)
#: The minimum number of restarts per run, however slow the host is.
DEATHS_MIN: Final = 2
#: Time allowed for the steady group to resume after a restart.
SETTLE_S: Final = 3.0
#: The probabilities that a restart uses SIGTERM, deletes the views, or is killed during startup.
STOPS: Final = 0.3
VIEWS: Final = 0.2
STARTUP_KILL_RATE: Final = 0.15
START_S: Final = 0.8
#: The steady group's allowed lateness in healthy periods. It is generous, to suit shared hosts.
BOUND_MS: Final = 5000
#: A publish must succeed within this time after a restart.
HEALED_MS: Final = 10_000


class Restarter:
    """A fault injector that repeatedly stops or kills the node and restarts it."""

    def __init__(self, world: World, node: NodeProcess, run_s: float) -> None:
        #: Set after the minimum number of restarts.
        self.enough = trio.Event()
        self._world = world
        self._node = node
        self._rng = world.rng("reaper")
        self._haste = min(1.0, run_s / (2 * LIFE_S[1]))

    async def run(self) -> None:
        """Restart the node repeatedly until the load ends. The node is always left running."""
        for death in itertools.count(1):
            await self._live(self._rng.uniform(*LIFE_S) * self._haste)
            with trio.CancelScope(shield=True):
                await self._die()
                await self.revive()
            if death >= DEATHS_MIN:
                self.enough.set()
            if self._world.finishing.is_set():
                return

    async def _live(self, seconds: float) -> None:
        settle_s = min(SETTLE_S, seconds / 2)
        with trio.move_on_after(seconds):
            await _quiet(self._world, settle_s)
            self._say_healthy(on=True)
            await self._world.finishing.wait()
        if not self._node.running:
            raise NodeDied(await self._node.ended(), self._node.log_text())
        self._say_healthy(on=False)

    def _say_healthy(self, *, on: bool) -> None:
        seen = {"topic": TOPIC, "group": STEADY, "bound_ms": BOUND_MS, "on": on}
        self._world.recorder.saw("healthy", seen)

    async def _die(self) -> None:
        world, rng = self._world, self._rng
        if rng.random() < STOPS:
            code = await self._node.stop()
            world.recorder.saw("stop", {"code": code})
            world.counts["stops"] += 1
            assert code == 0, f"exit code {code}: {self._node.log_text()}"
        else:
            await self._node.kill()
            world.recorder.saw("crash", {"how": "kill -9"})
            world.counts["kills"] += 1
        if rng.random() < VIEWS:
            shutil.rmtree(DataDir(str(self._node.data_dir)).views)
            world.counts["views deleted"] += 1

    async def revive(self) -> None:
        """Start the node, sometimes killing it during startup first."""
        world, rng = self._world, self._rng
        while rng.random() < STARTUP_KILL_RATE:
            world.recorder.saw("start")
            await self._node.launch()
            await trio.sleep(rng.uniform(0, START_S))
            await self._node.kill()
            world.recorder.saw("crash", {"how": "kill -9 while starting"})
            world.counts["kills"] += 1
        world.recorder.saw("start")
        await self._node.start()
        world.recorder.saw("serving")
        world.recorder.saw("healed", {"bound_ms": HEALED_MS})


async def _quiet(world: World, seconds: float) -> None:
    with trio.move_on_after(seconds):
        await world.finishing.wait()


@dataclass(slots=True)
class Gauges:
    """Samples of the node's memory and disk usage."""

    #: (seconds since the run began, bytes)
    memory: list[tuple[float, int]] = field(default_factory=list)
    disk: list[tuple[float, int]] = field(default_factory=list)

    async def run(self, node: NodeProcess, every_s: float = 1.0) -> None:
        """Sample memory and disk usage until cancelled."""
        began_s = trio.current_time()
        while True:
            await trio.sleep(every_s)
            at_s = trio.current_time() - began_s
            resident = resident_bytes(node.pid) if node.running else None
            if resident:
                self.memory.append((at_s, resident))
            self.disk.append((at_s, await trio.to_thread.run_sync(folder_bytes, node.data_dir)))

    def memory_figures(self, warm_up_s: float) -> dict[str, float]:
        """Return the initial, median and peak MiB after warm-up, and the growth per minute."""
        later = [(at_s, size / 2**20) for at_s, size in self.memory if at_s >= warm_up_s]
        if len(later) < 2:
            return {}
        times, sizes = zip(*later, strict=True)
        slope = statistics.linear_regression(times, sizes).slope * 60
        return {
            "start": round(sizes[0], 1),
            "median": round(statistics.median(sizes), 1),
            "max": round(max(sizes), 1),
            "per_minute": round(slope, 2),
        }


def resident_bytes(pid: int) -> int | None:
    """Return the resident set size of a process, or None if it has exited."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return None
    _, found, rest = status.partition("VmRSS:")
    return int(rest.split()[0]) * 1024 if found else None


def folder_bytes(folder: Path) -> int:
    """Return the total size of a directory's files, ignoring any deleted during the scan."""
    total = 0
    for path in folder.rglob("*"):
        try:
            total += path.stat().st_size if path.is_file() else 0
        except OSError:
            continue
    return total
