"""A Kafka producer keeps its deduplication and its key order through a split (I5, I33)."""

import pytest
import trio

from chronosdb.node.broker.relay import EffectRelay
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.raft.machine.view import FORMER_COUNT_MS
from chronosdb.wire.errors import Overloaded
from tests.node.splitting.support import KEYS, home
from tests.support.kafka import RawKafka, kafka_broker, kafka_cluster, record
from tests.support.kafka_producer import Producer

#: Of four partitions, this key belongs to the last.
KEY = next(key for key in KEYS if home(key, 4) == 3).encode()


def timer(value=b"v", key=KEY, **options):
    return record(value, key=key, event_id="timer", delay_ms=3_600_000, **options)


async def stored(db):
    return [(one.partition, one.key, one.payload) async for one in db.replay("t")]


@pytest.mark.long
@pytest.mark.parametrize("key", [KEY, None])
@pytest.mark.parametrize("later_s", [0, FORMER_COUNT_MS / 1000])
async def test_a_repeated_id_is_a_duplicate_in_every_partition(clock, key, later_s):
    async with kafka_broker(clock) as (node, db, raw):
        await raw.produce(timer(key=key))
        await db.split_topic("t", 4)
        clock.jump(later_s)
        await trio.sleep(1)
        producer = await RawKafka.connect(node)
        for partition in range(4):
            again = timer(key=key, timestamp=partition)
            assert not (await producer.produce(again, partition=partition)).error_code
        assert await db.count_pending("t") == 1
        assert [one async for one in db.dlq.list("t")] == []


async def test_a_repeated_id_with_other_content_is_refused_in_every_partition(clock):
    async with kafka_broker(clock) as (_, db, raw):
        await raw.produce(timer())
        await db.split_topic("t", 4)
        for partition in range(4):
            result = await raw.produce(record(), timer(b"other"), partition=partition)
            assert result.error_code == ErrorCode.invalid_record
        assert len(await stored(db)) == 1


@pytest.mark.long
async def test_records_for_the_former_count_follow_their_keys_once_and_in_order(clock):
    def batch(value):
        return [record(value, key=key.encode()) for key in KEYS]

    async with kafka_broker(clock) as (node, db, raw):
        await raw.produce(*batch(b"1"), sequence=0)
        await db.split_topic("t", 4)
        assert (await raw.produce(*batch(b"2"), sequence=len(KEYS))).base_offset < 0
        await node.crash()
        await node.start()
        again = await RawKafka.connect(node)
        assert not (await again.produce(*batch(b"2"), sequence=len(KEYS))).error_code
        for key in KEYS:
            await again.produce(record(b"3", key=key.encode()), partition=home(key, 4))
        found = await stored(db)
    for key in KEYS:
        own = [(partition, value) for partition, of, value in found if of == key.encode()]
        assert own == [(home(key, 4), value) for value in (b"1", b"2", b"3")]


async def test_a_forwarded_record_is_acknowledged_only_once_it_has_arrived(clock, monkeypatch):
    receive = EffectRelay.receive

    async def receive_late(*arguments):
        await trio.sleep(3)
        return await receive(*arguments)

    monkeypatch.setattr(EffectRelay, "receive", receive_late)
    async with kafka_broker(clock) as (_, db, raw):
        await db.split_topic("t", 4)
        assert not (await raw.produce(record(b"first", key=KEY))).error_code
        await db.publish("t", b"second", key=KEY)
        assert [value for *_, value in await stored(db)] == [b"first", b"second"]


@pytest.mark.long
async def test_the_pause_of_a_backup_holds_up_no_forwarded_record_and_confirms_none(clock):
    async with kafka_broker(clock) as (node, db, raw):
        await db.split_topic("t", 4)
        await raw.produce(record(key=KEY))
        await trio.sleep(1)
        [source] = [one for one in node.partitions() if one.id.partition == 0]
        source.relay_gate.pause(10_000)
        for _ in range(3):
            with trio.fail_after(0.5):
                assert not (await raw.produce(record(key=KEY))).error_code
            await trio.sleep(1)
        assert source.outbox.backlog == 3
        await trio.sleep(10)
        assert source.outbox.backlog == 0
        assert len(await stored(db)) == 4


async def test_retries_add_no_copies_while_the_new_partition_is_out_of_reach(clock, monkeypatch):
    async def refuse(*_):
        raise Overloaded("out of reach")

    async with kafka_broker(clock) as (_, db, raw):
        await db.split_topic("t", 4)
        with monkeypatch.context() as patch:
            patch.setattr(EffectRelay, "receive", refuse)
            for _ in range(3):
                assert (await raw.produce(record(key=KEY))).error_code
        await trio.sleep(3)
        assert len(await stored(db)) == 1


async def test_a_record_stays_where_it_was_sent_once_producers_know_the_count(clock):
    async with kafka_broker(clock) as (node, db, raw):
        await db.split_topic("t", 4)
        await raw.produce(record(b"elsewhere", key=KEY), partition=1)
        clock.jump(FORMER_COUNT_MS / 1000)
        await trio.sleep(1)
        await (await RawKafka.connect(node)).produce(record(b"late", key=KEY))
        assert sorted(await stored(db)) == [(0, KEY, b"late"), (1, KEY, b"elsewhere")]


@pytest.mark.parametrize(("timestamp", "partition"), [(1001, 0), (1000, 3), (999, 3)])
async def test_only_records_later_than_one_for_a_new_partition_stay(clock, timestamp, partition):
    async with kafka_broker(clock) as (_, db, raw):
        await db.split_topic("t", 4)
        await raw.produce(record(b"proof", timestamp=1000), partition=1)
        result = await raw.produce(record(key=KEY, timestamp=timestamp))
        assert result.base_offset == (0 if partition == 0 else -1)
        assert (partition, KEY, b"v") in await stored(db)


async def test_one_producer_proves_nothing_about_another(clock):
    async with kafka_broker(clock) as (node, db, raw):
        await db.split_topic("t", 4)
        await raw.produce(record(b"proof", timestamp=1), partition=1)
        await (await RawKafka.connect(node)).produce(record(key=KEY))
        assert (3, KEY, b"v") in await stored(db)


async def test_a_producer_that_knew_of_one_split_may_not_know_of_the_next(clock):
    async with kafka_broker(clock) as (_, db, raw):
        await db.split_topic("t", 2)
        await raw.produce(record(b"proof", timestamp=1), partition=1)
        await db.split_topic("t", 4)
        await raw.produce(record(key=KEY), partition=1)
        assert (3, KEY, b"v") in await stored(db)


async def test_a_cancel_follows_its_record(clock):
    async with kafka_broker(clock) as (_, db, raw):
        await db.split_topic("t", 4)
        await raw.produce(timer(), record(None, key=KEY, event_id="timer"))
        event = await db.get("t", "timer", key=KEY)
        assert event.partition == 3
        assert event.state == "cancelled"


@pytest.mark.long
async def test_a_transaction_is_placed_in_the_same_way(clock):
    async with kafka_broker(clock) as (node, db, raw):
        await raw.produce(timer())
        await db.split_topic("t", 4)
        producer = await Producer.start(node)
        await producer.write(record(b"new", key=KEY))
        await producer.write(timer(), partition=1)
        await producer.write(record(b"informed", key=KEY, timestamp=2000))
        assert not await producer.end()
        assert sorted(await stored(db)) == [(0, KEY, b"informed"), (3, KEY, b"new"), (3, KEY, b"v")]


@pytest.mark.long
async def test_another_node_is_searched_and_sent_the_records(clock):
    async with kafka_cluster(clock) as nodes, nodes.library(timeout_s=30) as db:
        key = next(key for key in KEYS if home(key, 6) == 3).encode()
        await db.publish("t", b"v", message_id="timer", key=key, after=3600)
        await db.split_topic("t", 6)
        leaders = (await nodes.wait_for_leaders()).leaders
        assert leaders[0] != leaders[3]
        raw = await RawKafka.connect(nodes[leaders[0]])
        assert not (await raw.produce(timer(key=key), record(b"new", key=key))).error_code
        assert await stored(db) == [(3, key, b"v"), (3, key, b"new")]


async def test_the_dry_run_and_the_split_say_which_order_is_not_kept(clock):
    async with kafka_broker(clock) as (_, db, _):
        assert "CRC-32" in (await db.split_topic("t", 2, dry_run=True)).detail
        assert "CRC-32" in (await db.split_topic("t", 2)).detail
