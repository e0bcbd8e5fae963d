"""A slow link only delays (I42)."""

from functools import partial

import pytest
import trio

from chronosdb.client import Event, Worker
from chronosdb.wire.errors import Timeout
from tests.client.slow_network import slow_downlink, slow_line

pytestmark = pytest.mark.long
MAIL = bytes(100_000)
#: 4 Mbit/s.
UPLINK = partial(slow_line, bytes_a_second=500_000)
DOWNLINK = partial(slow_downlink, bytes_a_second=500_000)


async def stream(db, topic, count, payload=MAIL, **when):
    async with db.publisher(topic, strict=True) as publisher:
        for _ in range(count):
            await publisher.send(payload, **when)


@pytest.mark.parametrize("size", [100_000, 4 * 2**20])
async def test_a_burst_between_nodes_costs_no_lease(nodes, caplog, size):
    await nodes.topic("t", 12)
    await trio.sleep(3)
    caplog.set_level("INFO")
    caplog.clear()
    nodes.hosts.bytes_per_s = 1_250_000
    async with nodes.library() as db:
        await stream(db, "t", 25_000_000 // size, bytes(size), after="1d")
    assert "has lost its lease" not in caplog.text


@pytest.mark.parametrize("size", [2000, 100_000, 2**20])
async def test_a_publisher_slows_down_to_its_link(node, size):
    count = 15_000_000 // size
    async with node.library(proxy=UPLINK) as db:
        await db.create_topic("mails", 24)
        await stream(db, "mails", count, bytes(size), after="1d")
        assert await db.count_pending("mails") == count


async def test_calls_outlast_the_earlier_bytes_of_their_client(node):
    async with node.library(proxy=UPLINK) as db, trio.open_nursery() as nursery:
        await db.topic("t")
        for _ in range(12):
            nursery.start_soon(db.publish_many, "t", [Event(payload=MAIL)] * 10)
        await trio.sleep(1)
        began_s = trio.current_time()
        await db.topics()
        assert trio.current_time() - began_s > 20


async def test_the_pages_of_a_listing_outlast_each_other(node, db):
    await db.create_topic("mails", 24)
    await stream(db, "mails", 120, after="1d")
    async with node.library(proxy=DOWNLINK) as far:
        assert len([event async for event in far.pending("mails")]) == 120


async def test_a_timeout_names_a_slow_uplink(node):
    async with node.library(proxy=UPLINK, timeout_s=3) as db:
        with pytest.raises(Timeout, match=r"unknown; large messages .* faster network"):
            await db.publish("t", MAIL * 30)


async def test_a_timeout_names_a_slow_downlink(node, db):
    await db.publish("t", MAIL * 30, message_id="large")
    async with node.library(proxy=DOWNLINK, timeout_s=3) as far:
        with pytest.raises(Timeout, match=r"unknown; large messages .* faster network"):
            await far.get("t", "large")


@pytest.mark.parametrize(("size", "groups"), [(10_000, "a"), (100_000, "a"), (10_000, "abcd")])
async def test_a_worker_keeps_up_with_its_link_and_is_answered(node, db, size, groups):
    await stream(db, "t", 12_000_000 // size, bytes(size))
    worker = Worker(grace=0)
    started = []

    async def handle(event):
        started.append(event.offset)
        await trio.sleep(0.01)

    for group in groups:
        worker.handler("t", group=group, concurrency=8)(handle)
    async with node.library(proxy=DOWNLINK) as far, worker.running(far):
        await trio.sleep(15)
        assert len(started) * size > 0.8 * 15 * 500_000
        with trio.fail_after(0.8):
            await far.ping()


async def test_a_fast_link_fills_the_whole_buffer(db):
    await stream(db, "t", 100)
    async with db.consume("t", group="g", credits=100, buffer_bytes=8_000_000) as events:
        await trio.sleep(1)
        assert 60 <= events._inbox.credits.buffered <= 90
