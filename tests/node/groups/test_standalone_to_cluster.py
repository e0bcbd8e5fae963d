"""Growing a standalone node into a cluster while consumers keep running."""

import pytest
import trio

from chronosdb.client import Client, Conflict
from chronosdb.node.configuration.config import Address
from tests.support.in_cluster import Cluster, unstarted_cluster
from tests.support.waiting import until

PARTITIONS = 4
_FIRST = (("n1", Address("n1", 9001)),)


async def start_standalone(nodes: Cluster) -> None:
    for name in ("initial_cluster", "peer_listen", "cluster_secret_file"):
        del nodes["n1"].settings[name]
    await nodes["n1"].start()


async def restart_as_cluster(nodes: Cluster) -> None:
    """Restart n1 as the first node of a cluster, as docs/machines.md describes."""
    n1 = nodes["n1"]
    await n1.stop()
    n1.settings |= {
        "initial_cluster": _FIRST,
        "peer_listen": Address("n1", 9001),
        "cluster_secret_file": "/secret",
    }
    await n1.start()


async def grow(nodes: Cluster, db: Client) -> None:
    """Add n2 and n3, and wait until topic "t" has three in-sync replicas."""
    n1 = nodes["n1"]
    for name in ("n2", "n3"):
        await db.cluster.add(name, f"{name}:9001")
        node = nodes[name]
        del node.settings["initial_cluster"]
        node.settings |= {"join": _FIRST, "cluster_name": n1.mode.cluster_id}
        await node.start()
    await db.cluster.set_replication("t", 3)
    await until(lambda: not any(len(isr) < 3 for isr in n1.view.topics["t"].isrs), 60)


@pytest.mark.long
async def test_an_existing_consumer_becomes_one_member_on_all_nodes(clock):  # noqa: ARG001
    async with unstarted_cluster(idle_timeout_ms=24 * 3_600_000) as nodes:
        await start_standalone(nodes)
        async with nodes.library() as db:
            await db.create_topic("t", partitions=PARTITIONS)
            async with db.consume("t", group="g") as events:
                await restart_as_cluster(nodes)
                await grow(nodes, db)
                await db.cluster.transfer("n2", topic="t", partition=1)
                while (await nodes.wait_for_leaders()).leaders[1] != "n2":  # noqa: ASYNC110 - no event to wait for
                    await trio.sleep(0.1)
                await trio.sleep(1)
                for number in range(4 * PARTITIONS):
                    await db.publish("t", b"", message_id=f"e{number}")
                    with trio.fail_after(2):
                        await (await anext(events)).ack()


async def test_creating_an_existing_standalone_topic_still_succeeds(clock):  # noqa: ARG001
    """Applications create their topics at every start, usually without a replication factor."""
    async with unstarted_cluster("n1") as nodes:
        await start_standalone(nodes)
        async with nodes.library() as db:
            made = await db.create_topic("t", partitions=2, max_attempts=3)
            await restart_as_cluster(nodes)
            assert (
                await db.create_topic("t", partitions=2, max_attempts=3)
            ).settings == made.settings
            with pytest.raises(Conflict):
                await db.create_topic("t", partitions=2)
            await db.cluster.set_replication("t", 1)
            await db.create_topic("t", partitions=2, max_attempts=3)
