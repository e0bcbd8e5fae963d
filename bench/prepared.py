"""Publish encoded batches, bypassing the client library's work per event."""

from collections.abc import Iterator

import anyio

from bench.load import Load
from bench.publishing import make_topic
from bench.stopwatch import Spent, Stopwatch
from chronosdb.client import Client, connect
from chronosdb.client.network.connection import RequestFactory
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.publisher import publish_request
from chronosdb.wire import messages as m


async def send_requests(
    db: Client, turns: Iterator[tuple[Partition, RequestFactory]], callers: int
) -> None:
    """Send encoded publishes, `callers` at a time."""
    async with anyio.create_task_group() as tasks:
        for _ in range(callers):
            tasks.start_soon(_send, db, turns)


async def publish_encoded(address: str, load: Load) -> Spent:
    """Publish `load` to a topic of one partition, encoding each batch straight from columns."""
    await make_topic(address, load)
    partition = Partition(load.topic, 0)
    batches = map(memoryview, load.encoded_batches())
    turns = ((partition, publish_request(partition, 1, batch)) for batch in batches)
    async with connect(address, timeout=60) as db:
        await db.count_pending(load.topic, end=1)  # Fills the client's leader cache.
        watch = Stopwatch()
        await send_requests(db, turns, load.callers)
        return watch.spent()


async def _send(db: Client, turns: Iterator[tuple[Partition, RequestFactory]]) -> None:
    cluster = db._cluster  # noqa: SLF001 - no public API sends encoded batches
    for partition, ask in turns:
        await cluster.finish(partition, ask, None, m.Published)
