"""A node or cluster with an input topic "t" and an output topic "out"."""

from contextlib import asynccontextmanager

import trio

from tests.support.in_process import broker


@asynccontextmanager
async def stage(clock, *, inputs=1, topic=None, out=None, **settings):
    """Yield a standalone node, a client, and a subscription to `inputs` due events."""
    async with broker(clock, **settings) as node, node.library() as db:
        await db.create_topic("t", **(topic or {}))
        await db.create_topic("out", **(out or {}))
        for number in range(inputs):
            await db.publish("t", b"%d" % number)
        async with db.consume("t", group="g") as events:
            yield node, db, events


async def forward(event):
    """Copy an event to "out". Only the relay keeps a replacement from being applied twice."""
    async with event.transaction() as tx:
        tx.publish("out", event.payload, message_id=event.message_id, replace=True)
    return tx


async def stored(db, topic="out"):
    """Let the relays finish, and return the payloads in a topic's log."""
    await trio.sleep(2)
    return [event.payload async for event in db.replay(topic)]


async def letters(db, topic):
    await trio.sleep(2)
    return [letter async for letter in db.dlq.list(topic)]


def partition_of(node, topic):
    return next(
        p for p in node.node.mode.partition_manager.open_partitions() if p.id.topic == topic
    )
