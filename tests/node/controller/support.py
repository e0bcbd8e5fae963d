"""Adding a node to an in-process cluster, and waiting until the cluster is healthy."""

from typing import Any

import trio

from chronosdb.client import Client
from chronosdb.node.configuration.config import Address
from chronosdb.wire import messages as m
from tests.support.in_cluster import Cluster, Node

NAMES = ["n1", "n2", "n3"]


async def state(node: Node, topic: str | None = None) -> m.ClusterReply:
    """Fetch a node's description of the cluster."""
    client = await node.connect()
    reply: m.ClusterReply = await client.call(m.DescribeCluster, topic)
    await client.close()
    return reply


async def until_healthy(db: Client, count: int) -> m.ClusterState:
    """Wait until `count` nodes are alive, and every partition has a leader and a full ISR."""
    with trio.fail_after(60):
        while True:
            found = await db.cluster.status()
            alive = sum(node.state == "alive" for node in found.nodes)
            if alive == count and not found.leaderless and not found.behind and not found.moving:
                return found
            await trio.sleep(0.1)


def latecomer(nodes: Cluster, name: str, **settings: Any) -> Node:
    """Configure a node that joins the cluster, without starting it."""
    joining = {
        "node_id": name,
        "listen": Address(name, 9000),
        "peer_listen": Address(name, 9001),
        "join": tuple((n, Address(n, 9001)) for n in NAMES),
        "cluster_name": nodes.any.mode.cluster_id,
        "cluster_secret_file": "/secret",
        "insecure_i_know": True,
        "idle_timeout_ms": 24 * 3_600_000,
    }
    node = nodes.nodes[name] = Node(nodes, name, joining | settings, seed=99)
    node.disk.write_file_atomic("/secret", b"the secret of the tests")
    return node
