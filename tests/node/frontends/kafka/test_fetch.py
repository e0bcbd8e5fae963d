"""Kafka clients read fired events by position."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.monitoring.prometheus import metrics_page, page
from chronosdb.node.monitoring.readings import read_topics
from tests.support.kafka import RawKafka, kafka_broker, record, records_in


async def test_a_long_poll_wakes_when_a_native_event_fires(node, db, raw):
    due_ms = node.now_ms + 3000
    meta = {"n": 1, "ok": True, "kafka.headers": b"\x7e"}
    await db.publish("t", b"p", message_id="a", key=b"k", meta=meta, at=due_ms)
    [found] = records_in((await raw.fetch(wait_s=30)).records)
    assert 0 <= node.now_ms - due_ms <= 2
    assert found.key == b"k"
    assert found.value == b"p"
    assert found.timestamp == due_ms
    assert found.headers == [
        ("n", b"1"),
        ("ok", b"true"),
        ("chronos-event-id", b"a"),
        ("chronos.delivery", b"event-id=a;"),
    ]


async def test_metrics_count_fetched_records_and_open_connections(node, raw):
    async def samples():
        topics = await read_topics(node.node.service._backend.broker, node.now_ms)
        text = page(topics, []) + metrics_page(node.node._kafka.metrics())
        rows = [line.split() for line in text.decode().splitlines()]
        return {row[0]: float(row[1]) for row in rows if row[0].startswith("chronosdb_kafka")}

    await raw.produce(record(), record(), record(), record(delay_ms=60_000))
    other = await RawKafka.connect(node)
    fetched = [await raw.fetch(), await other.fetch(2), await other.fetch(3, wait_s=1)]
    assert await samples() == {
        'chronosdb_kafka_fetched_events_total{topic="t"}': 4,
        'chronosdb_kafka_fetched_bytes_total{topic="t"}': sum(len(f.records) for f in fetched),
        "chronosdb_kafka_connections": 2,
    }
    await other.stream.aclose()
    await trio.sleep(1)
    assert (await samples())["chronosdb_kafka_connections"] == 1


async def test_a_long_poll_waits_for_min_bytes(raw):
    await raw.produce(*(record(bytes(500), delay_ms=ms) for ms in (0, 1000, 2000)))
    assert list(await raw.values(wait_s=30, min_bytes=1000)) == [0, 1]


async def test_a_scattered_backlog_is_read_in_due_order_within_the_limit(autojump_clock):
    async with kafka_broker(autojump_clock, record_cache_bytes=0) as (node, db, raw):
        numbers = range(2000)
        base_ms = node.now_ms - 5000
        events = [Event(payload=b"%d" % n, schedule_ts=base_ms + n) for n in numbers]
        await db.publish_many("t", events[999::-1])
        await db.publish_many("t", events[:999:-1])
        assert await raw.values(partition_max_bytes=1) == {0: b"0"}
        found = []
        while data := (await raw.fetch(len(found), partition_max_bytes=20_000)).records:
            assert len(data) <= 20_000
            found += [(one.offset, int(one.value)) for one in records_in(data)]
        assert found == [(n, n) for n in numbers]


async def test_expired_events_leave_gaps(node, db, raw):
    for expires_at in (node.now_ms + 500, None, node.now_ms + 500):
        await db.publish("t", b"p", expires_at=expires_at)
    await trio.sleep(1)
    assert await raw.values(wait_s=1) == {1: b"p"}
    gap = (await raw.fetch(2, wait_s=1)).records
    assert int.from_bytes(gap[:8]) == 2
    assert records_in(gap) == []


@pytest.mark.long
async def test_every_version_fetches(raw):
    await raw.produce(record())
    [info] = (await raw.request("metadata", 12, topics=None)).topics
    topics = [{"topic": "t", "topic_id": info.topic_id, "partitions": [{}]}]
    for version in range(4, 18):
        [result] = (await raw.request("fetch", version, topics=topics)).responses[0].partitions
        assert result.high_watermark == 1
        assert len(records_in(result.records)) == 1


async def test_wrong_offsets_and_epochs_are_reported(raw):
    for offset in (-1, 1):
        assert (await raw.fetch(offset)).error_code == ErrorCode.offset_out_of_range
    future = await raw.fetch(current_leader_epoch=99)
    assert future.error_code == ErrorCode.unknown_leader_epoch


async def test_deleting_the_topic_ends_a_long_poll(autojump_clock):
    async with kafka_broker(autojump_clock) as (_, db, raw), trio.open_nursery() as nursery:

        async def delete():
            await trio.sleep(1)
            await db.delete_topic("t")

        nursery.start_soon(delete)
        with trio.fail_after(5):
            assert (await raw.fetch(wait_s=30)).error_code == ErrorCode.unknown_topic_or_partition


@pytest.mark.long
async def test_an_isolated_leader_does_not_reset_a_consumer(nodes):
    old = (await nodes.wait_for_leaders()).leaders[0]
    await trio.sleep(1)
    raw = await RawKafka.connect(nodes[old])
    assert await raw.values() == {}
    for other in nodes.nodes.keys() - {old}:
        nodes.hosts.cut(old, other)
    await trio.sleep(2)
    assert (await raw.fetch(1)).error_code == ErrorCode.not_leader_or_follower
    nodes.hosts.heal()


async def test_a_long_key_reaches_kafka_and_native_consumers(db, raw):
    keys = [b"k" * 65_535, b"short"]
    assert not (await raw.produce(*(record(key=key) for key in keys))).error_code
    assert [one.key for one in records_in((await raw.fetch()).records)] == keys
    assert [event.key async for event in db.replay("t")] == keys
    await db.update_topic("t", max_attempts=1)
    async with db.consume("t", group="g") as events:
        await (await anext(events)).nack()
    await trio.sleep(1)
    assert [event.key async for event in db.replay("t.dlq")] == keys[:1]
