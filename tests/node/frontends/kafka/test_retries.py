"""A batch is a retry only if it has the same sequence numbers and the same records (I1, I5)."""

import pytest
import trio

from chronosdb.node.frontends.kafka.record_decoder import RecordDecoder, open_batch
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.partition.trimming import compaction
from chronosdb.node.partition.writing.produce import NumberedBatch
from tests.node.fired.support import CANARY, finished, holders
from tests.node.partition.support import HOW, reopen
from tests.support.kafka import RawKafka, kafka_broker, record, record_batch
from tests.support.kafka_producer import Producer

DIFFERENT = [
    record(b"ab"),
    record(b"b", key=b"a"),
    record(b"b", key=b"c"),
    record(b""),
    record(None),
    record(None, key=b""),
    record(headers=[("h", b"1")]),
    record(headers=[("h", b"2")]),
]


async def send_each(node, records, sequence=0, **options):
    """Send each record as a batch with the same sequence number, and return the offsets."""
    raw = await RawKafka.connect(node)
    results = [await raw.produce(one, sequence=sequence, **options) for one in records]
    assert not any(result.error_code for result in results)
    return [result.base_offset for result in results]


async def payloads(db):
    return [one.payload async for one in db.replay("t")]


@HOW
async def test_other_records_with_the_same_numbers_are_stored_once(node, how):
    assert await send_each(node, DIFFERENT) == list(range(8))
    await reopen(node, how)
    assert await send_each(node, DIFFERENT) == list(range(8))


async def test_reused_numbers_do_not_move_the_producer_back(node):
    for sequence, value, offset in [(0, b"a", 0), (1, b"b", 1), (0, b"c", 2), (1, b"b", 1)]:
        assert await send_each(node, [record(value)], sequence) == [offset]


async def test_a_batch_that_overlaps_another_is_refused(raw):
    await raw.produce(record(), sequence=0)
    longer = await raw.produce(record(), record(), sequence=0)
    assert longer.error_code == ErrorCode.out_of_order_sequence_number


async def test_a_retry_may_have_other_timestamps_and_compression(db, raw):
    for codec, timestamp in enumerate([1234, 10**12]):
        batch = record(delay_ms=9000), record(delay_ms=9000, timestamp=timestamp)
        assert not (await raw.produce(*batch, sequence=0, codec=codec)).error_code
        await trio.sleep(1)
    assert await db.count_pending("t") == 2


def test_the_digest_is_a_stored_format():
    header, data = open_batch(record_batch(*DIFFERENT, sequence=0), 1000)
    decoder = RecordDecoder(header, 0, b"id")
    list(decoder.steps(data))
    assert decoder.digest() == 7824532914125522980


async def test_a_batch_that_was_stored_without_a_digest_has_retries(node, monkeypatch):
    with monkeypatch.context() as older:
        store = NumberedBatch.store_results
        older.setattr(NumberedBatch, "store_results", lambda *given: store(*given)[:2])
        await send_each(node, [record()])
    assert await send_each(node, [record()]) == [0]


@pytest.mark.long
async def test_both_batches_are_duplicates_after_a_failover(nodes):
    for count in (2, 3):
        leader = nodes[(await nodes.wait_for_leaders()).leaders[0]]
        await trio.sleep(1)
        assert await send_each(leader, DIFFERENT[:count]) == list(range(count))
        if count == 2:
            await leader.kill()


async def test_both_batches_are_duplicates_after_a_split(node, db):
    records = [record(b"%d" % n, key=b"%d" % n) for n in range(8)]
    await send_each(node, records[:4])
    await db.split_topic("t", 4)
    await send_each(node, records * 2)
    assert sorted(await payloads(db)) == [b"%d" % n for n in range(8)]


async def test_a_retry_does_not_bring_an_erased_record_back(clock):
    records = [record(CANARY + end, key=b"gone") for end in (b"1", b"2")]
    async with kafka_broker(clock, erasure_delay_ms=5000) as (node, db, _):
        await send_each(node, records)
        await db.erase("t", key="gone")
        await finished(db)
        await reopen(node, "views deleted")
        await send_each(node, [*records, record(b"new")])
        assert await payloads(db) == [b"new"]
        assert not holders(node)


@pytest.mark.long
async def test_a_retry_is_a_duplicate_after_the_first_batch_was_compacted(node, db, monkeypatch):
    monkeypatch.setattr(compaction, "_DIRTY_BYTES_MIN", 100)
    monkeypatch.setattr(compaction, "_SEGMENT_BYTES_MIN", 100)
    await db.update_topic("t", cleanup="compact", dedup_window_ms=100_000)
    await send_each(node, [record(value, key=b"k") for value in (b"old", b"new")])
    await trio.sleep(90)
    await send_each(node, [record(b"late", key=b"j")])
    await trio.sleep(80)
    await reopen(node, "views deleted")
    await send_each(node, [record(b"late", key=b"j")])
    assert await payloads(db) == [b"new", b"late"]


async def test_a_transaction_holds_other_records_with_the_same_numbers_once(node, db):
    producer = await Producer.start(node)
    for value in (b"a", b"b", b"a", b"b"):
        await producer.write(value, sequence=0)
    await producer.end()
    assert await payloads(db) == [b"a", b"b"]


@HOW
async def test_a_batch_of_an_aborted_transaction_is_not_acknowledged_again(node, how):
    producer = await Producer.start(node)
    for value in (b"a", b"b"):
        await producer.write(value, sequence=0)
        await producer.end(commit=False)
    await reopen(node, how)
    producer.raw = await RawKafka.connect(node)
    for value in (b"a", b"b"):
        await producer.write(b"c", sequence=0)
        assert await producer.send(value, sequence=0) is ErrorCode.out_of_order_sequence_number
    await producer.end()
    assert await producer.raw.values() == {0: b"c"}
