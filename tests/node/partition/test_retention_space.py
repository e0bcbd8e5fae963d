"""Retention when the disk or a segment is too small for the events to carry."""

import pytest
import trio

from chronosdb.wire.errors import Overloaded
from tests.node.partition.support import (
    DAY_MS,
    NODE,
    SHORT,
    carries,
    days,
    first_offset,
    restart_and_wait,
)
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import RawClient, event

pytestmark = pytest.mark.usefixtures("steady")


async def fill_up(client: RawClient) -> None:
    for n in range(20):
        await client.publish(event(f"too much {n}", None, b"x" * 2000))


@pytest.mark.long
async def test_a_full_disk_is_freed(clock):
    """Carrying may use the reserve, and needs no new checkpoint if the last one is recent enough."""
    async with topic_broker(clock, topic=SHORT, disk_reserve_bytes=100_000, **NODE) as (
        node,
        client,
    ):
        await client.publish(*(event(f"far {n}", START_MS + 90 * DAY_MS) for n in range(10)))
        await days(node, client, 3)
        node.disk.capacity = node.disk.used_bytes + 90_000
        with pytest.raises(Overloaded):
            await fill_up(client)
        await node.advance(DAY_MS)
        await node.wait(1000)
        assert first_offset(node) > 0
        await restart_and_wait(node, client, "crash")
        assert (await client.get("far 3")).state == "pending"


@pytest.mark.long
async def test_nothing_is_carried_until_the_disk_has_space_for_all_live_events(clock):
    async with topic_broker(clock, topic=SHORT, disk_reserve_bytes=20_000, **NODE) as (
        node,
        client,
    ):
        for n in range(20):
            await client.publish(event(f"far {n}", START_MS + 90 * DAY_MS, b"x" * 2000))
        await days(node, client, 2)
        node.leave_free(25_000)
        await node.wait(1)
        with pytest.raises(Overloaded):
            await fill_up(client)
        await node.advance(3 * DAY_MS)
        await node.wait(200_000)
        assert not carries(node)
        node.disk.capacity += 1_000_000
        await node.wait(15_000)
        assert first_offset(node) >= 20
        assert carries(node)


async def test_a_pass_stops_when_the_disk_fills_up(clock):
    async with topic_broker(clock, topic=SHORT, disk_reserve_bytes=20_000, **NODE) as (
        node,
        client,
    ):
        for n in range(20):
            await client.publish(event(f"far {n}", START_MS + 90 * DAY_MS, b"x" * 2000))
        await days(node, client, 2)
        with node.threads.held("next"):
            await node.advance(3 * DAY_MS)
            node.disk.capacity = node.disk.used_bytes + 18_000
        await node.wait(200_000)
        assert not carries(node)


@pytest.mark.long
async def test_an_event_larger_than_the_new_segment_size_blocks_deletion(clock):
    async with topic_broker(
        clock, topic=SHORT, segment_bytes=64 * 1024, idle_timeout_ms=1 << 40
    ) as (node, client):
        await client.publish(*(event(f"far {n}", START_MS + 90 * DAY_MS) for n in range(10)))
        await client.publish(event("large", START_MS + 90 * DAY_MS, b"x" * 20_000))
        await days(node, client, 2)
        node.settings["segment_bytes"] = 16 * 1024
        await restart_and_wait(node, client, "restart")
        await days(node, client, 10)
        assert first_offset(node) == 0
        assert not carries(node)
        assert (await client.get("large")).state == "pending"


@pytest.mark.long
async def test_a_cluster_whose_disks_are_all_full_is_freed(clock):
    settings = {"disk_reserve_bytes": 4_000_000, "segment_bytes": 10 << 20}
    async with cluster(clock, **settings) as nodes, nodes.library() as db:
        await nodes.topic(partitions=1)
        for n in range(45):
            await db.publish("t", bytes(500_000), after=0 if n % 5 else "9d", acks="all")
        for node in nodes.running:
            node.disk.capacity = node.disk.used_bytes + 3_900_000
        await trio.sleep(10)
        await db.update_topic("t", retention_ms=1000, dedup_window_ms=1000)
        await trio.sleep(30)
        assert (await db.cluster.status()).problems == []
        assert await db.count_pending("t") == 9
