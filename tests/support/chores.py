"""A topic that gives work to every background task of a node."""

from chronosdb.client import Event


async def make_work(db, topic, other, payload_bytes=1500, **settings):
    """Fill a new topic for retention, indexes, erasure, dead letters and relays to `other`."""
    await db.create_topic(topic, 2, retention_ms=1000, dedup_window_ms=1000, **settings)
    for _ in range(6):
        events = [Event(payload=bytes(payload_bytes), key=f"key-{n}") for n in range(6)]
        await db.publish_many(topic, events)
    for n in range(6):
        await db.publish(topic, b"timer", key=f"key-{n}", after="1h")
    async with db.consume(topic, group="g", mode="shared") as events:
        await (await anext(events)).dead_letter("as planned")
        async with (await anext(events)).transaction() as tx:
            tx.publish(other, b"effect")
            for n in range(6):
                tx.publish(topic, b"effect", key=f"key-{n}")
    await db.erase(topic, key="key-0")
    await db.delete_group(topic, "g")
