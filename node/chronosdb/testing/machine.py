"""A simulated machine on which a real node can start, stop and lose power.

Only the node's access to the outside world is replaced. The clock follows trio's MockClock. The
disk, the key-value store and the network are in memory. Worker-thread jobs run on the event loop.
Random numbers are seeded.
"""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any, Final, final

import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.app.node import Node, StartedNode
from chronosdb.node.configuration.config import Config
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.clock import WallClock
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.network import MemoryNetwork
from chronosdb.testing.random_source import Random
from chronosdb.testing.threads import InlineThreads
from chronosdb.wal import KeyValue, MemoryKV

DATA_DIR: Final = "/data"


@final
class MemoryViews:
    """An in-memory stand-in for the node's LevelDB store. Tests can make it lose writes."""

    def __init__(self) -> None:
        self.store = MemoryKV()
        self._when_opened: list[tuple[bytes, bytes]] = []

    def open(self, _path: str, _write_buffer_bytes: int) -> KeyValue:
        """Open the key-value store, and save a snapshot that `revert` can restore."""
        self._when_opened = list(self.store.scan())
        return self.store

    def discard(self, _path: str = "") -> None:
        """Delete all contents of the in-memory key-value store."""
        self.store = MemoryKV()

    def revert(self) -> None:
        """Undo all writes to the key-value store since the node opened it."""
        self.discard()
        self.store.write(self._when_opened)


@final
class _Process:
    """One run of the node, from start to exit."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.scope = trio.CancelScope()
        self.settled = trio.Event()
        self.ended = trio.Event()
        self.errors: list[Exception] = []
        self.http_address: str | None = None

    async def run(self) -> None:
        try:
            with self.scope:
                # Not `nursery.start`: a node stopped during startup never calls `started`.
                await self.node.run(self)
        except Exception as error:  # noqa: BLE001 - the test inspects any error
            self.errors = list(_leaves(error))
        finally:
            self.settled.set()
            self.ended.set()

    def started(self, value: StartedNode | None = None) -> None:
        """Signal that the node is serving. Implements trio's TaskStatus."""
        self.http_address = None if value is None else value.http
        self.settled.set()


class Machine:
    """A simulated machine. Its storage, random source and clock survive node restarts."""

    def __init__(
        self,
        nursery: trio.Nursery,
        settings: dict[str, Any],
        *,
        start_ms: int,
        seed: int = 0,
        make_clock: Callable[[WallClock], Clock] = Clock,
    ) -> None:
        self.disk = MemoryDisk()
        self.views = MemoryViews()
        self.network = MemoryNetwork()
        self.threads = InlineThreads()
        self.settings = settings
        self.random = Random(seed)
        self.wall = WallClock(start_ms)
        self._make_clock = make_clock
        self._nursery = nursery
        self._process: _Process | None = None

    @property
    def now_ms(self) -> int:
        """The machine's wall-clock time, in epoch ms."""
        return self.wall() // 1_000_000

    @property
    def running(self) -> bool:
        """Whether a node was started here, and neither stopped nor crashed since."""
        return self._process is not None

    @property
    def died(self) -> bool:
        """Whether the node has exited without being stopped."""
        return self._process is not None and self._process.ended.is_set()

    def environment(self) -> Environment:
        """Build the simulated clock, disk, network and threads for a new start of the node."""
        return Environment(
            clock=self._make_clock(self.wall),
            disk=self.disk,
            threads=self.threads,
            network=self.network,
            random=self.random,
            open_views=self.views.open,
            discard_views=self.views.discard,
            record_crashes=nullcontext,
        )

    async def start(self) -> None:
        """Start the node and wait until it serves. Re-raises its startup error."""
        self.launch()
        await self.settled()

    def launch(self) -> None:
        """Start the node without waiting, as cluster nodes may need each other to start."""
        assert self._process is None, "the node is running"
        # No scrub unless a test asks for it: skipping a year would scrub the logs 365 times.
        settings: dict[str, Any] = {"scrub_rate_bytes": 0, "http": None, **self.settings}
        config = Config(data_dir=DATA_DIR, **settings)
        self._process = _Process(Node(config, self.environment()))
        self._nursery.start_soon(self._process.run)

    async def settled(self) -> None:
        """Wait until the node's startup has succeeded or failed. Re-raise the error if it failed."""
        process = self._process
        assert process is not None, "there is no node"
        await process.settled.wait()
        if process.errors and self._process is process:
            self._process = None
            raise process.errors[0]

    @property
    def node(self) -> Node | None:
        """The node started on this machine, even if it has failed; None if there is none."""
        return None if self._process is None else self._process.node

    @property
    def http_address(self) -> str | None:
        """The bound address of the node's HTTP port, if the settings ask for one."""
        return None if self._process is None else self._process.http_address

    def partitions(self) -> list[Partition]:
        """Return the partitions that the node leads."""
        mode = self.node.mode if self.node is not None and self.serves else None
        return [] if mode is None else mode.partition_manager.open_partitions()

    async def settle(self) -> None:
        """Wait until all tasks are blocked, with the acks that nobody awaits committed."""
        await wait_all_tasks_blocked()
        for partition in self.partitions():
            partition.hurry_acks()
        await wait_all_tasks_blocked()

    @property
    def serves(self) -> bool:
        """Whether the node has finished starting and is still running."""
        process = self._process
        return process is not None and process.settled.is_set() and not process.ended.is_set()

    async def stop(self) -> None:
        """Stop the node as SIGTERM does. Re-raises the error if the node failed."""
        if self._process is None:
            return
        process, self._process = self._process, None
        process.node.stop()
        await process.ended.wait()
        if process.errors:
            raise process.errors[0]

    async def failure(self) -> list[Exception]:
        """Wait for the node to exit and return its errors. Times out after one virtual hour."""
        assert self._process is not None, "there is no node"
        process = self._process
        with trio.fail_after(3600):
            await process.ended.wait()
        self._process = None
        return process.errors

    async def crash(self, rng: Random | None = None) -> None:
        """Simulate a power cut: kill the node and lose all unsynced data.

        With `rng`, a random part of that data survives.
        """
        await self.end_process()
        self.disk.crash(rng)
        if rng is None or rng.random() < 0.5:
            self.views.revert()

    async def end_process(self) -> None:
        """Kill the node immediately, allowing no further disk access."""
        if self._process is not None:
            process, self._process = self._process, None
            self.disk.cut_power_at(1)
            process.scope.cancel()
            self.threads.kill()
            await process.ended.wait()

    async def restart(self) -> None:
        """Stop the node cleanly and start it again."""
        await self.stop()
        await self.start()


def _leaves(error: Exception) -> Iterator[Exception]:
    if isinstance(error, ExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error
