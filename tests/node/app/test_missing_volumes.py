"""An empty node never serves beside the cluster that it belonged to (I29)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.datadir.new_store import create_store
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.memory_disk import MemoryDisk
from tests.node.backup.support import Vault, source
from tests.support.in_cluster import Cluster, cluster, unstarted_cluster
from tests.support.in_process import broker


async def empty(node, secret=None):
    await node.kill()
    secret = secret or node.disk.read_file("/secret")
    node.views.discard()
    node.disk = MemoryDisk()
    node.disk.write_file_atomic("/secret", secret)


@asynccontextmanager
async def grown(_clock):
    """Yield a cluster that n1 has founded alone, and n2 has joined."""
    async with trio.open_nursery() as nursery:
        nodes = Cluster(nursery, ("n1", "n2"), 0, {"cluster_name": "shop"})
        first, second = nodes["n2"].settings.pop("initial_cluster")
        nodes["n1"].settings["initial_cluster"] = nodes["n2"].settings["join"] = (first,)
        nodes["n2"].settings["bootstrap"] = "never"
        await nodes["n1"].start()
        async with nodes.library() as db:
            await db.cluster.add("n2", str(second[1]))
        await nodes["n2"].start()
        yield nodes
        assert not nodes["n2"].died
        for node in nodes.nodes.values():
            await node.kill()


@pytest.mark.parametrize("name", ["shop", "another"])
async def test_a_sole_founder_is_stopped_before_it_serves(clock, name):
    async with grown(clock) as nodes:
        await empty(nodes["n1"])
        nodes["n1"].settings["cluster_name"] = name
        for _ in range(2):
            with pytest.raises(RemovedFromCluster, match="mount its volume"):
                await nodes["n1"].start()


async def test_a_founder_that_was_out_of_reach_stops_for_good_when_it_is_reached(clock):
    async with grown(clock) as nodes:
        await empty(nodes["n1"])
        await nodes["n2"].kill()
        await nodes["n1"].start()
        nodes["n2"].launch()
        assert [type(error) for error in await nodes["n1"].failure()] == [RemovedFromCluster]
        await nodes["n1"].kill()
        with pytest.raises(RemovedFromCluster):
            await nodes["n1"].start()


@pytest.mark.long
@pytest.mark.parametrize("why", ["another secret", "restored"])
async def test_a_former_peer_does_not_stop_a_cluster_that_is_new_on_purpose(clock, why):
    async with grown(clock) as nodes:
        async with nodes.library() as db:
            await (vault := Vault()).create(db)
        await empty(nodes["n1"], None if why == "restored" else b"a secret that n2 lacks")
        if why == "restored":
            vault.restore(nodes["n1"])
        await nodes["n1"].start()
        await trio.sleep(5)
        assert nodes["n1"].serves


@pytest.mark.long
@pytest.mark.parametrize(("settings", "serving"), [({"bootstrap": "majority"}, 2), ({}, 0)])
async def test_two_empty_nodes_found_a_cluster_only_by_majority(clock, settings, serving):
    async with cluster(clock, **settings) as nodes:
        await nodes["n1"].kill()
        for name in ("n2", "n3"):
            await empty(nodes[name])
        for name in ("n2", "n3"):
            nodes[name].launch()
        await trio.sleep(10)
        assert len(nodes.running) == serving
        for node in nodes.nodes.values():
            await node.kill()


@pytest.mark.long
async def test_nodes_with_data_need_only_a_majority(clock):
    async with cluster(clock, bootstrap="all") as nodes:
        await nodes["n1"].kill()
        with trio.fail_after(30):
            await nodes["n2"].restart()
        assert len(nodes.running) == 2


async def test_never_refuses_an_empty_directory_but_not_a_restored_one(clock):
    async with source(clock) as (_, db, vault):
        await vault.create(db)
    async with broker(clock, start=False, bootstrap="never") as node:
        for _ in range(2):
            with pytest.raises(ConfigError, match="check that its volume is mounted"):
                await node.start()
        vault.restore(node)
        await node.start()


def initialize(node):
    create_store(node.environment(), Config(data_dir=DATA_DIR, **node.settings))


async def test_never_accepts_a_store_that_was_created_for_it(clock):
    async with broker(clock, start=False, bootstrap="never") as node:
        initialize(node)
        await node.start()
        assert node.serves


async def test_a_store_is_not_created_twice(clock):
    async with broker(clock) as node:
        await node.stop()
        with pytest.raises(ConfigError, match="already has a store"):
            initialize(node)


@pytest.mark.long
@pytest.mark.usefixtures("clock")
async def test_created_stores_found_a_cluster():
    async with unstarted_cluster(bootstrap="never") as nodes:
        for node in nodes.nodes.values():
            initialize(node)
        await nodes.start()
        assert len(nodes.running) == 3


async def test_a_lost_identity_file_is_recovered_from_the_metadata(clock, caplog):
    async with source(clock) as (node, db, _):
        before = await db.cluster.status()
        await node.stop()
        node.disk.unlink(f"{DATA_DIR}/identity")
        await node.start()
        after = await db.cluster.status()
        assert [one.name for one in after.nodes] == [before.answered_by]
        assert after.problems == []
        assert "identity was missing" in caplog.text
