"""A backup holds every acknowledged event, and those that 0.6.0 wrote without some are found (I35)."""

import pytest
import trio

from chronosdb.node.backup import cut
from chronosdb.node.backup.errors import IncompleteBackup
from chronosdb.node.backup.verify import verify_backups
from chronosdb.node.broker.broker import Broker
from tests.node.backup.support import START_MS, Vault, drain, new_cluster, pending, publish, source
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.usefixtures("segment_kind")

EVENTS = 40


async def split_and_hold(node, db):
    """Split topic "t" in four, and keep all but partition 1 from opening until the event is set."""
    hooks = node.node.mode.partition_manager.hooks
    before_open = hooks.before_open
    release = trio.Event()

    async def held(identity):
        if identity.partition != 1:
            await release.wait()
        await before_open(identity)

    hooks.before_open = held
    await db.split_topic("t", 4, wait=False)
    await trio.sleep(5)
    assert (await db.topic("t")).partitions == 4
    return release


async def create_while_held(vault, db, release):
    async def release_later():
        await trio.sleep(3)
        release.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(release_later)
        return await vault.create(db)


async def create_as_released(node, db, vault, monkeypatch):
    """Take a backup during a split as 0.6.0 did. It holds only partition 1."""
    release = await split_and_hold(node, db)
    with monkeypatch.context() as patch:
        patch.setattr(Broker, "unused", Broker.unopened)
        patch.setattr(cut, "gaps", lambda *_: [])
        await vault.create(db)
    release.set()
    await db.split_topic("t", 4)


@pytest.mark.long
async def test_a_backup_waits_for_the_partitions_of_a_split(autojump_clock, monkeypatch):
    monkeypatch.setattr(cut, "gaps", lambda *_: [])  # The command of 0.6.0 checks nothing.
    async with source(autojump_clock, 1) as (node, db, vault):
        await publish(db, "far", EVENTS)
        await create_while_held(vault, db, await split_and_hold(node, db))
        async with vault.restored() as new:
            assert await new.count_pending("t") == EVENTS


@pytest.mark.long
async def test_a_backup_does_not_believe_an_older_node_that_calls_them_empty(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(Broker, "unused", Broker.unopened)
    async with source(autojump_clock, 1) as (node, db, vault):
        await publish(db, "far", EVENTS)
        await create_while_held(vault, db, await split_and_hold(node, db))
        async with vault.restored() as new:
            assert await new.count_pending("t") == EVENTS


async def test_reports_leave_out_the_partitions_that_are_opening(autojump_clock):
    async with source(autojump_clock, 1) as (node, db, _):
        await publish(db, "far", EVENTS)
        release = await split_and_hold(node, db)
        try:
            [stats] = (await db.stats()).topics
            sizes = node.node.service._backend.broker.log_sizes()
        finally:
            release.set()
        assert stats.partitions == 1
        assert list(sizes) == [("t", 1)]


async def test_verify_names_the_missing_partitions(autojump_clock, monkeypatch):
    async with source(autojump_clock, 1) as (node, db, vault):
        await publish(db, "far", EVENTS)
        await vault.create(db)
        await create_as_released(node, db, vault, monkeypatch)
        await vault.create(db)
    before, [problem], after = verify_backups(vault.repository).values()
    assert before == after == []
    assert isinstance(problem, IncompleteBackup)
    assert "lacks the events of partitions 0, 2, 3 of topic t" in str(problem)


async def test_a_split_of_an_empty_topic_leaves_nothing_missing(autojump_clock, monkeypatch):
    async with source(autojump_clock, 1) as (node, db, vault):
        assert await db.count_pending("t") == 0
        await create_as_released(node, db, vault, monkeypatch)
        assert verify_backups(vault.repository) == {1: []}
        async with vault.restored() as new:
            with trio.fail_after(10):
                await new.split_topic("t", 4)


async def test_an_incomplete_backup_does_not_count_as_kept(autojump_clock, monkeypatch):
    async with source(autojump_clock, 1) as (node, db, vault):
        await publish(db, "far", EVENTS)
        await vault.create(db)
        await create_as_released(node, db, vault, monkeypatch)
        assert (await vault.create(db, keep=2)).pruned == []
        assert (await vault.create(db, keep=2)).pruned == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("names", [["m1"], ["m1", "m2", "m3"]])
async def test_the_rest_of_an_incomplete_backup_is_restored(autojump_clock, monkeypatch, names):
    async with source(autojump_clock, 1) as (node, db, vault):
        await db.create_group("t", "g", mode="ordered")
        await publish(db, "far", EVENTS)
        await create_as_released(node, db, vault, monkeypatch)
        held = {one.message_id async for one in db.pending("t") if one.partition == 1}
    async with new_cluster(*names) as nodes:
        for one in nodes.nodes.values():
            if len(names) == 1:
                one.settings |= {"initial_cluster": (), "cluster_secret_file": ""}
            assert "partitions 0, 2, 3 of topic t" in vault.restore(one).warnings[0]
        await nodes.start()
        async with nodes.library() as new:
            assert set(await pending(new)) == held
            results = await publish(new, "new", EVENTS, due_ms=START_MS)
            assert min(one.offset for one in results) == EVENTS
            assert len(await drain(new)) == EVENTS
            assert (await new.cluster.status()).problems == []
            later = Vault()
            await later.create(new)
            assert verify_backups(later.repository) == {1: []}


@pytest.mark.long
async def test_a_backup_waits_for_an_event_that_only_the_leader_has(autojump_clock):
    async with cluster(autojump_clock, lease_ms=30_000) as nodes, nodes.library() as db:
        await db.create_topic("t", acks="leader")
        leader = (await nodes.wait_for_leaders()).leaders[0]
        await publish(db, "first", 1)  # A node's first publish of this kind needs the voters.
        vault = Vault()

        async def publish_alone():
            nodes.cut_off(leader)
            await publish(db, "far", 1)
            nodes.nursery.start_soon(heal)

        async def heal():
            await trio.sleep(0.5)
            nodes.hosts.heal()

        await vault.create(db, before=("describe", 1, publish_alone))
    async with vault.restored() as new:
        assert await new.count_pending("t") == 2
