"""A simulated client that manages a recurring schedule."""

from contextlib import suppress
from itertools import count
from typing import Final, final

import trio

from chronosdb.client import NotFound
from chronosdb.wire.errors import ChronosError
from tests.proof.recorded import Recorded
from tests.simulation.clients import Actor
from tests.simulation.world import TOPIC, World

#: How long a node keeps trying to commit a change, even after the client has gone.
_TRIED_S: Final = 10.0


@final
class ScheduleClient(Actor):
    """A client that repeatedly replaces or pauses one schedule, and pauses it at the end."""

    has_to_finish = True

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._numbers = count()
        #: Whether a request without a response may still take effect.
        self._unanswered = False

    async def work(self) -> None:
        async with self.world.connected(self.name) as db:
            while await self.pause(6):
                with suppress(ChronosError):
                    await self._change(db)
        if self._unanswered:
            await trio.sleep(_TRIED_S)
        async with self.world.connected(self.name) as db:
            while not await self._stand_still(db):  # noqa: ASYNC110 - retry loop
                await trio.sleep(0.2)

    async def _change(self, db: Recorded) -> None:
        before, self._unanswered = self._unanswered, True
        await self._ask(db)
        self._unanswered = before

    async def _ask(self, db: Recorded) -> None:
        if self.random.random() < 0.3:
            await db.pause_schedule(self.name)
        else:
            # A unique payload tells the checker which version of the schedule made an event.
            payload = b"%s %d" % (self.name.encode(), next(self._numbers))
            every = self.random.choice((0.3, 1.0, 4.0))
            await db.put_schedule(self.name, TOPIC, payload, every=every)

    async def _stand_still(self, db: Recorded) -> bool:
        try:
            await db.pause_schedule(self.name)
        except NotFound:
            return True
        except ChronosError:
            return False
        return True
