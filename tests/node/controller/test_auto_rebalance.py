"""With `auto_rebalance`, a new node gets its share without an operator."""

import pytest
import trio

from chronosdb.node.configuration.config import Address
from chronosdb.node.controller.reassignment_plan import replica_count
from tests.support.in_cluster import Node, cluster
from tests.support.machines import SECRET


async def join(nodes):
    async with nodes.library() as db:
        await db.cluster.add("n4", "n4:9001")
    settings = nodes["n1"].settings | {
        "node_id": "n4",
        "listen": Address("n4", 9000),
        "peer_listen": Address("n4", 9001),
        "cluster_name": "c",
    }
    settings["join"] = settings.pop("initial_cluster")
    nodes.nodes["n4"] = node = Node(nodes, "n4", settings, 4)
    node.disk.write_file_atomic("/secret", SECRET)
    await node.start()


async def replicas_soon(nodes):
    await trio.sleep(20)
    return [replica_count(nodes.any.view, name) for name in nodes.nodes]


@pytest.mark.long
async def test_by_default_a_new_node_gets_nothing(clock):
    async with cluster(clock, cluster_name="c") as nodes:
        await nodes.topic(partitions=4)
        await join(nodes)
        assert await replicas_soon(nodes) == [4, 4, 4, 0]


@pytest.mark.long
async def test_a_new_node_gets_its_share_once_all_nodes_are_up(clock):
    async with cluster(clock, cluster_name="c", auto_rebalance=True) as nodes:
        await nodes.topic(partitions=4)
        await join(nodes)
        controller = await nodes.raft_leader()
        await controller.stop()
        assert await replicas_soon(nodes) == [4, 4, 4, 0]
        await controller.start()
        assert await replicas_soon(nodes) == [3, 3, 3, 3]


@pytest.mark.long
async def test_a_new_controller_leaves_an_operators_choice_of_leaders(clock):
    async with cluster(clock, auto_rebalance=True) as nodes, nodes.library() as db:
        await nodes.topic(partitions=3)
        for partition in range(3):
            await db.cluster.transfer("n2", topic="t", partition=partition)
        controller = await nodes.raft_leader()
        await controller.stop()
        await controller.start()
        await trio.sleep(20)
        assert nodes.any.view.topics["t"].leaders == ("n2",) * 3
