"""The timestamps of fetched records, and the offsets that are found by them."""

from random import Random

import pytest
import trio

from chronosdb.node.api.kafka import time_search
from chronosdb.node.api.kafka.fired_log import FiredLog
from chronosdb.node.partition.trimming import compaction
from tests.support.kafka import kafka_broker, record, records_in

NEWEST = -3


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(time_search, "_BLOCK", 8)


async def seek(raw, *times):
    wanted = [{"timestamp": time_ms} for time_ms in times]
    reply = await raw.request("list_offsets", 7, topics=[{"name": "t", "partitions": wanted}])
    return [(one.offset, one.timestamp) for one in reply.topics[0].partitions]


async def fetch_all(raw, **options):
    found = []
    while batch := records_in(
        (await raw.fetch(found[-1].offset + 1 if found else 0, **options)).records
    ):
        found += batch
    return found


async def assert_seeks_agree(raw):
    seen = [(one.offset, one.timestamp) for one in await fetch_all(raw)]
    times = [0, 2**63 - 1, *(stamp + more for _, stamp in seen for more in (0, 1))]
    expected = [next((one for one in seen if one[1] >= t), (-1, -1)) for t in times]
    assert await seek(raw, *times, NEWEST) == [*expected, max(seen, key=lambda one: one[1])]


@pytest.mark.long
async def test_a_seek_finds_the_first_record_that_consumers_see_with_such_a_time(autojump_clock):
    rng = Random(0)
    async with kafka_broker(autojump_clock) as (node, db, raw):
        assert await seek(raw, 0, NEWEST) == [(-1, -1)] * 2
        for base in (1000, node.now_ms + 9000, 0):
            await raw.produce(
                *(record(timestamp=base + 9 * n + rng.randrange(50)) for n in range(13))
            )
            await db.publish("t", b"native", at=node.now_ms - 500)
            await assert_seeks_agree(raw)


async def test_a_seek_reads_neither_the_distant_past_nor_a_block_twice(autojump_clock, monkeypatch):
    monkeypatch.setattr(time_search, "_SKEW_POSITIONS", 8)
    read = FiredLog.read
    starts = []
    monkeypatch.setattr(
        FiredLog, "read", lambda log, at, *rest: starts.append(at) or read(log, at, *rest)
    )
    async with kafka_broker(autojump_clock) as (node, _, raw):
        await raw.produce(*(record(timestamp=n) for n in range(80)))
        await trio.sleep(5)
        await raw.produce(record(timestamp=(now_ms := node.now_ms)))
        assert await seek(raw, now_ms) == [(80, now_ms)]
        assert starts == [72, 80]
        await seek(raw, 70)
        starts.clear()
        assert await seek(raw, 70) == [(70, 70)]
        assert starts == [64]


@pytest.mark.parametrize("cache_bytes", [0, 2**20])
async def test_log_append_time_is_the_time_of_firing(autojump_clock, cache_bytes):
    async with kafka_broker(autojump_clock, record_cache_bytes=cache_bytes) as (node, db, raw):
        await db.update_topic("t", timestamp_type=1)
        dues = [node.now_ms + ms for ms in (1000, 1000, 2000, 3000, 3000, 3000)]
        await raw.produce(*(record(schedule_ts=due) for due in dues))
        await trio.sleep(4)
        for limit in (1, 300, 2**20):
            found = await fetch_all(raw, partition_max_bytes=limit)
            assert [(one.offset, one.timestamp_type) for one in found] == [(n, 1) for n in range(6)]
            assert all(0 <= one.timestamp - dues[one.offset] <= 2 for one in found)
        await assert_seeks_agree(raw)


async def test_compaction_keeps_the_time_of_firing(autojump_clock, monkeypatch):
    monkeypatch.setattr(compaction, "_DIRTY_BYTES_MIN", 100)
    monkeypatch.setattr(compaction, "_SEGMENT_BYTES_MIN", 100)
    async with kafka_broker(autojump_clock) as (_, db, raw):
        await db.update_topic("t", timestamp_type=1)
        for keys in ("ab", "ca", "dc", "e"):
            await raw.produce(*(record(key=key.encode()) for key in keys))
            await trio.sleep(1)
        last = {one.key: (one.offset, one.timestamp) for one in await fetch_all(raw)}
        await db.update_topic("t", cleanup="compact", dedup_window_ms=1000)
        await trio.sleep(25)
        assert [(r.offset, r.timestamp) for r in await fetch_all(raw)] == sorted(last.values())
        await assert_seeks_agree(raw)
