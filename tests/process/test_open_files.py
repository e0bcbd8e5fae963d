"""A node raises its open file limit and serves more partitions than it has descriptors."""

import resource
from collections import Counter

import pytest

from bench.keys import key_of
from chronosdb.client import Event
from tests.process.conftest import StartNode
from tests.process.harness import client

LIMIT = 64


@pytest.mark.soak
async def test_a_node_raises_its_open_file_limit(start_node: StartNode) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] <= 3 * LIMIT:
        pytest.skip("the system allows too few open files")
    node = await start_node(wrapper=("sh", "-c", f'ulimit -S -n {LIMIT} && exec "$@"', "sh"))
    async with client(node) as db:
        await db.create_topic("wide", 2 * LIMIT)
        assert not (await db.publish("wide", b"x")).duplicate


@pytest.mark.soak
async def test_more_partitions_than_descriptors_are_served(start_node: StartNode) -> None:
    """All are written, replayed from the journal after a kill, read and acked."""
    partitions = 150
    limit = 128
    node = await start_node()
    resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (limit, limit))
    keys = [key_of(partition, partitions) for partition in range(partitions)]
    async with client(node) as db:
        await db.create_topic("wide", partitions)
        for _ in range(2):
            await db.publish_many("wide", [Event(payload=b"x", key=key) for key in keys])
    await node.kill()
    node.wrapper += ("prlimit", f"--nofile={limit}")
    await node.start()
    delivered: Counter[int] = Counter()
    async with client(node) as db, db.consume("wide", group="g", start="earliest") as consumer:
        async for event in consumer:
            await event.ack()
            delivered[event.partition] += 1
            if delivered.total() == 2 * partitions:
                break
    assert delivered == dict.fromkeys(range(partitions), 2)
    assert await node.stop() == 0
