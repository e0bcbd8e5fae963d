"""Helpers that make dead letters of the topic "t", and list them."""

import trio

from chronosdb.client import Client, Delivery, Event

ONCE = {"max_attempts": 1}


async def read(db: Client, group: str, *, fail: bool = False, for_s: float = 2) -> list[Delivery]:
    """Ack or nack everything that a group receives, and return it."""
    got = []
    async with db.consume("t", group=group, mode="shared") as events:
        with trio.move_on_after(for_s):
            async for batch in events.batches():
                got += batch
                await (batch.nack() if fail else batch.ack())
    return got


async def publish(db: Client, number: int, payload: bytes = b"") -> list[str]:
    names = [f"e{i:03}" for i in range(number)]
    for at in range(0, number, 5):
        await db.publish_many("t", [Event(payload=payload, message_id=n) for n in names[at:][:5]])
    return names


def ids(events) -> list[str]:
    return sorted(event.message_id for event in events)


async def listed(db: Client) -> list[str]:
    return ids([letter async for letter in db.dlq.list("t")])
