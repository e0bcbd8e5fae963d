"""A store from before the previous release opens whole. Real old stores: `make released`."""

from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest
import trio

from chronosdb.node.backup.repository import Repository
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.metadata import upgrade
from chronosdb.node.metadata.migration import ClusterMigration
from chronosdb.raft import LATEST_LEVEL, OLDEST_LEVEL
from chronosdb.raft.offline import read_view
from chronosdb.wal import DiskFull
from tests.node.backup.support import restore, source
from tests.support.feature_levels import DATA, NAMES, age, aged, install, pinned_level
from tests.support.in_cluster import cluster
from tests.support.in_process import broker

IDS = ["a", "b", "c", "d"]
OLD = OLDEST_LEVEL - 1


async def fill(store):
    async with store.library() as db:
        await db.create_topic("t", 3)
        for one in IDS:
            await db.publish("t", b"", message_id=one, after="1h")


async def stored(store):
    async with store.library() as db:
        return sorted([one.message_id async for one in db.pending("t")])


@asynccontextmanager
async def old_node(clock, level=OLD, **settings):
    async with broker(clock, **settings) as node:
        await fill(node)
        await node.stop()
        age([node], level)
        yield node


@asynccontextmanager
async def old_cluster(clock, level=OLD, **settings):
    async with cluster(clock, **settings) as nodes:
        await fill(nodes)
        await trio.sleep(1)
        await nodes.stop()
        age(list(nodes.nodes.values()), level)
        yield nodes
        for node in nodes.nodes.values():
            await node.kill()  # Also those that never began to serve.


async def start(nodes, *names):
    for name in names:
        nodes[name].launch()
    for name in names:
        await nodes[name].settled()


def has_registered(node):
    return node.node.mode is not None and node.mode._incarnation > 0


@pytest.fixture
def older_version(monkeypatch):
    """Return a function that launches nodes of a version which serves at any level."""

    def skipped_by_older(method):
        async def run(self, **options):
            if self._finalizer.status().supported_level == LATEST_LEVEL:
                await method(self, **options)

        return run

    for name in ("run", "refuse_old_cluster"):
        monkeypatch.setattr(
            ClusterMigration, name, skipped_by_older(getattr(ClusterMigration, name))
        )

    def launch(level, *nodes):
        for node in nodes:
            install(node, level)
            node.launch()

    return launch


@pytest.mark.parametrize("old", [0, OLD])
@pytest.mark.parametrize(("delay_ms", "level"), [(86_400_000, LATEST_LEVEL), (0, OLDEST_LEVEL)])
async def test_a_standalone_node_migrates_at_its_start(clock, old, delay_ms, level, caplog):
    async with old_node(clock, old, finalize_upgrade_after_ms=delay_ms) as node:
        await node.start()
        assert await stored(node) == IDS
        assert node.node.mode.metadata.view.feature_level == level
        assert pinned_level(node) == level
    assert caplog.text.count("migrating this store") == 1


async def test_a_standalone_node_that_cannot_pin_opens_nothing_and_says_why(clock, monkeypatch):
    def full(*_):
        raise DiskFull("no space")

    async with old_node(clock) as node:
        monkeypatch.setattr(upgrade, "pin_level", full)
        with pytest.raises(ConfigError, match=r"cannot upgrade the data directory: .* free some"):
            await node.start()
        assert pinned_level(node) == OLD


@pytest.mark.long
async def test_a_power_cut_at_any_disk_call_of_a_standalone_migration_loses_nothing(clock):
    for n in count(1):
        async with old_node(clock, finalize_upgrade_after_ms=0) as node:
            node.disk.cut_power_at(n)
            reached = not await node.survives(node.start())
            await node.crash(Random(n))
            assert pinned_level(node) >= read_view(node.disk, DATA.raft).feature_level
            await node.start()
            assert await stored(node) == IDS
        if not reached:
            break
    assert n > 10


@pytest.mark.long
@pytest.mark.parametrize("old", [0, OLD])
async def test_a_cluster_that_was_stopped_whole_migrates(clock, old, caplog):
    async with old_cluster(clock, old) as nodes:
        await nodes.start()
        assert await stored(nodes) == IDS
        assert {node.view.feature_level for node in nodes.running} == {OLDEST_LEVEL}
        assert set(map(pinned_level, nodes.running)) == {OLDEST_LEVEL}
    assert "rolled back" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("first", [1, 2, 3])
async def test_a_power_cut_at_any_disk_call_of_a_cluster_migration_loses_nothing(
    clock, first, caplog
):
    for n in count(first, 3):
        async with old_cluster(clock, 0, seed=n) as nodes:
            victim = nodes[NAMES[n // 3 % 3]]
            victim.disk.cut_power_at(n)
            for node in nodes.nodes.values():
                node.launch()
            with trio.fail_after(60):
                while not (victim.died or has_registered(victim)):  # noqa: ASYNC110
                    await trio.sleep(0.01)
            reached = victim.died and not has_registered(victim)
            for node in nodes.nodes.values():
                await node.kill()
            await nodes.start()
            assert await stored(nodes) == IDS
        if not reached:
            break
    assert n > 20
    assert "rolled back" not in caplog.text


@pytest.mark.long
async def test_a_node_that_is_gone_for_good_can_be_removed_afterwards(clock):
    async with old_cluster(clock) as nodes:
        await start(nodes, "n1", "n2")
        async with nodes.library() as db:
            while await db.cluster.remove("n3", force=True):  # noqa: ASYNC110
                await trio.sleep(1)
            assert (await db.cluster.finalize_upgrade()).feature_level == LATEST_LEVEL
        assert await stored(nodes) == IDS


@pytest.mark.long
@pytest.mark.parametrize("old", [0, OLD])
async def test_a_node_that_starts_late_pins_the_level_and_is_trusted(clock, old, caplog):
    async with old_cluster(clock, old) as nodes:
        await start(nodes, "n1", "n2")
        await nodes["n3"].start()
        assert pinned_level(nodes["n3"]) == OLDEST_LEVEL
    assert "rolled back" not in caplog.text


@pytest.mark.long
async def test_watermarks_that_are_lost_after_the_migration_are_missed(clock, caplog):
    async with cluster(clock) as nodes:  # No topic, so that the fences are no evidence.
        await nodes.stop()
        age(list(nodes.nodes.values()), 0)
        await nodes.start()
        await nodes["n3"].stop()
        nodes["n3"].disk.unlink(DATA.watermarks)
        await nodes["n3"].start()
    assert f"{DATA.watermarks} is missing" in caplog.text


@pytest.mark.long
async def test_a_minority_changes_nothing(clock):
    async with old_cluster(clock) as nodes:
        nodes["n1"].launch()
        await trio.sleep(60)
        assert not nodes["n1"].serves
        assert pinned_level(nodes["n1"]) == OLD


@pytest.mark.long
@pytest.mark.parametrize("running", [OLD, OLDEST_LEVEL])
async def test_a_rolling_upgrade_is_refused_before_it_changes_anything(
    clock, older_version, running
):
    async with old_cluster(clock) as nodes:
        older_version(running, nodes["n2"], nodes["n3"])
        await trio.sleep(5)
        with (
            trio.fail_after(5),
            pytest.raises(ConfigError, match=r"runs on n.*Stop every node.*in turn to 0\.12\.0"),
        ):
            await nodes["n1"].start()
        assert {pinned_level(node) for node in nodes.nodes.values()} == {OLD}
        assert read_view(nodes["n1"].disk, DATA.raft).feature_level == OLD


@pytest.mark.long
@pytest.mark.parametrize("running", [OLD, OLDEST_LEVEL])
async def test_a_majority_does_not_migrate_beside_a_node_of_an_older_version(
    clock, older_version, running
):
    async with old_cluster(clock) as nodes:
        older_version(running, nodes["n3"])
        nodes["n1"].launch()
        nodes["n2"].launch()
        await trio.sleep(10)
        for name in ("n1", "n2"):
            assert nodes[name].died
            [error] = await nodes[name].failure()
            assert "an older version runs on n3" in str(error)
        assert {pinned_level(node) for node in nodes.nodes.values()} == {OLD}


async def test_an_old_backup_is_restored_at_the_newest_level(clock, monkeypatch):
    async with source(clock, 1) as (node, db, vault):
        await db.publish("t", b"", message_id="a", after="1h")
        await vault.create(db)
        read = Repository.metadata
        monkeypatch.setattr(Repository, "metadata", lambda *given: aged(read(*given), 0))
        await restore(node, vault)
        assert await stored(node) == ["a"]
        assert node.node.mode.metadata.view.feature_level == LATEST_LEVEL
