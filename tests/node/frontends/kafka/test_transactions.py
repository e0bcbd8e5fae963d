"""Kafka transactions take place all and once, or not at all (I20)."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.node.api.kafka import transactions as kafka_transactions
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.partition.stored.describe import describe
from chronosdb.node.partition.writing import producers
from tests.node.backup.support import source
from tests.node.fired.support import CANARY, finished, holders
from tests.node.partition.support import HOW, reopen
from tests.node.transactions.support import letters, partition_of, stored
from tests.support.fixtures import fixture_of, parts_of
from tests.support.kafka import LISTEN, RawKafka, kafka_broker, record, records_in
from tests.support.kafka_member import Member, coordinator, stable_pair
from tests.support.kafka_producer import Producer, transaction_coordinator
from tests.support.soak import soak_after

LOG = "_kafka_transactions"
FENCED = ErrorCode.producer_fenced
UNSTABLE = ErrorCode.unstable_offset_commit


@asynccontextmanager
async def producing(clock, **settings):
    async with kafka_broker(clock, **settings) as (node, db, _):
        yield node, db, await Producer.start(node)


async def values(node, partition=0):
    result = await (await RawKafka.connect(node)).fetch(partition=partition)
    assert result.error_code == 0
    assert result.last_stable_offset == result.high_watermark
    return [one.value for one in records_in(result.records)]


async def stable_offset(node):
    raw = await RawKafka.connect(node)
    topics = [{"name": "t", "partition_indexes": [0]}]
    reply = await raw.request("offset_fetch", 7, group_id="g", topics=topics, require_stable=True)
    [row] = reply.topics[0].partitions
    return reply.error_code or row.error_code or row.committed_offset


running = fixture_of(producing)
node, db, producer = parts_of("running", 3)


@pytest.mark.long
async def test_a_commit_shows_records_and_offsets_together(clock):
    async with producing(clock, partitions=2) as (node, _, producer):
        member = await Member.connect(node)
        await producer.write(b"a", b"b")
        await producer.write(b"c", partition=1)
        assert producer.result.base_offset < 0
        assert not await producer.send_offset(7, member)
        assert await values(node) == []
        assert await member.committed() == (-1, "")
        assert await stable_offset(node) is UNSTABLE
        assert not await producer.end()
        assert await values(node) == [b"a", b"b"]
        assert await values(node, 1) == [b"c"]
        assert await stable_offset(node) == 7
        assert await member.committed() == (7, "m")


@pytest.mark.parametrize("commit", [False, True])
async def test_a_scheduled_record_fires_only_after_a_commit(node, db, producer, commit):
    await producer.write(record(b"overdue", delay_ms=1000), record(b"later", delay_ms=9000))
    await producer.send_offset(7, await Member.connect(node))
    await trio.sleep(5)
    assert await values(node) == []
    assert await db.count_pending("t") == 0
    assert not await producer.end(commit)
    assert await values(node) == [b"overdue"] * commit
    await producer.write(b"next")
    await producer.end()
    await trio.sleep(5)
    assert await values(node) == ([b"overdue", b"next", b"later"] if commit else [b"next"])
    assert await stable_offset(node) == (7 if commit else -1)


async def test_repeated_requests_change_nothing(node, producer):
    await producer.write(b"a")
    assert not await producer.send(b"a", sequence=0)
    assert await producer.send(b"gap", sequence=2) is ErrorCode.out_of_order_sequence_number
    assert [await producer.end(), await producer.end()] == [0, 0]
    assert await producer.end(commit=False) is ErrorCode.invalid_txn_state
    assert await producer.send(b"unannounced") is ErrorCode.invalid_txn_state
    await producer.write(b"a", sequence=0)
    await producer.end()
    assert await values(node) == [b"a"]


async def test_a_new_producer_aborts_and_fences_the_old_one(clock):
    async with producing(clock) as (node, _, old):
        await old.write(b"old")
        new = await Producer.start(node)
        assert new.id == old.id
        assert new.epoch == old.epoch + 1
        await new.write(b"new")
        assert await old.send(b"late") is ErrorCode.invalid_producer_epoch
        assert [await old.begin(), await old.end(), await old.init()] == [FENCED] * 3
        assert not await new.end()
        assert await values(node) == [b"new"]


async def test_the_requests_of_one_write_group_see_each_other(clock):
    async with producing(clock) as (node, _, old):
        await old.write(b"old")
        new = Producer(await RawKafka.connect(node))
        codes = []

        async def collect(request):
            codes.append(await request())

        committer = partition_of(node, LOG)._committer
        committer.pause(True)
        async with trio.open_nursery() as nursery:
            for request in (new.init, old.end):
                nursery.start_soon(collect, request)
                await trio.sleep(0.1)
            committer.pause(False)
        assert sorted(codes) == [0, FENCED]
        assert await values(node) == []


@pytest.mark.parametrize("restarted", [False, True])
async def test_a_transaction_times_out(clock, restarted):
    async with kafka_broker(clock) as (node, _, _):
        producer = await Producer.start(node, timeout_s=20)
        await producer.write(b"slow")
        await producer.send_offset(7, await Member.connect(node))
        if restarted:
            await reopen(node, "crash")
        await trio.sleep(15)
        assert await stable_offset(node) is UNSTABLE
        await trio.sleep(7)
        producer.raw = await RawKafka.connect(node)
        assert await stable_offset(node) == -1
        assert await producer.end() == FENCED
        assert not await producer.init()
        await producer.write(b"quick")
        await producer.end()
        assert await values(node) == [b"quick"]
        assert await producer.init(3601) is ErrorCode.invalid_transaction_timeout


async def test_successors_wait_until_a_commit_is_visible(clock):
    async with producing(clock, partitions=2) as (node, _, old):
        await old.write(b"state", partition=1)
        await old.send_offset(7, member := await Member.connect(node))
        assert await values(node, 1) == []
        slow = node.node.service._backend.broker.partition("t", 1)
        slow.pause_writes(True)
        assert not await old.end()
        new = Producer(await RawKafka.connect(node))
        assert await new.init() is ErrorCode.concurrent_transactions
        assert await member.committed() == (7, "m")
        assert await stable_offset(node) == UNSTABLE
        slow.pause_writes(False)
        await trio.sleep(2)
        assert await new.init() == 0
        assert await stable_offset(node) == 7
        assert await values(node, 1) == [b"state"]


async def test_a_member_that_loses_its_partitions_meanwhile_cannot_add_offsets(node, producer):
    leader, follower = await stable_pair(node)
    assert not await producer.send_offset(1, follower)
    assert not await producer.end()
    await producer.begin()
    committer = partition_of(node, LOG)._committer
    second = await Member.connect(node)
    second.id = follower.id
    row = {"topics": [{"name": "t", "partitions": [{"committed_offset": 2}]}]}
    committer.pause(True)
    fields = producer.identity | follower.identity | row
    sent = await follower.raw.send("txn_offset_commit", 3, **fields)
    await trio.sleep(0.1)
    await second.leave()
    committer.pause(False)
    [result] = (await follower.raw.receive(*sent)).topics[0].partitions
    assert result.error_code is ErrorCode.unknown_member_id
    leader.generation -= 1
    assert await producer.send_offset(3, leader) is ErrorCode.illegal_generation


async def test_the_first_versions_name_no_member_and_know_no_fencing(node, producer):
    await stable_pair(node)
    request = producer.raw.request
    identity = producer.identity
    topics = [{"name": "t", "partitions": [{"committed_offset": 4}]}]
    await request("add_offsets_to_txn", 0, group_id="g", **identity)
    await request("txn_offset_commit", 0, group_id="g", topics=topics, **identity)
    await request("end_txn", 0, committed=True, **identity)
    assert await stable_offset(node) == 4
    await Producer.start(node)
    assert (await request("end_txn", 0, **identity)).error_code.name == "invalid_producer_epoch"


async def test_the_log_dump_describes_a_transaction(node, producer):
    await producer.write(record(event_id="a"))
    await producer.send_offset(7, await Member.connect(node))
    await producer.end(commit=False)
    dump = json.dumps(list(map(describe, partition_of(node, LOG).history().log.scan())))
    assert all(part in dump for part in ('"message_id": "a"', '"start": 7', '"aborted"'))


async def test_ids_deduplicate_and_cancel_as_outside_transactions(clock):
    async with producing(clock, partitions=2) as (node, db, producer):
        await producer.raw.produce(record(event_id="timer", delay_ms=5000), partition=1)
        await producer.write(*[record(b"once", event_id="a", timestamp=ms) for ms in (1, 2)])
        await producer.write(record(None, event_id="timer"))
        assert await db.count_pending("t") == 1
        await producer.end()
        assert await db.count_pending("t") == 0
        assert await values(node) == [b"once"]
        assert await letters(db, "t") == []


async def test_a_deleted_topic_gets_dead_letters_and_a_deleted_group_no_offset(node, db, producer):
    await producer.write(b"a")
    await producer.send_offset(1, member := await Member.connect(node))
    await db.delete_group("t", "g")
    await producer.end()
    assert await values(node) == [b"a"]
    assert partition_of(node, "t").groups == {}
    await producer.write(b"b")
    await producer.send_offset(2, member)
    await db.delete_topic("t")
    assert not await producer.end()
    await trio.sleep(2)
    assert await stored(db, "t.dlq") == [b"b"]


async def test_limits(clock, monkeypatch):
    monkeypatch.setattr(producers, "TRANSACTION_BYTES_MAX", 5000)
    monkeypatch.setattr(producers, "TOTAL_BYTES_MAX", 6000)
    monkeypatch.setattr(producers, "OPEN_MAX", 2)
    monkeypatch.setattr(kafka_transactions, "COPIES_MAX", 1)
    async with producing(clock, max_delay_ms=1000) as (node, _, first):
        second = await Producer.start(node, "2")
        third = await Producer.start(node, "3")
        assert await first.begin(partition=1) is ErrorCode.unknown_topic_or_partition
        await first.write(bytes(3000))
        assert await first.send(record(delay_ms=2000)) is ErrorCode.invalid_record
        assert await first.send(*[record(None, event_id="a")] * 2) is ErrorCode.invalid_record
        assert await first.send(bytes(3000)) is ErrorCode.invalid_record
        assert "commit more often" in first.result.error_message
        await second.begin()
        assert await second.send(bytes(3000)) is ErrorCode.not_leader_or_follower
        assert await third.begin() is ErrorCode.coordinator_not_available
        await first.end(commit=False)
        assert [await second.send(bytes(3000)), await third.begin()] == [0, 0]


async def test_the_oldest_idle_id_makes_room_and_epochs_roll_over(clock, monkeypatch):
    monkeypatch.setattr(producers, "IDS_MAX", 2)
    monkeypatch.setattr(producers, "_EPOCH_MAX", 1)
    async with producing(clock) as (node, _, busy):
        await busy.begin()
        idle = await Producer.start(node, "idle")
        _ = await Producer.start(node, "new")
        assert await idle.begin() is ErrorCode.invalid_producer_id_mapping
        assert not await busy.end()
        first_id = busy.id
        await busy.init()
        await busy.init()
        assert busy.id != first_id
        assert busy.epoch == 0


async def test_a_full_disk_refuses_requests_until_there_is_room(clock):
    async with producing(clock, segment_bytes=1_000_000) as (node, _, producer):
        await producer.write(b"first")
        capacity = node.disk.capacity
        node.leave_free(0)
        while not (code := await producer.send(bytes(100_000))):
            pass
        assert code is ErrorCode.not_leader_or_follower
        node.disk.capacity = capacity
        await trio.sleep(5)
        assert [await producer.send(b"last"), await producer.end()] == [0, 0]
        assert (await producer.raw.fetch()).high_watermark == producer.sequences[0]


async def trim(node, db):
    """Let retention delete all that it may of the coordinator's log; return where that begins."""
    await db.update_topic(LOG, retention_ms=1000, dedup_window_ms=1000)
    filler = await Producer.start(node, "filler")
    await filler.write(b"filler")
    await filler.end(commit=False)
    await trio.sleep(35)
    return partition_of(node, LOG).history().log.start_lsn


@pytest.mark.long
@HOW
@pytest.mark.parametrize("committed", [False, True])
async def test_an_unfinished_transaction_outlives_retention_and_a_restart(
    node, db, producer, how, committed
):
    await producer.write(b"done")
    await producer.end()
    assert await trim(node, db)
    await producer.write(b"a")
    await producer.send_offset(7, await Member.connect(node))
    await trim(node, db)
    if committed:
        partition_of(node, LOG).relay_gate.pause(600_000)
        await producer.end()
        await trim(node, db)
    await reopen(node, how)
    producer.raw = await RawKafka.connect(node)
    assert not await producer.end()
    assert await values(node) == [b"done", b"a"]
    assert await stable_offset(node) == 7


async def test_an_idle_producer_outlives_its_records(node, db, producer):
    assert await trim(node, db)
    await reopen(node, "views deleted")
    producer.raw = await RawKafka.connect(node)
    assert not await producer.begin()


async def test_a_backup_holds_a_transaction_that_is_being_relayed(clock):
    async with source(clock, 1, kafka_listen=LISTEN) as (node, db, vault):
        producer = await Producer.start(node)
        await producer.write(b"committed")
        await vault.create(db, before=("describe", 4, producer.end))
    async with vault.restored() as db:
        assert await stored(db, "t") == [b"committed"]


@pytest.mark.long
async def test_erasure_removes_the_copies_of_finished_transactions(clock):
    async with producing(clock, erasure_delay_ms=5000) as (node, db, producer):
        for commit in (True, False):
            await producer.write(record(CANARY, key=b"gone"), record(b"kept", key=b"other"))
            await producer.send_offset(1, await Member.connect(node))
            await producer.end(commit)
        await producer.write(record(b"open", key=b"gone"))
        await db.erase("t", key="gone")
        await finished(db)
        assert not holders(node)
        await reopen(node, "views deleted")
        producer.raw = await RawKafka.connect(node)
        await producer.end()
        assert await values(node) == [b"kept", b"open"]


@pytest.mark.long
@pytest.mark.parametrize("committed", soak_after(1, [False, True]))
async def test_a_transaction_survives_the_loss_of_its_coordinator(nodes, committed):
    old = await transaction_coordinator(nodes)
    other = await RawKafka.connect(next(node for node in nodes.running if node is not old))
    assert await Producer(other).init() is ErrorCode.not_coordinator
    producer = await Producer.start(old)
    for partition in range(3):
        await producer.write(b"%d" % partition, partition=partition, via=other)
    assert not await producer.send_offset(1, await Member.connect(await coordinator(nodes)))
    if committed:
        partition_of(old, LOG).relay_gate.pause(600_000)
        assert not await producer.end()
    await old.kill()
    await trio.sleep(10)
    producer.raw = await RawKafka.connect(await transaction_coordinator(nodes))
    assert committed or not await producer.send(b"0", sequence=0, via=other)
    assert not await producer.end()
    for partition, leader in enumerate((await nodes.wait_for_leaders()).leaders):
        assert await values(nodes[leader], partition) == [b"%d" % partition]
    assert [await stable_offset(node) for node in nodes.running] == [1, 1]
