"""The feature level rises only when every node supports it. Real versions: `make upgrade-test`."""

from collections import Counter
from dataclasses import fields, replace

import pytest
import trio

from chronosdb.client import Conflict, Timeout
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.identity import read_identity
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.node.peers.fanout_messages import ForwardPublish
from chronosdb.raft import (
    LATEST_LEVEL,
    OLDEST_LEVEL,
    TOPIC_SETTINGS,
    CreateTopic,
    PutClusterSettings,
    UpdateTopic,
)
from chronosdb.raft.machine.encoding import _OPS
from chronosdb.raft.machine.features import COMMAND_LEVELS, required_level
from chronosdb.wal import DataDir
from chronosdb.wire import limits, topic_settings
from chronosdb.wire import messages as m
from tests.support.feature_levels import NAMES, install, mixed, roll
from tests.support.http_api import Api
from tests.support.in_cluster import unstarted_cluster
from tests.support.in_process import DATA_DIR, broker


def levels(nodes):
    return {node.view.feature_level for node in nodes.running}


def test_a_new_command_or_argument_needs_a_level():
    base = [command for command, _ in _OPS.values() if command not in COMMAND_LEVELS]
    assert len(base) == 39
    assert sum(len(fields(command)) for command in base) == 104


def test_a_new_topic_setting_needs_a_level_that_is_not_released():
    """A released level never gains a setting. Count a new one under its new level."""
    commands = [CreateTopic("t", 1, {name: 1}) for name in TOPIC_SETTINGS]
    assert Counter(map(required_level, commands)) == {OLDEST_LEVEL: 37}


@pytest.mark.long
@pytest.mark.usefixtures("clock")
async def test_a_new_cluster_starts_finalized_and_refuses_an_old_peer(caplog):
    async with unstarted_cluster(*NAMES, bootstrap="majority") as nodes:
        install(nodes["n3"], OLDEST_LEVEL)
        nodes["n1"].launch()
        await nodes["n2"].start()
        await nodes["n1"].settled()
        assert levels(nodes) == {LATEST_LEVEL}
        nodes["n3"].launch()
        await trio.sleep(4)
        assert not nodes["n3"].view.nodes
        assert f"node n3 supports only level {OLDEST_LEVEL}" in caplog.text
        await nodes["n3"].kill()


@pytest.mark.long
async def test_an_old_node_blocks_finalizing(autojump_clock):
    async with (
        mixed(autojump_clock, old=["n1"], finalize_upgrade_after_ms=1) as nodes,
        nodes.library() as db,
    ):
        await db.create_topic("t")
        await trio.sleep(11)
        with pytest.raises(Conflict, match="still have to be upgraded: n1"):
            await db.cluster.finalize_upgrade()
        assert levels(nodes) == {OLDEST_LEVEL}


def new_command(monkeypatch):
    monkeypatch.setitem(COMMAND_LEVELS, UpdateTopic, LATEST_LEVEL)


def new_setting(monkeypatch):
    setting = replace(topic_settings.ALL["max_attempts"], level=LATEST_LEVEL)
    monkeypatch.setitem(topic_settings.ALL, "max_attempts", setting)


def new_request(monkeypatch):
    monkeypatch.setattr(m.UpdateTopic, "level", LATEST_LEVEL)


@pytest.mark.long
@pytest.mark.parametrize("add", [new_command, new_setting, new_request])
async def test_what_a_level_adds_waits_until_it_is_finalized(autojump_clock, monkeypatch, add):
    add(monkeypatch)
    async with mixed(autojump_clock, old=[]) as nodes, nodes.library() as db:
        await db.create_topic("t")
        with pytest.raises(Conflict, match=f"needs feature level {LATEST_LEVEL}, but the cluster"):
            await db.update_topic("t", max_attempts=1)
        await db.cluster.finalize_upgrade()
        await db.update_topic("t", max_attempts=1)


@pytest.mark.long
async def test_a_new_peer_request_is_not_forwarded_before_its_level(autojump_clock, monkeypatch):
    monkeypatch.setattr(ForwardPublish, "level", LATEST_LEVEL)
    async with mixed(autojump_clock, old=[]) as nodes:
        leader = (await nodes.topic(partitions=1)).leaders[0]
        api = Api(next(node for node in nodes.running if node.name != leader))
        assert (
            "needs feature level" in (await api.post("/topics/t/events", 409, payload=""))["detail"]
        )


@pytest.mark.long
@pytest.mark.usefixtures("clock")
async def test_a_cluster_that_is_founded_beside_an_old_node_has_its_level():
    async with unstarted_cluster(*NAMES) as nodes:
        install(nodes["n3"], OLDEST_LEVEL)
        await nodes.start()
        assert levels(nodes) == {OLDEST_LEVEL}


def test_the_client_and_the_node_agree_on_the_oldest_level():
    assert limits.OLDEST_LEVEL == OLDEST_LEVEL


@pytest.mark.long
async def test_an_old_node_does_not_pass_an_upgrade_off_as_finalized(autojump_clock):
    async with (
        mixed(autojump_clock, old=["n1"]) as nodes,
        nodes.library() as db,  # It asks n1 first.
    ):
        await trio.sleep(3)
        assert (await db.cluster.upgrade_status()).blockers
        with pytest.raises(Conflict, match="still have to be upgraded: n1"):
            await db.cluster.finalize_upgrade()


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
                read_identity(
                    replace(node.environment(), supported_level=OLDEST_LEVEL), DataDir(DATA_DIR)
                )
        monkeypatch.undo()
        await nodes.start()
        await trio.sleep(6)
        assert levels(nodes) == {LATEST_LEVEL}


@pytest.mark.long
async def test_a_cluster_finalizes_by_itself_after_the_delay(autojump_clock):
    async with mixed(autojump_clock, old=["n3"], finalize_upgrade_after_ms=15_000) as nodes:
        await roll(nodes, "n3")
        await trio.sleep(8)
        assert levels(nodes) == {OLDEST_LEVEL}
        await trio.sleep(16)
        assert levels(nodes) == {LATEST_LEVEL}


@pytest.mark.long
async def test_a_cluster_finalizes_from_the_previous_release(autojump_clock):
    old = OLDEST_LEVEL
    async with mixed(autojump_clock, NAMES) as nodes, nodes.library() as db:
        await roll(nodes, "n1", "n2")
        with pytest.raises(Conflict, match="n3 runs an older version"):
            await nodes["n1"].mode._finalizer.finalize()
        assert levels(nodes) == {old}
        await roll(nodes, "n3")
        assert (await db.cluster.finalize_upgrade()).feature_level == LATEST_LEVEL
        for node in nodes.running:
            with pytest.raises(ConfigError, match="has format"):
                read_identity(replace(node.environment(), supported_level=old), DataDir(DATA_DIR))


@pytest.mark.parametrize("delay_ms", [86_400_000, 0])
async def test_a_standalone_node_finalizes_at_start_unless_disabled(autojump_clock, delay_ms):
    old = OLDEST_LEVEL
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
