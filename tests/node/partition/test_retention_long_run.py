"""Retention over long periods: stalled passes, repeated carrying and slow id expiry."""

import pytest

from chronosdb.node.partition.views import dedup_expiry
from tests.node.partition.support import (
    DAY_MS,
    HOUR_MS,
    NODE,
    SHORT,
    first_offset,
    saved_ids,
    segments,
)
from tests.support.in_process import START_MS, topic_broker
from tests.support.partition_log import open_log
from tests.support.raw_client import event

pytestmark = pytest.mark.usefixtures("steady")


@pytest.mark.long
async def test_a_stalled_partition_does_not_block_retention_of_others(clock):
    async with topic_broker(clock, partitions=2, topic=SHORT, **NODE) as (node, client):
        for partition in range(2):
            for n in range(20):
                await client.publish(event(f"{n}", None, b"x" * 2000), partition=partition)
        assert node.node is not None
        assert node.node.mode is not None
        waiting, _ = node.node.mode.partition_manager.open_partitions()
        waiting.pause_writes(paused=True)
        await node.advance(4 * DAY_MS)
        await node.wait(HOUR_MS)
        assert segments(node, 0) == 3
        assert segments(node, 1) == 1
        waiting.pause_writes(paused=False)
        await node.wait(1000)
        assert segments(node, 0) == 1


@pytest.mark.long
async def test_pending_events_above_retention_bytes_are_not_carried_every_minute(clock):
    topic = {"dedup_window_ms": 1000, "retention_bytes": 20_000}
    async with topic_broker(clock, topic=topic, **NODE) as (node, client):
        for n in range(30):
            rows = [event(f"far {n} {i}", START_MS + 90 * DAY_MS, b"x" * 1000) for i in range(2)]
            await client.publish(*rows)
        await node.wait(10 * 60_000)
        assert open_log(node.disk).end_lsn < 200_000
        for n in range(50):
            await client.publish(event(f"{n}", None, b"x" * 4000))
        await node.wait(10 * 60_000)
        log = open_log(node.disk)
        assert log.end_lsn - log.start_lsn < 130_000
        assert (await client.get("far 0 0")).state == "pending"


@pytest.mark.long
async def test_carried_events_are_deleted_soon_after_they_fire(clock):
    topic = {"dedup_window_ms": 1000, "retention_bytes": 20_000}
    async with topic_broker(clock, topic=topic, **NODE) as (node, client):
        for n in range(60):
            await client.publish(event(f"far {n}", START_MS + HOUR_MS, b"x" * 1000))
        await node.wait(10 * 60_000)
        assert open_log(node.disk).start_lsn > 0
        await node.advance(HOUR_MS)
        await node.wait(10 * 60_000)
        log = open_log(node.disk)
        assert log.end_lsn - log.start_lsn < 40_000


@pytest.mark.long
async def test_ids_expire_before_their_segments_are_deleted(clock, monkeypatch):
    monkeypatch.setattr(dedup_expiry, "_BACKLOG", 0)
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        for n in range(40):
            await client.publish(event(f"{n}", None, b"x" * 2000))
        await node.advance(4 * DAY_MS)
        await node.wait(HOUR_MS)
        assert first_offset(node) > 30
        assert not saved_ids(node, *map(str, range(first_offset(node))))
