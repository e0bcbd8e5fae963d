"""An in-process standalone node for tests, built on `chronosdb.testing.machine`.

Task scheduling is seeded and time is virtual, so every run is reproducible.
"""

from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from typing import Any, final

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.client import Client
from chronosdb.raft import RaftError
from chronosdb.testing.machine import DATA_DIR, Machine
from chronosdb.wal import WalError
from chronosdb.wire.errors import ChronosError
from tests.support.machines import connect_library
from tests.support.raw_client import RawClient
from tests.support.seeded_trio import schedule_by

__all__ = ["DATA_DIR", "HOLD_MS", "START_MS", "Broker", "broker", "topic_broker"]

#: The wall clock when trio's clock shows 0: a time in 2030.
START_MS = 1_900_000_000_000
#: The default `clock_step_hold`.
HOLD_MS = 300_000


@final
class Broker(Machine):
    """A node that tests start, stop, crash, and move through time."""

    def __init__(
        self, nursery: trio.Nursery, clock: MockClock, seed: int, settings: dict[str, Any]
    ) -> None:
        super().__init__(nursery, settings, start_ms=START_MS, seed=seed)
        self._trio_clock = clock

    async def survives(self, scenario: Awaitable[None]) -> bool:
        """Run a scenario and return whether the node survived it, including starts and stops."""
        try:
            await scenario
        except WalError, RaftError, OSError:
            return False
        except ChronosError as error:
            if "simulated power cut" not in error.message:  # A request's read can be the first.
                raise
            return False
        return not self.died

    async def connect(self) -> RawClient:
        """Connect a raw client and complete the handshake."""
        client = self.client()
        await client.connect()
        return client

    def library(self, name: str = "library", **options: Any) -> AbstractAsyncContextManager[Client]:
        """Connect the public client; see `connect_library`."""
        return connect_library(self, "127.0.0.1:9000", self.network.dial, name, **options)

    def client(self) -> RawClient:
        """Create an unconnected raw client."""
        return RawClient(self.network.connect, lambda: self.now_ms)

    def leave_free(self, nbytes: int) -> None:
        """Shrink the disk, so that `nbytes` are free once the journal has given its space back."""
        journal = [path for path in self.disk.files() if path.startswith(f"{DATA_DIR}/journal/")]
        self.disk.capacity = self.disk.used_bytes - sum(map(self.disk.size, journal)) + nbytes
        self.node.mode.partition_manager._opener.loop.free_space()

    def step_clock(self, ms: int) -> None:
        """Step the wall clock forward or back, as if the step had already outlasted the hold."""
        if self.node is not None and (keeper := self.node._env.clock.keeper) is not None:
            keeper.options = replace(keeper.options, hold_ms=0)
        self.wall.offset_ms += ms

    async def advance(self, ms: float) -> None:
        """Jump virtual time forward, then wait until all tasks are blocked."""
        self._trio_clock.jump(ms / 1000)
        await wait_all_tasks_blocked()

    async def wait(self, ms: float) -> None:
        """Sleep in virtual time, running every timer on the way."""
        await trio.sleep(ms / 1000)


@asynccontextmanager
async def broker(
    clock: MockClock, *, seed: int = 0, start: bool = True, **settings: Any
) -> AsyncIterator[Broker]:
    """Run a node with the given settings, and stop it cleanly on exit."""
    # The raw client sends no pings, so it would time out while a test advances the clock.
    settings.setdefault("idle_timeout_ms", 24 * 3_600_000)
    schedule_by(seed)
    async with trio.open_nursery() as nursery:
        one = Broker(nursery, clock, seed, settings)
        if start:
            await one.start()
        yield one
        await one.stop()


@asynccontextmanager
async def topic_broker(
    clock: MockClock, *, partitions: int = 1, topic: dict[str, int] | None = None, **settings: Any
) -> AsyncIterator[tuple[Broker, RawClient]]:
    """Run a node with a topic "t" whose partitions are open; yield it with a raw client."""
    async with broker(clock, **settings) as node:
        client = await node.connect()
        await client.create_topic("t", partitions, **(topic or {}))
        for partition in range(partitions):
            await client.get("none", partition=partition)
        yield node, client
