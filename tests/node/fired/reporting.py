"""Helpers for jobs that are acked early or reported, also through a split."""

import trio

from tests.node.fired.support import consume, outcome
from tests.node.splitting.support import KEYS, home

STAYS = next(key for key in KEYS if home(key, 4) == 0)
MOVES = next(key for key in KEYS if home(key, 4) == 3)


def leader(node):
    return node.node.mode.partition_manager.open_partitions()[0]


async def start_acked(events, *, will_report=True):
    await trio.sleep(0.1)
    [event] = await events.poll(1, reserve=True)
    assert await event.start(ack=True, will_report=will_report)
    return event


async def told(db, name="a"):
    """Wait for what was sent in the background, and return an event's outcome."""
    await trio.sleep(1)
    return await outcome(db, name)


async def abandon(node, names="a"):
    """Ack some jobs early in a client that then goes away."""
    async with node.library() as other, consume(other, reserves=True) as events:
        for _ in names:
            await start_acked(events)
