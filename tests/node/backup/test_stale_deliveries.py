"""Nothing from before a restore, a loss of data or a reset settles another delivery (I29)."""

from contextlib import suppress

import pytest
import trio

from chronosdb.client import ChronosError
from chronosdb.node.backup.recover import plan_recovery, recover
from chronosdb.node.backup.repository import Repository
from chronosdb.raft.offline import decode_view, encode_view
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.memory_disk import MemoryDisk
from tests.node.backup.support import Vault, restore, source
from tests.support.data_loss import accept_loss, corrupt_commit_journal
from tests.support.feature_levels import aged
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import broker

GROUP = "/topics/t/groups/g"


async def receipt_of_new_event(node):
    await Api(node).post("/topics/t/batch", events=[{"payload": "x"}])
    [event] = (await Api(node).post(f"{GROUP}/pull", wait="5s"))["events"]
    return event["receipt"]


async def is_accepted(node, receipt):
    response = await Api(node).send("POST", f"{GROUP}/ack", json={"receipts": [receipt]})
    assert response.is_success or "lease_lost" in response.text
    return response.is_success


async def received(db):
    async with db.consume("t", group="g", mode="shared") as events:
        with trio.move_on_after(2):
            return [(await anext(events)).message_id]
    return []


async def settle(event, how):
    if how == "transaction":
        async with event.transaction() as tx:
            tx.publish("t", b"", message_id="effect")
    else:
        await getattr(event, how)()


@pytest.mark.parametrize("how", ["ack", "nack", "transaction"])
async def test_a_consumer_settles_nothing_that_it_held_before_a_restore(clock, how):
    async with source(clock, 1, max_attempts=1) as (node, db, vault):
        await db.create_group("t", "g", mode="shared")
        await vault.create(db)
        await db.publish("t", b"", message_id="old")
        async with db.consume("t", group="g", mode="shared") as events:
            stale = await anext(events)
            await restore(node, vault)
            await db.publish("t", b"", message_id="new")
            await trio.sleep(2)
            with suppress(ChronosError):
                await settle(stale, how)
        assert await received(db) == ["new"]


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, True])
async def test_each_restore_of_a_backup_voids_earlier_receipts(clock, monkeypatch, is_old):
    if is_old:  # It names no instance.
        read = Repository.metadata
        monkeypatch.setattr(Repository, "metadata", lambda *given: aged(read(*given), 0))
    async with broker(clock) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await db.create_group("t", "g", mode="shared")
            await (vault := Vault()).create(db)
        receipts = [await receipt_of_new_event(node)]
        for _ in range(2):
            await restore(node, vault)
            receipts.append(await receipt_of_new_event(node))
        await node.restart()
        assert [await is_accepted(node, one) for one in receipts] == [False, False, True]


async def new_delivery(db):
    await db.publish("t", b"")
    async with db.consume("t", group="g", mode="shared") as events:
        return await anext(events)


async def test_since_ms_stays_a_time_and_changes_with_each_restore(clock):
    async with source(clock, 1) as (node, db, vault):
        await db.create_group("t", "g", mode="shared")
        await vault.create(db)
        original = await new_delivery(db)
        events = [original]
        for _ in range(2):
            await restore(node, vault)
            events.append(await new_delivery(db))
            assert original.since_ms - 1000 < events[-1].since_ms < original.since_ms
        assert len({event.since_ms for event in events}) == 3
        assert len({event.generation for event in events}) == 3


async def test_since_ms_is_exact_for_a_reset_after_a_restore(clock):
    async with source(clock, 1) as (node, db, vault):
        await db.create_group("t", "g", mode="shared")
        await vault.create(db)
        await restore(node, vault)
        await trio.sleep(1)
        await db.reset_group("t", "g", to="earliest")
        await node.restart()
        [progress] = (await db.group("t", "g")).partitions
        assert (await new_delivery(db)).since_ms == progress.since_ms


async def test_accepting_a_loss_voids_receipts(clock):
    async with source(clock, 1) as (node, _, _):
        receipt = await receipt_of_new_event(node)
        await node.crash()
        accept_loss(node)
        await node.start()
        assert not await is_accepted(node, receipt)


@pytest.mark.long
async def test_a_recovery_voids_receipts(nodes):
    await nodes.topic("t", 1)
    survivor = nodes["n1"]
    receipt = await receipt_of_new_event(survivor)
    await trio.sleep(1)
    for node in nodes.running:
        await node.kill()
    with plan_recovery(survivor.environment(), DATA_DIR) as plan:
        recover(survivor.environment(), plan)
    await survivor.start()
    assert not await is_accepted(survivor, receipt)


@pytest.mark.long
async def test_an_unclean_election_voids_receipts(clock):
    async with cluster(clock, "n1") as nodes, nodes.library() as db:
        node = nodes["n1"]
        await nodes.topic("t", 1)
        await db.create_group("t", "g", mode="shared")
        await node.restart()
        await trio.sleep(1)
        receipt = await receipt_of_new_event(node)
        await db.publish("t", b"")
        await node.kill()
        corrupt_commit_journal(node.disk, 0.5, node.disk.flip_bit)
        await node.start()
        await trio.sleep(5)
        await db.cluster.transfer("n1", topic="t", unclean=True)
        assert not await is_accepted(node, receipt)
        assert decode_view(encode_view(node.view), "").topics == node.view.topics


@pytest.mark.parametrize("how", ["reset", "new group", "new topic", "two new topics"])
async def test_incarnations_differ_within_one_millisecond(clock, how):
    async with source(clock, 1) as (node, db, _):
        began_ms = node.now_ms
        await db.create_group("t", "g", mode="shared")
        [before] = (await db.group("t", "g")).partitions
        if how == "reset":
            await db.reset_group("t", "g", to="earliest")
        else:
            await (db.delete_group("t", "g") if how == "new group" else db.delete_topic("t"))
            if how == "two new topics":
                await db.create_topic("u")
                await db.publish("u", b"")
                await db.delete_topic("u")
            await db.create_topic("t")
            await db.create_group("t", "g", mode="shared")
        [after] = (await db.group("t", "g")).partitions
        assert node.now_ms == began_ms == before.since_ms < after.since_ms


async def test_a_paused_restore_delivers_nothing_until_it_is_resumed(clock):
    async with source(clock, 1) as (node, db, vault):
        await db.create_group("t", "g", mode="shared")
        await db.publish("t", b"", message_id="a")
        await vault.create(db)
        await restore(node, vault, paused=True)
        assert await received(db) == []
        await db.resume_group("t", "g")
        assert await received(db) == ["a"]


async def test_a_paused_restore_pauses_a_priority_that_was_resumed_before_its_queue(clock):
    async with source(clock, 1) as (node, db, vault):
        await db.create_topic("t__p3")
        for topic in "t", "t__p3":
            await db.create_group(topic, "celery", mode="shared")
        await db.pause_group("t", "celery")
        await db.resume_group("t__p3", "celery")
        await vault.create(db)
        await restore(node, vault, paused=True)
        assert (await db.group("t__p3", "celery")).controls.paused


async def test_a_client_warns_of_another_instance_but_not_of_a_restart(clock, caplog):
    async with source(clock, 1, cluster_name="shop") as (node, db, _):
        await node.restart()
        await db.create_topic("t")
        assert "instance" not in caplog.text
        await node.crash()
        node.views.discard()
        node.disk = MemoryDisk()
        await node.start()
        await db.create_topic("t")
        assert caplog.text.count("of cluster shop is not part of the instance") == 1
