"""A simulated operator who creates, pauses and limits consumer groups."""

from contextlib import suppress
from typing import Any, final

import trio

from chronosdb.wire.errors import ChronosError
from tests.simulation.clients import Actor
from tests.simulation.world import TOPIC


@final
class Steerer(Actor):
    """A client that changes the controls of groups, and removes them once the faults end."""

    has_to_finish = True

    async def work(self) -> None:
        groups = self.world.swarm.groups
        async with self.world.connected(self.name, 3) as db:
            while await self.pause(0.2):
                group, mode, _ = self.random.choice(groups)
                with suppress(ChronosError):
                    await db.client.create_group(TOPIC, group, mode=mode)
                    await db.steer(TOPIC, group, **(change := self._change(mode)))
                    with trio.move_on_after(self.one_of(0.01, 1, 4, 6)):
                        await self.world.calm.wait()
                    await db.steer(TOPIC, group)
                    if change.get("paused"):
                        await db.steer(TOPIC, group, paused=False)
        for group, mode, _ in groups:
            while not await self._free(group, mode):  # noqa: ASYNC110 - retries a request
                await trio.sleep(0.1)

    def _change(self, mode: str) -> dict[str, Any]:
        if self.random.random() < 0.3:
            return {"paused": True}
        if mode == "fair" and self.random.random() < 0.6:
            key_rate = self.random.choice((None, 0.7, 3, 20))
            return {"key_rate": key_rate, "key_concurrency": self.random.choice((None, 1, 3))}
        rate = self.random.choice((None, 0.7, 3, 20))
        concurrency = self.random.choice((None, 1, 3))
        return {"rate": rate, "concurrency": concurrency}

    async def _free(self, group: str, mode: str) -> bool:
        async with self.world.connected(self.name) as db:
            with suppress(ChronosError):
                await db.client.create_group(TOPIC, group, mode=mode)
                await db.steer(
                    TOPIC, group, rate=None, concurrency=None, key_rate=None, key_concurrency=None
                )
                await db.steer(TOPIC, group, paused=False)
                return True
        return False
