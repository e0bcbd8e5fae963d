"""Backup, restore and recovery of in-process clusters."""

from contextlib import suppress
from itertools import count
from random import Random

import pytest
import trio

from chronosdb.client import Overloaded
from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.recover import Condition, plan_recovery, recover
from chronosdb.node.configuration.config import Address, ConfigError
from chronosdb.node.datadir.markers import RECOVERING
from chronosdb.node.partition.views import dedup_memory, rebuild
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.raft import LATEST_LEVEL
from chronosdb.testing.machine import DATA_DIR
from chronosdb.wal import Locked, LogFailed
from tests.node.backup.support import (
    START_MS,
    Vault,
    drain,
    new_cluster,
    pending,
    publish,
    recover_node,
    source,
)
from tests.support.growth import until_copied
from tests.support.in_cluster import Node, cluster
from tests.support.partition_log import empty_journal
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("segment_kind")


async def join(nodes, db, name):
    first = nodes.any
    settings = first.settings | {
        "node_id": name,
        "cluster_name": first.mode.cluster_id,
        "listen": Address(name, 9000),
        "peer_listen": Address(name, 9001),
        "initial_cluster": (),
        "join": ((first.name, Address(first.name, 9001)),),
    }
    node = nodes.nodes[name] = Node(nodes, name, settings, 40 + len(nodes.nodes))
    node.disk.write_file_atomic("/secret", first.disk.read_file("/secret"))
    await db.cluster.add(name, f"{name}:9001")
    await node.start()


async def lose_cluster(nodes):
    """Fill a cluster, kill all nodes, and return the pending events."""
    async with nodes.library() as db:
        await db.create_topic("t", 3)
        await db.create_topic("single", 3, replication=1)
        await publish(db, "acked", due_ms=START_MS)
        await publish(db, "far")
        await drain(db)
        expected = await pending(db)
    for node in nodes.nodes.values():
        await node.kill()
    return expected


@pytest.mark.long
async def test_a_backup_follows_a_failover_and_restores_on_a_standalone_node(autojump_clock):
    vault = Vault()
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        topic = await nodes.topic()
        await publish(db, "a", 30, size=1000)
        await vault.create(db, before=("read", 2, nodes[topic.leaders[1]].kill))
        await publish(db, "b")
        assert (await vault.create(db)).copied_bytes < 2000
        expected = await pending(db)
    async with vault.restored() as new:
        await new.create_topic("t", 3)
        assert await pending(new) == expected


@pytest.mark.long
async def test_a_restored_cluster_is_replicated_from_its_first_start(autojump_clock):
    async with source(autojump_clock, 4) as (_, db, vault):
        await publish(db, "acked", due_ms=START_MS)
        await drain(db)
        await publish(db, "far", 30)
        await vault.create(db)
        expected = await pending(db)
    async with new_cluster("a", "b", "c", "d") as nodes:
        for node in nodes.nodes.values():
            vault.restore(node)
        await nodes.start()
        await nodes[(await nodes.wait_for_leaders()).leaders[0]].kill()
        async with nodes.library() as db:
            await db.create_topic("t", 4)
            assert await pending(db) == expected
            await publish(db, "new", 1, due_ms=START_MS)
            assert await drain(db) == ["new-0"]
            await join(nodes, db, "e")


@pytest.mark.long
async def test_a_restored_cluster_rebuilds_its_views_within_its_memory(autojump_clock, monkeypatch):
    async with source(autojump_clock, 1) as (_, db, vault):
        for number in range(12):
            await publish(db, f"far{number}", 1000, size=300)
        await vault.create(db)
    peaks = []
    apply = PartitionState.apply

    def watched(state, *arguments):
        peaks.append(state.dedup.unsaved)
        return apply(state, *arguments)

    monkeypatch.setattr(PartitionState, "apply", watched)
    monkeypatch.setattr(dedup_memory, "_UNSAVED_MAX", 2000)
    async with new_cluster("a", "b", "c") as nodes:
        for node in nodes.nodes.values():
            vault.restore(node)
        await nodes.start()
        await nodes.wait_for_leaders()
        async with nodes.library() as db:
            assert await db.count_pending("t") == 12_000
    assert 0 < max(peaks) <= 4000


@pytest.mark.long
async def test_updated_topics_still_accept_their_original_settings(autojump_clock):
    vault = Vault()
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await db.create_topic("t", replication=3, max_attempts=2)
        await db.update_topic("t", max_attempts=9)
        await vault.create(db)
    async with new_cluster("a") as nodes:
        restored = vault.restore(nodes["a"])
        assert restored.warnings == ["the replication of topic t was lowered from 3 to 1"]
        assert restored.view.feature_level == LATEST_LEVEL
        await nodes.start()
        async with nodes.library() as db:
            topic = await db.create_topic("t", replication=3, max_attempts=2)
            assert topic.settings == {"replication": 1, "max_attempts": 9}


@pytest.mark.long
async def test_a_topic_that_was_restored_to_fewer_machines_follows_them(autojump_clock):
    vault = Vault()
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await db.create_topic("t")
        await vault.create(db)
    async with new_cluster("a") as nodes:
        vault.restore(nodes["a"])
        await nodes.start()
        async with nodes.library() as db:
            await join(nodes, db, "b")
            await until_copied(nodes, "t", 2)


@pytest.mark.long
async def test_nodes_restored_from_different_backups_form_no_cluster(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        await vault.create(db)
        await publish(db, "a")
        await vault.create(db)
    async with new_cluster("a", "b", "empty") as nodes:
        vault.restore(nodes["a"], 1)
        vault.restore(nodes["b"], 2)
        with trio.move_on_after(8):
            await nodes.start()
        assert nodes.running == []


@pytest.mark.long
async def test_a_recovered_node_serves_expels_old_members_and_grows_again(nodes):
    expected = await lose_cluster(nodes)
    plan = recover_node(nodes["n1"])
    assert plan.removed == ["n2", "n3"]
    absent = [one.id.topic for one in plan.partitions if one.condition is Condition.ABSENT]
    assert absent == ["single", "single"]
    await nodes["n1"].start()
    for name in plan.removed:
        nodes[name].launch()
    for name in plan.removed:
        assert isinstance((await nodes[name].failure())[0], RemovedFromCluster)
    async with nodes.library() as db:
        assert await drain(db) == []
        await publish(db, "new", topic="single")
        await db.create_topic("t", 3)
        await join(nodes, db, "n4")
        await join(nodes, db, "n5")
        await trio.sleep(12)
        await nodes["n1"].kill()
        assert await pending(db) == expected


@pytest.mark.long
async def test_a_survivor_that_lost_a_log_serves_the_rest(nodes):
    expected = await lose_cluster(nodes)
    node = nodes["n1"]
    directory = f"{DATA_DIR}/partitions/1-0"
    empty_journal(node.disk)
    node.disk.damage(f"{directory}/{0:020d}.log", 70, b"~")
    with pytest.raises(BackupError, match=f"move {directory} away"):
        recover_node(node)
    node.disk.rename(directory, f"{directory}.given-up")
    node.disk.resize(f"{DATA_DIR}/partitions/1-1/{0:020d}.log", 200)
    found = [one.condition for one in recover_node(node).partitions if one.id.topic == "t"]
    assert found[:2] == [Condition.ABSENT, Condition.INCOMPLETE]
    await node.start()
    async with nodes.library() as db:
        assert set() < (await pending(db)).keys() < expected.keys()
        await publish(db, "new")


@pytest.mark.soak
async def test_recovery_survives_power_cuts(nodes):
    expected = await lose_cluster(nodes)
    node = nodes["n1"]
    original = node.disk
    for n in count(1, 3):
        node.disk = original.copy()
        node.views.discard()
        with plan_recovery(node.environment(), DATA_DIR) as plan, suppress(OSError, LogFailed):
            node.disk.cut_power_at(n)
            recover(node.environment(), plan)
        if node.disk.armed:
            break
        node.disk.crash(Random(n))
        if node.disk.exists(f"{DATA_DIR}/{RECOVERING.name}"):
            with pytest.raises(ConfigError, match="run it again"):
                await node.start()
        recover_node(node)
        await node.start()
        async with nodes.library() as db:
            assert await pending(db) == expected
        await node.kill()
    assert n > 10


async def test_running_and_standalone_nodes_are_not_recovered(autojump_clock):
    async with cluster(autojump_clock, "n1") as nodes:
        with pytest.raises(Locked):
            recover_node(nodes["n1"])
    async with source(autojump_clock) as (node, _, _):
        with pytest.raises(BackupError, match="needs no recovery"):
            recover_node(node)


async def test_a_backup_keeps_the_controls_of_groups(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        await db.create_group("t", "g", mode="fair")
        await db.update_group("t", "g", rate=2.5, max_attempts=2)
        controls = await db.pause_group("t", "g", reason="incident")
        await vault.create(db)
    async with vault.restored() as new:
        assert [(g.mode, g.controls) for g in await new.groups("t")] == [("fair", controls)]


@pytest.mark.long
async def test_a_rebuild_shows_its_progress_and_delays_in_sync(autojump_clock, caplog, monkeypatch):
    async with source(autojump_clock, 1) as (_, db, vault):
        for number in range(4):
            await publish(db, f"far{number}", 100, size=3000)
        await vault.create(db)
    monkeypatch.setattr(rebuild, "_LOGGED_BYTES", 1)
    caplog.set_level("INFO", rebuild.logger.name)
    async with new_cluster("a") as nodes:
        vault.restore(node := nodes["a"])
        with node.threads.held("_read_batch"):
            await nodes.start()
            async with nodes.library() as db:
                with pytest.raises(Overloaded, match="rebuilding its views, 0% done"):
                    await db.count_pending("t")
                assert "rebuilding" in {one.kind for one in (await db.cluster.status()).notices}
            assert not node.node._health.in_sync()
        await until(node.node._health.in_sync, 10)
    assert "partition t/0: rebuilding its views" in caplog.text
