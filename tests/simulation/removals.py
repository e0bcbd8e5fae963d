"""Topics that are deleted or split while the nodes' background tasks work on them.

There is no check of its own: every run requires that a node exits only because of its disk.
"""

from contextlib import suppress
from itertools import count

import trio

from chronosdb.client import ChronosError
from tests.simulation.clients import Actor
from tests.support.chores import make_work


class Remover(Actor):
    """Fills two topics and deletes them, again and again."""

    has_to_finish = True

    def __init__(self, world):
        super().__init__(world, "remover")
        self._names = map("brief-{}".format, count())

    async def work(self):
        async with self.world.connected(self.name, 3) as db:
            while await self.pause(0.3):
                with trio.move_on_after(5), suppress(ChronosError):
                    await self._round(db.client)
                with suppress(ChronosError):
                    await self._delete_all(db.client)

    async def _round(self, db):
        busy = next(self._names)
        other = next(self._names)
        await db.create_topic(other)
        await make_work(db, busy, other, payload_bytes=100)
        await db.count_pending(busy, key="key-1")
        if self.random.random() < 0.3:
            await db.split_topic(busy, 4, wait=False)
        await self.pause(1)
        for topic in (other, busy):  # A change of the limits starts a round of retention.
            await db.update_topic(topic, retention_ms=500, dedup_window_ms=500)

    async def _delete_all(self, db):
        topics = [one.name for one in await db.topics() if one.name.startswith("brief-")]
        for topic in self.random.sample(topics, len(topics)):
            await db.delete_topic(topic)
            self.world.trace.fault("topic deleted")
