"""Helpers that kill and start the replicas of one partition, and read its events."""

import trio

#: The absent node stays in the in-sync set.
PATIENT = {"replica_lag_max_ms": 600_000, "heartbeat_interval_ms": 250}


async def roles(c):
    """Create topic t with one event; return its leader and the two followers."""
    leader = (await c.topic("t", 1)).leaders[0]
    await publish(c, "old")
    await trio.sleep(1.5)
    return c[leader], *(node for node in c.running if node.name != leader)


async def publish(c, *ids, topic="t"):
    async with c.library() as db:
        for name in ids:
            await db.publish(topic, name.encode(), message_id=name)


async def stored(c, topic="t"):
    async with c.library() as db:
        return sorted([event.message_id async for event in db.replay(topic, by="offset")])


async def kill(*nodes):
    """End processes as kill -9 does: the page cache survives."""
    for node in nodes:
        await node.end_process()
        node.disk.abandon()


async def start(*nodes):
    for node in nodes:
        node.launch()
    await trio.sleep(7)
