"""Simulated clients and an endpoint for the workload of `tests.proof.keys`."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

import trio

from chronosdb.client import Client
from chronosdb.wire.errors import ChronosError
from tests.proof.keys import Keys
from tests.simulation.clients import Actor
from tests.simulation.world import World
from tests.support.webhooks import ADDRESS, URL

#: The time to finish in, besides the run's own bound. A removal that met a full disk waits a minute.
_FINISH_S: Final = 120.0


@final
class KeysClient(Actor):
    """A client that repeats one step of the workload while the faults last."""

    def __init__(
        self, world: World, step: Callable[[Client], Awaitable[None]], pause_s: float | None
    ) -> None:
        """Without `pause_s`, the step is a consumer, which goes on to the end of the run."""
        super().__init__(world, step.__name__)
        self._step = step
        self._pause_s = pause_s
        self.has_to_finish = pause_s is not None

    async def work(self) -> None:
        async with self.world.connected(self.name, 3) as db:
            while self._pause_s is None or await self.pause(self._pause_s):
                with suppress(ChronosError):
                    await self._step(db.client)
                await trio.sleep(0.01)


@final
class KeysWorkload:
    """The workload in one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._keys = keys = Keys(
            world.recorder, world.rng("keys"), world.swarm.settings["segment_bytes"]
        )
        self.actors = [
            KeysClient(world, keys.serve_user, 0.5),
            KeysClient(world, keys.change_balance, 0.2),
            KeysClient(world, keys.fail_events, None),
        ]

    async def create(self, db: Client) -> None:
        own = self._world.swarm.topic
        safety = {name: own[name] for name in ("replication", "min_insync") if name in own}
        await self._keys.create(db, URL, **safety)

    async def serve_endpoint(self) -> None:
        """Answer the webhook's calls until cancelled."""
        listener = self._world.network.listen(ADDRESS, 80)
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(self._keys.receiver.serve, await listener.accept())

    async def finish(self, bound_s: float) -> None:
        """Wait for the webhook and the erasures, and search the nodes' disks and views."""
        world = self._world
        async with world.connected("judge") as db:
            with trio.move_on_after(bound_s + _FINISH_S) as patience:
                await self._keys.finish(db.client)
        if patience.cancelled_caught:
            world.violation("I26: a webhook or an erasure did not finish after healing")
            return
        for_search = []
        for one in world.computers:
            disk = one.disk.survivor(range(one.disk.pending_names), lambda inode: inode.cached)
            for_search += ((one.name + path, disk.read_file(path)) for path in disk.files())
            for_search += ((f"{one.name}'s views", value) for _, value in one.views.store.scan())
        self._keys.search(for_search)
