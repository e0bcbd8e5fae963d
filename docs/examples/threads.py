"""Webhooks, scheduled with the blocking client and sent from a worker's eight threads."""

import asyncio
import sys
import time

from chronosdb.client import Worker, connect, sync

TOPIC = "webhooks"
COUNT = 40

worker = Worker()
succeeded: set[str] = set()


@worker.handler(TOPIC, group="callers", concurrency=8)
def call(event: sync.SyncDelivery) -> None:
    """Simulate a blocking HTTP request. If it raises, the event is retried after a backoff."""
    time.sleep(0.02)
    print(f"POST {event.meta['url']} {event.payload.decode()}")
    succeeded.add(event.message_id)
    if len(succeeded) == COUNT:
        worker.stop()  # A real service would keep running.


def plan(address: str) -> None:
    """Schedule the calls. The publisher batches them, and raises if any of them fails."""
    with sync.connect(address) as db:
        db.create_topic(TOPIC, partitions=4)
        with db.publisher(TOPIC, strict=True) as publisher:
            for n in range(COUNT):
                meta = {"url": f"https://customer-{n % 5}.example/paid"}
                publisher.send(json={"invoice": n}, meta=meta, after=n / 100)


async def work(address: str) -> None:
    """Run the worker, as `chronos worker threads:worker` would."""
    async with connect(address) as db:
        await worker.run(db)


if __name__ == "__main__":
    server = sys.argv[1] if sys.argv[1:] else "127.0.0.1:9000"
    plan(server)
    asyncio.run(work(server))
    print(f"{len(succeeded)} calls succeeded")
