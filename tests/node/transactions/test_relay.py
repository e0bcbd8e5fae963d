"""Committed effects reach other partitions in order and once, or become dead letters (I20)."""

import pytest
import trio

from chronosdb.client import Overloaded
from chronosdb.node.broker import relay
from chronosdb.node.integrity.republish import Republisher
from chronosdb.node.monitoring.readings import Reading
from chronosdb.node.partition.views import outbox
from chronosdb.node.partition.writing.failed_effects import dead_letters
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.messages import LogName
from tests.node.backup.support import Vault, new_cluster
from tests.node.transactions.support import forward, letters, partition_of, stage, stored
from tests.support.in_cluster import cluster

BRIEF = {"dedup_window_ms": 1000, "retention_ms": 1000}


async def never(*_):
    await trio.sleep_forever()


async def trim(node, db, topic):
    """Fill several segments of a topic, and let retention delete all that it may."""
    for number in range(12):
        await db.publish(topic, bytes(8000), message_id=f"filler {number}", after=60)
        await db.cancel(topic, f"filler {number}")
    await trio.sleep(5)
    await partition_of(node, topic).trimmer.run(node.now_ms)
    return partition_of(node, topic).history().log.start_lsn


async def rebuild(node):
    await node.crash()
    node.views.discard()
    await node.start()


@pytest.mark.parametrize("rebuilt", [False, True])
async def test_an_unconfirmed_effect_is_not_repeated_after_retention(
    autojump_clock, monkeypatch, rebuilt
):
    async with stage(autojump_clock, out=BRIEF, segment_bytes=32_768) as (node, db, events):
        with monkeypatch.context() as patch:
            patch.setattr(relay, "_confirm", never)
            await forward(await anext(events))
            assert await stored(db) == [b"0"]
            assert await trim(node, db, "out")
        await (rebuild(node) if rebuilt else node.restart())
        assert b"0" not in await stored(db)
        assert partition_of(node, "t").outbox.backlog == 0


@pytest.mark.long
@pytest.mark.parametrize("rebuilt", [False, True])
async def test_an_unsent_effect_outlives_retention(autojump_clock, rebuilt):
    async with stage(autojump_clock, topic=BRIEF, segment_bytes=32_768) as (node, db, events):
        partition_of(node, "t").relay_gate.pause(600_000)
        await forward(await anext(events))
        await trim(node, db, "t")
        await (rebuild(node) if rebuilt else node.restart())
        assert await stored(db) == [b"0"]
        assert await trim(node, db, "t")
        assert not [key for key, _ in node.views.open("", 0).scan() if b"receipt:" in key]


@pytest.mark.long
@pytest.mark.parametrize("victim", ["t", "out"])
async def test_effects_keep_their_order_through_a_failover(autojump_clock, victim):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        topics = {name: await nodes.topic(name, 1) for name in ("t", "out")}
        numbers = [b"%d" % number for number in range(6)]
        async with db.consume("t", group="g") as events:
            for number in numbers:
                await db.publish("t", number)
                await forward(await anext(events))
                if number == b"2":
                    await nodes[topics[victim].leaders[0]].kill()
        await nodes.wait_for_leaders("out")
        assert await stored(db) == numbers


@pytest.mark.long
async def test_a_stuck_target_has_a_bounded_backlog_and_delays_no_other(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(outbox, "_TARGET_BYTES", 1000)
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await nodes.topic("out", 1)
        down = nodes[(await nodes.topic("stuck", 1, replication=1)).leaders[0]]

        async def send(topic, payload):
            async with db.transaction() as tx:
                tx.publish(topic, payload)

        await send("out", b"before")
        await down.kill()
        await send("stuck", bytes(1000))
        with pytest.raises(Overloaded, match="still wait for partition 0 of topic 'stuck'"):
            await send("stuck", b"refused")
        await send("out", b"during")
        assert await stored(db) == [b"before", b"during"]
        leader = nodes[(await nodes.wait_for_leaders("_transactions")).leaders[0]]
        reading = Reading("")
        reading.add(partition_of(leader, "_transactions"), leader.now_ms)
        assert reading.unrelayed == 1
        assert reading.unrelayed_ms > 10_000
        with pytest.raises(Overloaded, match="cannot delete"):
            await db.delete_topic("_transactions")
        await down.start()
        await nodes.wait_for_leaders("stuck")
        assert await stored(db, "stuck") == [bytes(1000)]


async def test_effects_wait_for_room_under_max_pending(autojump_clock):
    async with stage(autojump_clock, out={"max_pending": 1}) as (_, db, events):
        await db.publish("out", b"first", after=5)
        async with (await anext(events)).transaction() as tx:
            tx.publish("out", b"second", after=60)
        assert await stored(db) == [b"first"]
        await trio.sleep(5)
        assert await stored(db) == [b"first", b"second"]


@pytest.mark.parametrize("topic", ["t", "out"])
async def test_impossible_effects_become_dead_letters(autojump_clock, topic):
    async with stage(autojump_clock) as (_, db, events):
        await db.publish(topic, b"old", message_id="a", after=60, expires_after=1)
        async with (await anext(events)).transaction() as tx:
            tx.publish(topic, b"conflicts", message_id="a")
            tx.reschedule(topic, "a", after=90)
            tx.publish(topic, b"fine")
        conflict, late = await letters(db, topic)
        assert "other content" in conflict.reason
        assert late.group == "(reschedule)"
        assert late.message_id == "a"
        assert "expires" in late.reason
        assert await db.dlq.redrive(topic) == 1
        assert (await stored(db, topic))[-3:] == [b"old", b"fine", b"conflicts"]


async def test_effects_on_a_deleted_topic_become_dead_letters(autojump_clock):
    async with stage(autojump_clock, segment_bytes=32_768) as (node, db, events):
        partition_of(node, "t").relay_gate.pause(1000)
        async with (await anext(events)).transaction() as tx:
            for number in range(100):
                tx.publish("out", json=number)
        await db.delete_topic("out")
        await db.create_topic("out")
        found = await letters(db, "out")
        assert [one.json() for one in found] == list(range(100))
        assert "the topic was deleted" in found[0].reason
        assert await stored(db) == []


@pytest.mark.long
@pytest.mark.parametrize("nth", range(2, 9))
@pytest.mark.parametrize("target", ["out", "z"], ids=["target first", "source first"])
async def test_a_restore_has_each_effect_once(autojump_clock, target, nth):
    """A transaction commits just before each of a backup's requests in turn."""

    async def copy(event):
        async with event.transaction() as tx:
            tx.publish(target, event.payload)
        await trio.sleep(0.5)

    vault = Vault()
    async with stage(autojump_clock, inputs=2) as (_, db, events):
        await db.create_topic(target)
        await copy(await anext(events))
        second = await anext(events)
        await vault.create(db, before=("describe", nth, lambda: copy(second)))
        assert await stored(db, target) == [b"0", b"1"]
    async with vault.restored() as db, db.consume("t", group="g") as events:
        while event := await events.receive(1):
            await copy(event)
        assert await stored(db, target) == [b"0", b"1"]


@pytest.mark.long
@pytest.mark.parametrize("stalled", ["_send", "_confirm"], ids=["unsent", "unconfirmed"])
async def test_a_restored_cluster_continues_the_relay(autojump_clock, monkeypatch, stalled):
    async def send(db, name):
        async with db.transaction(id=name) as tx:
            tx.publish("out", name, message_id=name, replace=True)
        return tx.duplicate

    vault = Vault()
    with monkeypatch.context() as patch:
        patch.setattr(relay.EffectRelay if stalled == "_send" else relay, stalled, never)
        async with cluster(autojump_clock) as nodes, nodes.library() as db:
            await nodes.topic("out", 1)
            await send(db, "before")
            assert await stored(db) == ([] if stalled == "_send" else [b"before"])
            await vault.create(db)
    async with new_cluster("a", "b", "c") as nodes:
        for node in nodes.nodes.values():
            vault.restore(node)
        await nodes.start()
        async with nodes.library() as db:
            assert [await send(db, name) for name in ("before", "after")] == [True, False]
            assert await stored(db) == [b"before", b"after"]


async def test_republishing_repeats_replacements_and_reports_unrelayed_effects(autojump_clock):
    async with stage(autojump_clock) as (node, db, events):
        for topic in ("t", "out"):
            await db.publish(topic, b"old", message_id="a", after=60)
        await trio.sleep(1)
        await db.publish("t", b"new", message_id="a", after=60, replace=True)
        source = partition_of(node, "t")
        source.relay_gate.pause(60_000)
        await forward(await anext(events))
        for published in (2, 0):
            report = await Republisher(db, "out", source.history().log, 0).run(lambda _: None)
            assert report.published == published
            assert report.rejected == 1
            assert [one.payload async for one in db.pending("out")] == [b"new"]


def test_an_erased_effect_that_fails_gets_no_dead_letter():
    rows = [Row(name, 1, name, b"", name) for name in (b"erased", b"kept")]
    effects = Effects(bytes([Verb.PUBLISH]) * 2, EventBatch(encode_batch(rows)))
    effects = effects._replace(batch=EventBatch(effects.batch.blanked([0])))
    reasons = dict.fromkeys(range(2), "the topic was deleted")
    [entry] = dead_letters(
        LogName("t", 1, 0), effects, reasons, origin=0, now_ms=1, record_bytes=100_000
    )
    assert list(EventBatch(entry.batch).keys()) == [b"kept"]
