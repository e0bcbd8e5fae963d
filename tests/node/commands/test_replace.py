"""A lost disk is replaced at the same address and with the same settings."""

import pytest
import trio

from chronosdb.client.cli.exits import Failure
from chronosdb.node.commands.replace import check_replaceable, exchange
from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.datadir.replacement import prepare, unused_directory
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.memory_disk import MemoryDisk
from tests.support.in_cluster import SECRET, cluster

pytestmark = pytest.mark.long


@pytest.fixture
async def nodes(clock):
    async with cluster(clock) as nodes:
        await trio.sleep(10)  # The nodes record their directory ids after they have started.
        yield nodes


@pytest.fixture
async def db(nodes):
    async with nodes.library() as db:
        await db.create_topic("t", 3)
        await db.publish("t", b"", message_id="a", after="1d")
        yield db


async def lose_disk(node):
    await node.kill()
    node.views.discard()
    node.disk = MemoryDisk()
    node.disk.write_file_atomic("/secret", SECRET)


async def replace(node, db, *, force=False, is_interrupted=False, **settings):
    config = Config(data_dir=DATA_DIR, **node.settings | settings)
    with unused_directory(node.disk, DATA_DIR):
        status = await check_replaceable(config, db, force=force)
        successor = await exchange(config, status, print, db)
        if not is_interrupted:
            prepare(node.environment(), config, successor)


async def assert_whole(db, successor):
    await trio.sleep(30)
    status = await db.cluster.status()
    assert [node.name for node in status.nodes] == ["n1", successor, "n3"]
    assert [node.machine_name for node in status.nodes] == ["n1", "n2", "n3"]
    assert all(node.votes and node.copies == status.partitions for node in status.nodes)
    assert status.problems == []
    assert (await db.get("t", "a")).state == "pending"


@pytest.mark.soak
async def test_a_machine_is_replaced_again_and_again(nodes, db):
    node = nodes.nodes["n2"]
    for successor in ("n2.1", "n2.1-2"):
        await lose_disk(node)
        await replace(node, db)
        await node.start()
        await assert_whole(db, successor)


async def test_the_files_of_a_refused_start_are_no_obstacle(nodes, db):
    node = nodes.nodes["n2"]
    await lose_disk(node)
    with pytest.raises(RemovedFromCluster, match="chronos cluster replace"):
        await node.start()
    await replace(node, db)
    await node.start()
    await assert_whole(db, "n2.1")


async def test_an_interrupted_replacement_can_be_repeated(nodes, db):
    node = nodes.nodes["n2"]
    await lose_disk(node)
    await replace(node, db, is_interrupted=True)
    await replace(node, db)
    await node.start()
    await assert_whole(db, "n2.1-2")


async def test_the_old_disk_stays_out(nodes, db):
    node = nodes.nodes["n2"]
    old_disk = node.disk
    await lose_disk(node)
    await replace(node, db)
    node.disk = old_disk
    with pytest.raises(RemovedFromCluster):
        await node.start()


async def test_a_directory_with_data_is_refused(nodes):
    node = nodes.nodes["n2"]
    await node.stop()
    with pytest.raises(ConfigError, match="holds a node's data"):
        await replace(node, None)


async def test_a_running_machine_is_refused_even_with_force(nodes, db):
    with pytest.raises(Failure, match="n2 is still running"):
        await check_replaceable(Config(**nodes.nodes["n2"].settings), db, force=True)


async def test_the_only_copy_of_a_partition_is_given_up_only_with_force(nodes, db):
    await db.create_topic("single", 3, replication=1)
    node = nodes.nodes["n2"]
    await lose_disk(node)
    with pytest.raises(Failure, match="without a leader"):
        await replace(node, db)
    await replace(node, db, force=True)
    await node.start()
    await trio.sleep(30)
    assert (await db.cluster.status()).leaderless == 0


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"cluster_name": "other"}, "not of 'other'"),
        ({"peer_advertise": Address("n3", 9001)}, "belongs to node n3"),
    ],
)
async def test_the_settings_of_another_cluster_or_machine_are_refused(nodes, db, settings, says):
    await lose_disk(nodes.nodes["n2"])
    with pytest.raises(Failure, match=says):
        await replace(nodes.nodes["n2"], db, **settings)
