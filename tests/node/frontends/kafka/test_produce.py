"""Produced records become events: once, in order, and never early."""

import cramjam
import pytest
import trio

from chronosdb.node.frontends.kafka.compression import decompress
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.wire import partition_for
from tests.support.kafka import (
    RawKafka,
    kafka_broker,
    produce_fields,
    record,
    record_batch,
    records_in,
)

VARIED = [
    record(b"x" * 20_000, key=b"k", timestamp=1_700_000_000_123),
    record(None, key=b"", timestamp=5),
    record(b"", headers=[("text", "é".encode()), ("bytes", b"\xff" * 200), ("null", None)]),
    record(headers=[("a", b"1"), ("", b""), ("a", b"2")]),
    record(headers=[("kafka.timestamp", b"1"), ("kafka.headers", b"\0")]),
    record(b"", headers=[("kafka.null_value", b"1")]),
    record(None, event_id="tombstone", delay_ms=0),
]


@pytest.mark.parametrize("codec", range(5))
async def test_every_part_of_a_record_survives_a_crash(node, raw, codec):
    assert (await raw.produce(*VARIED, codec=codec)).base_offset == 0
    await node.crash()
    await node.start()
    found = records_in((await (await RawKafka.connect(node)).fetch()).records)
    assert found[-1].headers.pop() == ("chronos.delivery", b"event-id=tombstone;delay-ms=0;")
    assert [(r.timestamp, r.key, r.value, r.headers) for r in found] == VARIED


def test_snappy_needs_no_framing():
    assert decompress(2, bytes(cramjam.snappy.compress_raw(b"abc" * 9)), 27) == b"abc" * 9


async def test_records_get_offsets_when_they_fire(node, raw):
    later = record(b"c", schedule_ts=node.now_ms + 2000), record(b"b", delay_ms=1000)
    assert (await raw.produce(*later)).base_offset == -2
    assert (await raw.produce(record(b"a"))).base_offset == 0
    await trio.sleep(0.999)
    assert await raw.values() == {0: b"a"}
    await trio.sleep(2)
    assert (await raw.produce(record(b"d"))).base_offset == 3
    assert await raw.values() == {0: b"a", 1: b"b", 2: b"c", 3: b"d"}


async def test_a_malformed_time_rejects_the_batch(autojump_clock):
    times = ["", "soon", "1900000000", "1900000000123456", "5000", "2030-01-01T00:00", "1e12"]
    invalid = [
        *(record(schedule_ts=text) for text in times),
        *(record(delay_ms=text) for text in ("", "-1", "5s", "1.5", "²", 1_900_000_000_123)),
        record(headers=[("chronos-schedule-ts", None)]),
        record(headers=[("chronos-delay-ms", (5000).to_bytes(8))]),
        record(headers=[("Chronos-Delay-Ms", b"5000")]),
        record(delay=5000),
        record(delay_ms=1, schedule_ts=1_900_000_000_000),
        record(event_id=""),
    ]
    async with kafka_broker(autojump_clock) as (_, _, raw):
        for one in invalid:
            result = await raw.produce(record(), one)
            assert result.error_code == ErrorCode.invalid_record, one
            assert [error.batch_index for error in result.record_errors] == [1]
        assert await raw.values() == {}


@pytest.mark.long
async def test_bad_batches_get_their_own_errors(autojump_clock):
    good = record_batch(record())
    huge = [record(bytes(2**20))] * 17
    cases = [
        (good[:-1] + b"\1", ErrorCode.corrupt_message),
        (good + good, ErrorCode.invalid_record),
        (good[:16] + b"\1" + good[17:], ErrorCode.unsupported_for_message_format),
        (record_batch(record(), transactional=True), ErrorCode.invalid_txn_state),
        (record_batch(record(key=bytes(65_536))), ErrorCode.message_too_large),
        *((record_batch(*huge, codec=codec), ErrorCode.message_too_large) for codec in range(1, 5)),
    ]
    async with kafka_broker(autojump_clock) as (_, _, raw):
        for batch, code in cases:
            result = await raw.produce(batch=batch)
            assert result.error_code == code, result.error_message
        for partition in (-1, 1):
            result = await raw.produce(record(), partition=partition)
            assert result.error_code == ErrorCode.unknown_topic_or_partition


async def test_an_event_id_deduplicates_a_later_send(db, raw):
    for timestamp in (1, 2):
        result = await raw.produce(record(event_id="a", delay_ms=9000, timestamp=timestamp))
        assert result.error_code == ErrorCode.none
        await trio.sleep(1)
    other = await raw.produce(record(b"other", event_id="a", delay_ms=9000))
    assert other.error_code == ErrorCode.invalid_record
    assert await db.count_pending("t") == 1


@pytest.mark.parametrize("key", [None, b"k"])
@pytest.mark.parametrize("partition", [0, 1])
async def test_a_null_value_cancels_from_any_partition(autojump_clock, key, partition):
    async with kafka_broker(autojump_clock, partitions=2) as (_, db, raw):
        await raw.produce(record(key=key, event_id="a", delay_ms=9000))
        await raw.produce(record(None, key=b"other", event_id="a"), partition=1)
        assert (await db.get("t", "a")).state == "pending"
        await raw.produce(record(None, key=key, event_id="a"), record(), partition=partition)
        assert (await db.get("t", "a")).state == "cancelled"
        assert await raw.values(partition=partition) == {0: b"v"}


async def test_native_clients_find_a_record_in_a_foreign_partition(autojump_clock):
    async with kafka_broker(autojump_clock, partitions=2) as (_, db, raw):
        sent = record(key=b"k", headers=[("h", b"text")], event_id="a", delay_ms=9000)
        await raw.produce(sent, partition=1 - partition_for(b"k", b"", 2))
        event = await db.get("t", "a", key=b"k")
        assert event.payload == b"v"
        assert event.meta["h"] == "text"
        assert partition_for(b"j", b"", 2) == partition_for(b"k", b"", 2)
        assert (await db.cancel("t", "a", key=b"j")).outcome == "not_found"
        assert (await db.cancel("t", "a", key=b"k")).outcome == "cancelled"


async def test_sequence_numbers_survive_a_crash(node, raw):
    batches = [record_batch(record(), record(), sequence=n) for n in (0, 2, 4)]
    for _ in range(2):
        sent = [await raw.send("produce", 9, **produce_fields(batch)) for batch in batches]
        replies = [await raw.receive(*one) for one in sent]
        assert [r.responses[0].partition_responses[0].base_offset for r in replies] == [0, 2, 4]
        await node.crash()
        await node.start()
        raw.stream = (await RawKafka.connect(node)).stream
    gap = await raw.produce(record(), sequence=7)
    assert gap.error_code == ErrorCode.out_of_order_sequence_number
    assert (await raw.produce(record(), sequence=0, epoch=1)).base_offset == 6
    stale = await raw.produce(record(), sequence=6)
    assert stale.error_code == ErrorCode.invalid_producer_epoch


@pytest.mark.long
async def test_a_retry_after_a_failover_is_stored_once(nodes):
    for attempt in range(2):
        leader = nodes[(await nodes.wait_for_leaders()).leaders[0]]
        await trio.sleep(1)
        raw = await RawKafka.connect(leader)
        assert (await raw.produce(record(b"a"), sequence=0)).base_offset == 0
        assert not (await raw.produce(record(b"b", delay_ms=9000), sequence=1)).error_code
        if not attempt:
            await leader.kill()
    await trio.sleep(10)
    assert await raw.values() == {0: b"a", 1: b"b"}


async def test_a_batch_cannot_overtake_a_refused_first_batch(db, raw):
    await db.delete_topic("t")
    assert (await raw.produce(record(), sequence=0)).error_code
    await db.create_topic("t")
    second = await raw.produce(record(), sequence=1)
    assert second.error_code == ErrorCode.out_of_order_sequence_number


async def test_a_forgotten_producer_continues_and_wraps_around(raw):
    for sequence, offset in [(2**31 - 1, 0), (1, 2), (2**31 - 1, 0)]:
        assert (await raw.produce(record(), record(), sequence=sequence)).base_offset == offset


async def test_acks_zero_gets_no_response(raw):
    await raw.send("produce", 3, **produce_fields(record_batch(record()), acks=0))
    assert await raw.values(wait_s=1) == {0: b"v"}
