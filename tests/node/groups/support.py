"""Keyed events, limited groups and their workers."""

from contextlib import asynccontextmanager

import trio

from tests.support.raw_client import RawClient, event
from tests.support.stopped_tasks import Process


async def publish(client: RawClient, *names: str) -> None:
    """Publish events whose key is the first letter of their id."""
    await client.publish(*(event(name, key=name[:1].encode()) for name in names))


def ids(deliveries) -> list[str]:
    return [delivery.message_id for delivery in deliveries]


async def limited(db, topic="t", group="g", **limits):
    await db.create_group(topic, group, mode="fair")
    await db.update_group(topic, group, **limits)


async def count_starts(db, topic="t", group="g"):
    """Handle the events that can start within the next seconds, and count them."""
    count = 0
    async with db.consume(topic, group=group, mode="fair") as events:
        while event := await events.receive(5):
            await event.ack()
            count += 1
    return count


@asynccontextmanager
async def freezable(node, consume):
    """Run `consume(db)` as a process of its own."""
    process = Process()

    async def run():
        with process.bearing():
            async with node.library("frozen") as db:
                await consume(db)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.sleep(1)
        try:
            yield process
        finally:
            nursery.cancel_scope.cancel()
            process.go_on()
