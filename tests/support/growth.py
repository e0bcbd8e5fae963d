"""Grows the node n1 of an unstarted cluster into a cluster, as docs/machines.md describes."""

from chronosdb.client import Client
from chronosdb.node.configuration.config import Address
from tests.support.in_cluster import Cluster
from tests.support.waiting import until

_FIRST = (("n1", Address("n1", 9001)),)


async def start_standalone(nodes: Cluster) -> None:
    for name in ("initial_cluster", "peer_listen", "cluster_secret_file"):
        del nodes["n1"].settings[name]
    await nodes["n1"].start()


async def restart_as_cluster(nodes: Cluster) -> None:
    """Start n1 as the only node of a cluster, after stopping it if it runs."""
    n1 = nodes["n1"]
    if n1 in nodes.running:
        await n1.stop()
    n1.settings |= {
        "initial_cluster": _FIRST,
        "peer_listen": Address("n1", 9001),
        "cluster_secret_file": "/secret",
    }
    await n1.start()


async def add_machines(nodes: Cluster, db: Client, *names: str) -> None:
    for name in names:
        await db.cluster.add(name, f"{name}:9001")
        node = nodes[name]
        del node.settings["initial_cluster"]
        node.settings |= {"join": _FIRST, "cluster_name": nodes["n1"].mode.cluster_id}
        await node.start()


def copies(nodes: Cluster, topic: str) -> set[int]:
    """Return the numbers of in-sync replicas that a topic's partitions have."""
    return set(map(len, nodes.any.view.topics[topic].isrs))


async def until_copied(nodes: Cluster, topic: str, replicas: int) -> None:
    await until(lambda: copies(nodes, topic) == {replicas}, 60)
