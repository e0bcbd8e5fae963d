"""A topic with events of many keys."""

from chronosdb.client import Event
from chronosdb.wire import partition_for

KEYS = [f"k{number}" for number in range(24)]


async def fill(db, prefix, at=None):
    events = [
        Event(payload=b"x", schedule_ts=at, message_id=f"{prefix}-{key}", key=key.encode())
        for key in KEYS
    ]
    return await db.publish_many("t", events)


async def drain(db, group="g", **options):
    """Return all deliveries that arrive without a pause of two seconds."""
    found = []
    async with db.consume("t", group=group, **options) as events:
        while (event := await events.receive(2)) is not None:
            found.append(event)
            await event.ack()
    return found


def home(key, partitions):
    return partition_for(key.encode(), b"", partitions)


def folders(node):
    return sorted(node.disk.listdir("/data/partitions"))
