"""The feature level rises only when every node supports it. Real versions: `make upgrade-test`."""

from collections import Counter
from dataclasses import fields, replace

import pytest
import trio

from chronosdb.client import Conflict, Timeout
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.identity import read_identity
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.raft import (
    LATEST_LEVEL,
    TOPIC_SETTINGS,
    CreateTopic,
    PutClusterSettings,
    UpdateTopic,
)
from chronosdb.raft.machine.encoding import _OPS
from chronosdb.raft.machine.features import COMMAND_LEVELS, required_level
from chronosdb.wal import DataDir
from tests.support.feature_levels import NAMES, install, mixed, roll
from tests.support.in_process import DATA_DIR, broker


def levels(nodes):
    return {node.view.feature_level for node in nodes.running}


def test_a_new_command_or_argument_needs_a_level():
    base = [command for command, _ in _OPS.values() if command not in COMMAND_LEVELS]
    assert len(base) == 23
    assert sum(len(fields(command)) for command in base) == 51


def test_a_new_topic_setting_needs_a_level_that_is_not_released():
    """A released level never gains a setting. Count a new one under its new level."""
    commands = [CreateTopic("t", 1, {name: 1}) for name in TOPIC_SETTINGS]
    assert Counter(map(required_level, commands)) == {0: 12, 2: 24, 3: 1}


@pytest.mark.long
async def test_a_new_cluster_starts_finalized_and_refuses_an_old_peer(autojump_clock, caplog):
    async with mixed(autojump_clock, old=["n3"], started=["n1", "n2"]) as nodes:
        assert levels(nodes) == {LATEST_LEVEL}
        nodes["n3"].launch()
        await trio.sleep(4)
        assert not nodes["n3"].view.nodes
        assert "node n3 supports only level 0" in caplog.text
        await nodes["n3"].kill()


@pytest.mark.long
async def test_an_old_node_blocks_finalizing_and_new_commands(autojump_clock):
    async with (
        mixed(autojump_clock, old=["n1"], finalize_upgrade_after_ms=1) as nodes,
        nodes.library() as db,
    ):
        await db.create_topic("t")
        await trio.sleep(11)
        with pytest.raises(Conflict, match="n1 runs an older version"):
            await db.cluster.finalize_upgrade()
        with pytest.raises(Conflict, match="updating a topic needs feature level 1"):
            await db.update_topic("t", max_attempts=1)
        with pytest.raises(Conflict, match="needs feature level 1"):
            await nodes["n2"].mode.metadata.submit(UpdateTopic("t", 1, {}, {}))
        assert levels(nodes) == {0}


@pytest.mark.long
async def test_an_old_node_does_not_pass_an_upgrade_off_as_finalized(autojump_clock):
    async with (
        mixed(autojump_clock, old=["n1"], level=4) as nodes,
        nodes.library() as db,  # It asks n1 first.
    ):
        await trio.sleep(3)
        assert (await db.cluster.upgrade_status()).blockers
        with pytest.raises(Conflict, match="still have to be upgraded: n1"):
            await db.cluster.finalize_upgrade()


@pytest.mark.long
async def test_a_machine_is_recorded_once_the_upgrade_is_finalized(autojump_clock):
    async with (
        mixed(autojump_clock, old=["n1"], level=4, machine="m") as nodes,
        nodes.library() as db,
    ):
        assert {node.machine for node in (await db.cluster.status()).nodes} == {""}
        with pytest.raises(Conflict, match="needs feature level 5"):
            await db.cluster.add("n4", "n4:9001", machine="m")
        await roll(nodes, "n1")
        await db.cluster.finalize_upgrade()
        await db.cluster.add("n4", "n4:9001", machine="m")
        await trio.sleep(1)
        assert [node.machine for node in (await db.cluster.status()).nodes] == ["m"] * 4


@pytest.mark.long
async def test_replication_can_change_before_finalizing(autojump_clock):
    async with mixed(autojump_clock, old=["n1"]) as nodes, nodes.library() as db:
        for name in ("t", "t.dlq"):
            await db.create_topic(name, replication=1)
        await db.cluster.set_replication("t", 2)
        assert (await db.topic("t.dlq")).settings == {"replication": 2}


@pytest.mark.long
async def test_an_unreachable_node_blocks_finalizing(autojump_clock):
    """The node could come back with the old version."""
    async with mixed(autojump_clock, old=["n3"]) as nodes, nodes.library() as db:
        await roll(nodes, "n3")
        await nodes["n3"].kill()
        await trio.sleep(5)
        with pytest.raises(Conflict, match="n3 is unreachable"):
            await db.cluster.finalize_upgrade()


@pytest.mark.long
async def test_every_node_refuses_a_rollback_before_the_level_is_committed(
    autojump_clock, monkeypatch
):
    async def interrupted(_, _level):
        raise Timeout("interrupted")

    async with mixed(autojump_clock, old=["n3"], finalize_upgrade_after_ms=0) as nodes:
        await roll(nodes, "n3")
        monkeypatch.setattr(Finalizer, "_commit", interrupted)
        with pytest.raises(Timeout, match="interrupted"):
            await nodes.any.mode._finalizer.finalize()
        for node in nodes.running:
            await node.kill()
            with pytest.raises(ConfigError, match=f"has format {LATEST_LEVEL + 1}"):
                read_identity(replace(node.environment(), supported_level=0), DataDir(DATA_DIR))
        monkeypatch.undo()
        await nodes.start()
        await trio.sleep(6)
        assert levels(nodes) == {LATEST_LEVEL}


@pytest.mark.long
async def test_a_cluster_finalizes_by_itself_after_the_delay(autojump_clock):
    async with mixed(autojump_clock, old=["n3"], finalize_upgrade_after_ms=15_000) as nodes:
        await roll(nodes, "n3")
        await trio.sleep(8)
        assert levels(nodes) == {0}
        await trio.sleep(16)
        assert levels(nodes) == {LATEST_LEVEL}


@pytest.mark.long
@pytest.mark.parametrize("old", range(LATEST_LEVEL))
async def test_a_cluster_finalizes_from_every_released_level(autojump_clock, old):
    async with mixed(autojump_clock, NAMES, level=old) as nodes, nodes.library() as db:
        await roll(nodes, "n1", "n2")
        with pytest.raises(Conflict, match="n3 runs an older version"):
            await nodes["n1"].mode._finalizer.finalize()
        assert levels(nodes) == {old}
        await roll(nodes, "n3")
        assert (await db.cluster.finalize_upgrade()).feature_level == LATEST_LEVEL
        for node in nodes.running:
            with pytest.raises(ConfigError, match="has format"):
                read_identity(replace(node.environment(), supported_level=old), DataDir(DATA_DIR))


@pytest.mark.parametrize("old", range(LATEST_LEVEL))
@pytest.mark.parametrize("delay_ms", [86_400_000, 0])
async def test_a_standalone_node_finalizes_at_start_unless_disabled(autojump_clock, delay_ms, old):
    level = LATEST_LEVEL if delay_ms else old
    async with broker(autojump_clock, start=False, finalize_upgrade_after_ms=delay_ms) as node:
        install(node, old)
        await node.start()
        await roll({"only": node}, "only")
        async with node.library() as db:
            assert (await db.cluster.upgrade_status()).feature_level == level
            assert (await db.cluster.finalize_upgrade()).feature_level == LATEST_LEVEL


async def test_the_level_never_decreases(autojump_clock):
    async with broker(autojump_clock) as node:
        metadata = node.node.mode.metadata
        await metadata.submit(PutClusterSettings({"feature_level": 0}))
        assert metadata.view.feature_level == LATEST_LEVEL
