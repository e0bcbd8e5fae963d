"""A standalone node opens each partition on first use."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Overloaded
from tests.support.fixtures import fixture_of
from tests.support.in_process import DATA_DIR, START_MS, Broker, broker
from tests.support.partition_log import read_log
from tests.support.raw_client import event

Use = Callable[[Client], Awaitable[Any]]


def folders(node: Broker) -> list[str]:
    return node.disk.listdir(f"{DATA_DIR}/partitions")


node = fixture_of(broker)


async def test_unused_partitions_have_no_files(node) -> None:
    client = await node.connect()
    await client.create_topic("t", 3)
    [topic] = (await client.call(m.Stats)).node.topics
    assert topic.name == "t"
    assert topic.partitions == 3
    assert folders(node) == []
    await client.publish(event("a"), partition=1)
    await node.crash()
    assert folders(node) == ["1-1"]
    await node.start()
    await client.reconnect()
    assert folders(node) == ["1-1"]
    assert (await client.get("a", partition=1)).offset == 0
    assert (await client.publish(event("b"), partition=2)).first_offset == 0


async def test_a_used_partition_fires_after_a_crash_without_a_request(node) -> None:
    client = await node.connect()
    await client.create_topic("t")
    await client.publish(event("a", START_MS + 1000))
    await node.crash()
    await node.start()
    await node.advance(1000)
    assert read_log(node.disk).fired == [(0, START_MS + 1000, START_MS + 1000)]


async def _consume(db: Client) -> None:
    async with db.consume("t", group="g"):
        pass


@pytest.mark.parametrize(
    ("use", "answer"),
    [
        (lambda db: db.count_pending("t"), 0),
        (lambda db: db.get("t", "a"), None),
        (lambda db: db.groups("t"), []),
        (_consume, None),
    ],
)
async def test_any_request_may_be_the_first(node, db, use: Use, answer: Any) -> None:
    await db.create_topic("t", 2)
    assert await use(db) == answer
    assert folders(node) == ["1-0", "1-1"]


async def test_pipelined_publishes_keep_their_order_while_the_partition_opens(node) -> None:
    client = await node.connect()
    await client.create_topic("t")
    requests = [await client.publish_later(event(f"e{i}")) for i in range(5)]
    offsets = [(await client.reply(request)).first_offset for request in requests]  # type: ignore[attr-defined]
    assert offsets == [0, 1, 2, 3, 4]


async def test_opening_completes_after_the_client_disconnects(node) -> None:
    hasty = await node.connect()
    patient = await node.connect()
    await hasty.create_topic("t")
    with node.threads.held("open"):
        await hasty.publish_later(event("a"))
        await hasty.drain(1)
        await hasty.close()
    assert (await patient.publish(event("b"))).first_offset in {0, 1}


async def test_a_topic_that_is_deleted_during_its_first_use_is_gone(node) -> None:
    client = await node.connect()
    operator = await node.connect()
    await client.create_topic("t")
    with node.threads.held("open"):
        first = await client.publish_later(event("a"))
        await client.drain(1)
        await operator.post(m.DeleteTopic(1, "t"))
        await operator.drain(1)
    with suppress(ChronosError):
        await client.reply(first)
    await operator.reply(1)
    assert folders(node) == []


@pytest.mark.parametrize("free", [0, 10_000, 70_000])
async def test_a_first_use_is_refused_while_the_disk_is_full(clock: MockClock, free: int) -> None:
    async with broker(clock, segment_bytes=1_000_000, disk_reserve_bytes=300_000) as node:
        client = await node.connect()
        await client.create_topic("t")
        node.disk.capacity = node.disk.used_bytes + free
        with pytest.raises(Overloaded), trio.fail_after(10):
            await client.publish(event("a"))
        node.disk.capacity = 1 << 40
        assert (await client.publish(event("a"))).first_offset == 0
