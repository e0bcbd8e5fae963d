"""Retrying dead letters for the group that failed, and how a redrive differs."""

from functools import partial
from itertools import count
from types import SimpleNamespace

import msgspec
import pytest
import trio

from chronosdb.client import InvalidArgument, NotFound
from chronosdb.client.cli.replay import _print
from chronosdb.node.fired import resolving
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.node.integrity.republish import Republisher
from chronosdb.wire import Row, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.errors import Overloaded
from chronosdb.wire.letters import FailureInfo
from tests.node.fired.letters import ONCE, ids, listed, publish, read
from tests.node.partition.support import SMALL
from tests.node.transactions.support import partition_of
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker
from tests.support.kafka import kafka_broker, record


@pytest.fixture(params=["in place", "as a copy"])
def is_copy(request, monkeypatch):
    if request.param == "as a copy":
        monkeypatch.setattr(resolving, "RERUNS_MAX", 0)
    return request.param == "as a copy"


async def test_only_the_failed_group_gets_the_original_event_even_after_a_crash(clock, is_copy):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        await db.publish("t", b"p", message_id="a", key=b"k", meta={"group": "own"})
        await read(db, "billing")
        await read(db, "mail", fail=True)
        assert await db.dlq.retry("t") == 1
        await db.publish("t", b"", message_id="b")
        await node.crash()
        await node.start()
        [got, _] = await read(db, "mail")
        assert got.message_id == "a"
        assert got.payload == b"p"
        assert got.key == b"k"
        assert got.attempt == (1 if is_copy else 2)
        assert got.meta == {"group": "own"}
        assert ids(await read(db, "billing")) == ["b"]
        assert ids(await read(db, "new")) == ["a", "b"]
        assert [group.lag for group in await db.groups("t")] == [0, 0, 0]
        assert await listed(db) == []


async def test_letters_are_selected_by_id_and_group(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        a, b, c = await publish(db, 3)
        assert await db.dlq.retry("t") == 0
        await read(db, "g", fail=True)
        await read(db, "h", fail=True)
        assert await db.dlq.retry("t", ids=[]) == 0
        assert await db.dlq.retry("t", ids=[a, *map(str, range(600))]) == 2
        assert await db.dlq.retry("t.dlq", ids=[(await db.dlq.inspect("t", b)).id]) == 1
        assert await db.dlq.retry("t", group="h") == 2
        assert ids(await read(db, "g")) == [a, b]
        assert ids(await read(db, "h")) == [a, b, c]
        with pytest.raises(NotFound, match="no group"):
            await db.dlq.retry("t", group="typo")
        with pytest.raises(NotFound, match="no topic"):
            await db.dlq.retry("typo")


@pytest.mark.long
async def test_events_that_fail_again_during_a_paced_retry_are_retried_once(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 10)
        await read(db, "g", fail=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: read(db, "g", fail=True))
            started_s = trio.current_time()
            assert await db.dlq.retry("t", rate=10) == 10
            assert trio.current_time() - started_s == pytest.approx(0.9, abs=0.05)
        assert await listed(db) == names
        assert await db.dlq.retry("t") == 10
        assert [(e.message_id, e.meta) for e in await read(db, "g")] == [(n, {}) for n in names]


@pytest.mark.usefixtures("is_copy")
async def test_an_interrupted_retry_delivers_once(clock, monkeypatch):
    settle = DeadLetters._mark
    calls = count()

    async def fail_once(self, leader, runs, reason):
        if runs and not next(calls):
            raise Overloaded("interrupted after the copies were stored")
        return await settle(self, leader, runs, reason)

    monkeypatch.setattr(DeadLetters, "_mark", fail_once)
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 3)
        await read(db, "g", fail=True)
        assert await db.dlq.retry("t") == 3
        assert ids(await read(db, "g")) == names


async def test_letters_without_a_group_stay_listed(clock, caplog):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 1)
        await read(db, "g", fail=True)
        await db.delete_group("t", "g")
        await db.publish("t.dlq", b"", message_id="stray")
        assert await db.dlq.retry("t") == 0
        assert await listed(db) == [*names, "stray"]
        assert "2 dead letter(s) of topic t cannot be retried" in caplog.text


@pytest.mark.soak
async def test_one_request_retries_more_than_a_page_and_a_log_record(clock):
    settings = {"segment_bytes": 64 * 1024, "record_cache_bytes": 0}
    async with topic_broker(clock, topic=ONCE, **settings) as (node, client), node.library() as db:
        names = await publish(db, 300, bytes(200))
        await read(db, "g", fail=True)
        done = await client.call(m.RetryDeadLetters, "t", None, None, None, None)
        assert done.retried == 300
        assert done.skipped == 0
        assert done.remaining == []
        await node.wait(10_000)  # The copies are then read through the event index.
        assert ids(await read(db, "g")) == ids(await read(db, "new")) == names


async def test_clients_cannot_publish_targeted_events(client):
    with pytest.raises(InvalidArgument, match="flags"):
        await client.publish(Row(b"a", 1, b"", b"", b"", TARGETED))


@pytest.mark.long
async def test_any_node_retries_and_the_events_survive_a_failover(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        topic = await nodes.topic(**ONCE)
        await nodes.topic("t.dlq")
        names = await publish(db, 20)
        await read(db, "billing")
        await read(db, "mail", fail=True)
        assert await db.dlq.retry("t") == 20
        await nodes[topic.leaders[0]].kill()
        await nodes.wait_for_leaders()
        assert ids(await read(db, "mail", for_s=4)) == names
        assert await read(db, "billing") == []


async def test_a_redrive_keeps_the_first_id_in_a_header_and_warns_of_other_groups(clock, caplog):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        [name] = await publish(db, 1)
        await read(db, "mail", fail=True)
        await db.dlq.redrive("t")
        assert "also go to" not in caplog.text
        await read(db, "mail", fail=True)
        await read(db, "billing")
        await db.dlq.redrive("t")
        assert "handled them already (billing)" in caplog.text
        assert [e.meta for e in await read(db, "billing")] == [{"chronos.original_id": name}]


async def test_the_headers_of_a_letter_cannot_redirect_a_redrive(db):
    for topic in ("t.dlq", "payments"):
        await db.create_topic(topic)
    headers = msgspec.structs.asdict(FailureInfo("", "g", 1, "payments", 0, 0, "a", 0))
    await db.publish("t.dlq", b"p", meta=headers)
    assert await db.dlq.redrive("t") == 1
    assert [event async for event in db.replay("payments")] == []
    assert [event.payload for event in await read(db, "g")] == [b"p"]


async def test_a_redrive_keeps_the_due_time_of_a_failed_effect(node, db):
    await db.publish("t", b"old", message_id="a", after=0.5)
    due_ms = node.now_ms + 3_600_000
    async with db.transaction(id="1") as tx:
        tx.publish("t", b"new", message_id="a", at=due_ms)
    await trio.sleep(1)
    assert await db.dlq.redrive("t") == 1
    assert [(e.payload, e.schedule_ts) async for e in db.pending("t")] == [(b"new", due_ms)]


async def test_a_retry_says_why_it_leaves_a_failed_effect_listed(db, caplog):
    await db.publish("t", b"old", message_id="a", after=60)
    async with db.transaction() as tx:
        tx.publish("t", b"new", message_id="a", after=60)
    await trio.sleep(1)
    assert await db.dlq.retry("t") == 0
    assert "id conflict" in caplog.text


async def test_a_retry_stays_in_the_partition_that_a_kafka_producer_chose(clock):
    async with kafka_broker(clock, partitions=2) as (_, db, raw):
        await db.update_topic("t", **ONCE)
        chosen = 1 - partition_for(b"k", b"", 2)
        await raw.produce(record(key=b"k"), partition=chosen)
        await read(db, "g", fail=True)
        await db.dlq.retry("t")
        assert [event.partition for event in await read(db, "g")] == [chosen]


async def test_letters_of_a_group_that_moved_to_kafka_stay_listed(clock):
    async with kafka_broker(clock) as (_, db, raw):
        await db.update_topic("t", **ONCE)
        names = await publish(db, 1)
        await read(db, "g", fail=True)
        await db.delete_group("t", "g")
        topics = [{"name": "t", "partitions": [{"committed_offset": 1}]}]
        await raw.request("offset_commit", 8, group_id="g", topics=topics)
        assert [group.mode for group in await db.groups("t")] == ["kafka"]
        assert await db.dlq.retry("t") == 0
        assert await listed(db) == names


@pytest.mark.long
async def test_republishing_repeats_a_retry_once_and_only_for_its_group(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        await db.create_topic("lost", **ONCE)
        await db.publish("lost", b"p", message_id="a", meta={"own": 1})
        async with db.consume("lost", group="g") as events:
            await (await anext(events)).nack()
        await db.create_topic("t.dlq")
        await read(db, "g")
        log = partition_of(node, "lost").history().log
        fork_lsn = log.end_lsn
        await db.dlq.retry("lost")
        for published in (1, 0):
            report = await Republisher(db, "t", log, fork_lsn).run(lambda _: None)
            assert report.published == published
            assert report.rejected == 0
        assert [(e.message_id, e.meta) for e in await read(db, "g")] == [("a", {"own": 1})]
        assert await read(db, "other") == await listed(db) == []


async def test_an_export_omits_the_copy_that_a_retry_stored(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 1)
        await read(db, "g", fail=True)
        await db.dlq.retry("t")
        await db.publish("t", b"", message_id="z")
        lines = []
        app = SimpleNamespace(json=True, output=SimpleNamespace(text=lines.extend))
        clock.autojump_threshold = 1  # The lines are printed in a real thread.
        await _print(app, "t", "offset", partial(db.replay, "t"), 2, follow=False)
        clock.autojump_threshold = 0
        assert [msgspec.json.decode(line)["message_id"] for line in lines] == [*names, "z"]


async def test_a_retry_splits_a_batch_that_is_too_large_for_a_segment(clock):
    async with topic_broker(clock, topic=ONCE, **SMALL) as (node, _), node.library() as db:
        for name in "abcde":
            await db.publish("t", bytes(SMALL["segment_bytes"] // 4), message_id=name)
            await read(db, "g", fail=True)
        assert await db.dlq.retry("t") == 5
        assert [event.message_id for event in await read(db, "g")] == list("abcde")
        assert await listed(db) == []
