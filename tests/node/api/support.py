"""A topic with pending events, for the tests that undo changes."""

from contextlib import asynccontextmanager

from tests.node.partition.support import DAY_MS
from tests.support.in_process import START_MS, broker

FAR_MS = START_MS + 1000 * DAY_MS


@asynccontextmanager
async def topic(clock, partitions=1, node=None, **settings):
    async with broker(clock, **node or {}) as running, running.library() as db:
        await db.create_topic("t", partitions, **settings)
        yield running, db


async def publish(db, *names, **options):
    for name in names:
        await db.publish("t", name.encode(), message_id=name, **{"at": FAR_MS} | options)


async def pending(db):
    return sorted([event.message_id async for event in db.pending("t")])
