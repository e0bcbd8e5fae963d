"""Publish encoded batches, bypassing the client library's work per event."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

import anyio

from bench.load import Load
from bench.publishing import make_topic
from bench.stopwatch import Spent, Stopwatch
from chronosdb.client import Client, connect
from chronosdb.client.network.connection import RequestFactory
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.columns import columns_of
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.publisher import publish_request
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire import messages as m


async def publish_prepared(address: str, load: Load) -> Spent:
    """Publish all of `load`; measured from the first send to the last ack.

    Requests rotate over the partitions, as if each partition had its own client.
    """
    await make_topic(address, load)
    return await _send_all(address, load, iter(_prepared(load)))


async def _send_all(
    address: str, load: Load, turns: Iterator[tuple[Partition, RequestFactory]]
) -> Spent:
    async with connect(address, timeout=60) as db:
        await db.count_pending(load.topic, end=1)  # Fills the client's leader cache.
        watch = Stopwatch()
        await send_requests(db, turns, load.callers)
        return watch.spent()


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
    return await _send_all(address, load, turns)


def _prepared(load: Load) -> list[tuple[Partition, RequestFactory]]:
    events = list(chain.from_iterable(load.batches()))
    columns = columns_of(events, IdGenerator(Seams()))
    found: list[tuple[int, int, Partition, RequestFactory]] = []
    for number, indices in columns.by_partition(load.partitions).items():
        partition = Partition(load.topic, number)
        for start in range(0, len(indices), load.batch):
            batch = memoryview(columns.encode(indices[start : start + load.batch]))
            ask = publish_request(partition, load.partitions, batch)
            found.append((start, number, partition, ask))
    found.sort(key=lambda one: one[:2])
    return [(partition, ask) for _, _, partition, ask in found]


async def _send(db: Client, turns: Iterator[tuple[Partition, RequestFactory]]) -> None:
    cluster = db._cluster  # noqa: SLF001 - no public API sends encoded batches
    for partition, ask in turns:
        await cluster.finish(partition, ask, None, m.Published)
