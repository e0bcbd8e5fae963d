"""A simulated host for one node.

It extends `chronosdb.testing.machine` with interleaved threads, a drifting clock, a pausable
process and a network interface. All of its I/O is added to the trace.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final, TypeVar, final

import trio

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.machine import Machine, MemoryViews
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.random_source import Random
from tests.simulation.leaping_clock import LeapingClock
from tests.simulation.network import Network
from tests.simulation.threads import SteppedThreads
from tests.simulation.trace import Trace
from tests.simulation.wall_clock import DriftingWall
from tests.support.stopped_tasks import Process

T = TypeVar("T")

_SYNCS: Final = frozenset({"fdatasync", "fsync_dir"})
#: Disk calls that always take time, because commits wait for them.
_SLOW_CALLS: Final = _SYNCS | {"pwrite"}
#: The fraction of other disk calls that take time.
_SLOW_READS: Final = 0.02
#: The fraction of the event loop's reads that a CPU limit interrupts.
_THROTTLED_READS: Final = 0.5


@dataclass(frozen=True, slots=True)
class RepairRegion:
    """The resources shared by all hosts in a simulation."""

    nursery: trio.Nursery
    clock: LeapingClock
    trace: Trace
    network: Network
    #: The maximum duration of a disk call.
    disk_s: float
    disk_rng: Random
    #: The share of a core that each node appears to use.
    cpu_load: float = 0.0


@final
class Computer(Machine):
    """A simulated host that runs one node."""

    def __init__(
        self,
        around: RepairRegion,
        settings: dict[str, Any],
        *,
        name: str,
        start_ms: int,
        random: Random,
    ) -> None:
        super().__init__(around.nursery, settings, start_ms=start_ms)
        self.name = name
        self.clock = DriftingWall(around.clock, around.trace, name, start_ms)
        #: A multiplier for disk latency.
        self.disk_factor = 1.0
        #: Until this time, each fsync takes `sync_s`. With infinity, every disk call hangs.
        self.sick_until_s = self.sync_s = 0.0
        #: How long every read takes; and how long a CPU limit stops the process, which stalls some.
        self.read_s = self.throttled_s = 0.0
        #: The number of times the node was started.
        self.lives = 0
        self._around = around
        self._tasks = Process()
        #: The calls of `run_inside` that are in progress, and the events that mark their ends.
        self._calls: dict[trio.CancelScope, trio.Event] = {}
        self._workers = self._new_workers()
        self._rng = random
        self.disk.overheard = self._disk_called

    @property
    def now_ms(self) -> int:
        """The host's wall time."""
        return self.clock() // 1_000_000

    def environment(self) -> Environment:
        self._workers.close()
        self._workers = self._new_workers()
        return replace(
            super().environment(),
            clock=Clock(self.clock),
            threads=self._workers,
            network=self._around.network.interface(self.name),
            random=self._rng,
        )

    def launch(self) -> None:
        self._around.network.power_back(self.name)
        self.lives += 1
        self._tasks = Process()
        with self._tasks.bearing():
            super().launch()

    def mount(
        self, volume: tuple[MemoryDisk, MemoryViews] | None = None
    ) -> tuple[MemoryDisk, MemoryViews]:
        """Give the stopped node another volume, by default an empty one, and return the former."""
        former = self.disk, self.views
        self.disk, self.views = volume or (MemoryDisk(), MemoryViews())
        self.disk.overheard = self._disk_called
        return former

    async def run_inside(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` as a task of the node's process, which pauses and dies with it.

        Raises:
            ConnectionError: the process does not serve, or has ended meanwhile.
        """
        if not self.serves:
            raise ConnectionRefusedError("the node does not serve")
        results: list[T] = []
        scope = trio.CancelScope()
        ended = self._calls[scope] = trio.Event()

        async def run() -> None:
            with scope:
                await trio.lowlevel.checkpoint_if_cancelled()  # The process may have ended already.
                results.append(await work())
            del self._calls[scope]
            ended.set()

        with self._tasks.bearing():
            self._around.nursery.start_soon(run)
        try:
            await ended.wait()
        finally:
            scope.cancel()
        if not results:
            raise ConnectionResetError("the node's process has ended")
        return results[0]

    def _cancel_calls(self) -> None:
        for scope in self._calls:
            scope.cancel()

    def stand_still(self) -> None:
        """Pause the process, as SIGSTOP does. The host keeps receiving network data."""
        self._tasks.stop()

    def go_on(self) -> None:
        self._tasks.go_on()

    async def stop(self) -> None:
        """Stop the node. Its process ends only after an asynchronous fsync that it has left behind."""
        self._cancel_calls()
        await super().stop()
        while self._workers.is_busy:  # noqa: ASYNC110 - polls the workers
            await trio.sleep(0.01)

    async def lose_power(self, random: Random | None) -> None:
        """Cut the power, losing all unsynced data or, with `random`, a random part of it."""
        self._around.network.power_lost(self.name)
        await self.crash(random)

    async def kill(self) -> None:
        """Kill the process, as kill -9 does. Unsynced writes stay in the page cache."""
        self._around.network.process_ended(self.name)
        await self.end_process()
        self.disk.abandon()

    async def end_process(self) -> None:
        self.disk.cut_power_at(1)
        self._workers.kill()
        self.go_on()
        self._cancel_calls()
        await super().end_process()

    def _new_workers(self) -> SteppedThreads:
        workers = SteppedThreads(self._disk_delay_s, self._is_instant)
        workers.has_async_fsync = self._around.disk_rng.random() < 0.5
        workers.cpu_load = self._around.cpu_load
        workers.stall_s = self._stall_s
        return workers

    def _stall_s(self) -> float:
        """Stall all of the event loop's reads on a hung disk, and some on a slow one."""
        if self.sync_s == inf:
            return self._disk_delay_s("pread")
        if self.read_s or (self.throttled_s and self._around.disk_rng.random() < _THROTTLED_READS):
            return self.read_s or self.throttled_s
        return 0.02 if self.sync_s and self._around.disk_rng.random() < _SLOW_READS else 0.0

    def _is_instant(self) -> bool:
        return not (self._around.disk_s or self.sync_s or self.read_s)

    def _disk_called(self, call: str, details: tuple[object, ...]) -> None:
        self._around.trace.note(call, *details)
        self._workers.on_disk_call(call)

    def _disk_delay_s(self, call: str) -> float:
        if self.sync_s and (call in _SYNCS or self.sync_s == inf):
            return max(0.0, min(self.sync_s, self.sick_until_s - self._around.clock.current_time()))
        if self.read_s and call == "pread":
            return self.read_s
        rng = self._around.disk_rng.random()
        if call not in _SLOW_CALLS and rng > _SLOW_READS:
            return 0.0
        return self._around.disk_s * self.disk_factor * rng
