"""Retention that passes committed offsets, and DeleteRecords."""

import pytest
import trio

from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.node.backup.support import source
from tests.node.partition.support import HOW, reopen
from tests.support.kafka import LISTEN, RawKafka, kafka_broker, record
from tests.support.kafka_member import Member

SHORT = {"retention_ms": 1000, "dedup_window_ms": 1000}
#: Long enough to seal a segment and to delete it.
PASS_S = 35


async def first_offset(raw):
    topics = [{"name": "t", "partitions": [{"timestamp": -2}]}]
    return (await raw.request("list_offsets", 6, topics=topics)).topics[0].partitions[0].offset


async def delete(raw, offset):
    topics = [{"name": "t", "partitions": [{"offset": offset}]}]
    [result] = (await raw.request("delete_records", 2, topics=topics)).topics[0].partitions
    return result.error_code or result.low_watermark


@pytest.mark.parametrize(("ignores", "first"), [(0, 0), (1, 5)])
async def test_an_offset_holds_records_back_unless_the_topic_ignores_it(db, raw, ignores, first):
    await raw.produce(*[record()] * 5)
    await Member(raw).commit(1)
    await db.update_topic("t", retention_ignores_offsets=ignores, **SHORT)
    await trio.sleep(PASS_S)
    assert await first_offset(raw) == first
    assert await Member(raw).committed() == (1, "")
    await raw.produce(record())
    assert [one.lag for one in (await db.group("t", "g")).partitions] == [6 - max(1, first)]
    assert (await raw.fetch(1)).error_code.name == ("offset_out_of_range" if first else "none")


async def test_a_backup_restores_an_offset_that_retention_has_passed(clock):
    topic = SHORT | {"retention_ignores_offsets": 1}
    async with source(clock, 1, topic, kafka_listen=LISTEN) as (node, db, vault):
        raw = await RawKafka.connect(node)
        await raw.produce(*[record()] * 5)
        await Member(raw).commit(1)
        await trio.sleep(PASS_S)
        await raw.produce(*[record()] * 3)
        await delete(raw, 6)
        await vault.create(db)
    async with vault.restored() as db:
        assert [one.lag for one in (await db.group("t", "g")).partitions] == [2]


async def test_a_native_group_always_holds_records_back(db, raw):
    await db.create_group("t", "native")
    await raw.produce(record())
    await db.update_topic("t", retention_ignores_offsets=1, **SHORT)
    await trio.sleep(PASS_S)
    assert await delete(raw, 1) is ErrorCode.policy_violation
    assert await first_offset(raw) == 0


async def test_deleted_records_are_gone_for_every_consumer(db, raw):
    await raw.produce(*[record()] * 5)
    await Member(raw).commit(1)
    assert [await delete(raw, n) for n in (3, 2, 6)] == [3, 3, ErrorCode.offset_out_of_range]
    assert (await raw.fetch(2)).error_code is ErrorCode.offset_out_of_range
    assert list(await raw.values(3)) == [3, 4]
    async with db.consume("t", group="new", start="earliest") as events:
        assert (await anext(events)).position == 3


@HOW
async def test_the_first_offset_survives_a_restart(node, raw, how):
    await raw.produce(*[record()] * 5)
    assert await delete(raw, 3) == 3
    await reopen(node, how)
    assert await first_offset(await RawKafka.connect(node)) == 3


@pytest.mark.long
async def test_deleted_records_free_their_segments_and_pending_ones_stay(clock):
    async with kafka_broker(clock, segment_bytes=2**20) as (_, db, raw):
        await db.update_topic("t", dedup_window_ms=1000)
        await raw.produce(record(b"later", delay_ms=10**6))
        for _ in range(12):
            await raw.produce(record(bytes(200_000)))
        await Member(raw).commit(0)
        assert await delete(raw, -1) == 12
        await trio.sleep(5)
        await db.update_topic("t", dedup_window_ms=999, retention_bytes=2**40)
        await trio.sleep(PASS_S)
        [directory] = (await raw.request("describe_log_dirs", 4, topics=None)).results
        assert directory.topics[0].partitions[0].partition_size < 2**20
        assert await db.count_pending("t") == 1
        assert await first_offset(raw) == 12


@pytest.mark.long
async def test_the_first_offset_survives_a_failover(nodes):
    async def leader():
        node = nodes[(await nodes.wait_for_leaders()).leaders[0]]
        await trio.sleep(2)
        return node, await RawKafka.connect(node)

    old, raw = await leader()
    await raw.produce(*[record()] * 5)
    assert await delete(raw, 3) == 3
    await old.kill()
    assert await first_offset((await leader())[1]) == 3
