"""Voter changes and peer discovery while nodes are down or have moved."""

from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.node.configuration.config import Address
from chronosdb.wire.errors import ChronosError
from tests.node.controller.support import latecomer, until_healthy
from tests.support.in_cluster import Cluster, cluster

pytestmark = pytest.mark.long


async def test_a_voter_needed_for_the_majority_cannot_be_removed(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.cluster.add("n4", "n4:9001")
        await latecomer(nodes, "n4").start()
        await until_healthy(db, 4)
        await nodes["n3"].kill()
        await trio.sleep(5)
        with pytest.raises(ChronosError, match="n3"):
            await db.cluster.remove("n1")
        await db.create_topic("t", 1, replication=2)
        await db.publish("t", b"x")
        with trio.fail_after(120):
            while await db.cluster.remove("n3", force=True):  # noqa: ASYNC110 - as an operator does
                await trio.sleep(0.2)
            while len(nodes["n2"].view.voters) < 3:  # noqa: ASYNC110 - no event to wait on
                await trio.sleep(0.2)
            while await db.cluster.remove("n1"):  # noqa: ASYNC110
                await trio.sleep(0.2)
        await nodes["n1"].end_process()
        await db.publish("t", b"y")


@pytest.mark.soak
async def test_a_non_voter_rejoins_after_all_its_peers_were_replaced(clock: MockClock) -> None:
    new = ("n5", "n6", "n7")
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.cluster.add("n4", "n4:9001")
        await latecomer(nodes, "n4").start()
        await until_healthy(db, 4)
        await nodes["n4"].stop()
        await _replace(nodes, db, ("n1", "n2", "n3"), new)
        nodes["n4"].settings |= {"join": tuple((name, Address(name, 9001)) for name in new)}
        nodes["n4"].launch()
        with trio.fail_after(60):
            await nodes["n4"].settled()


@pytest.mark.soak
async def test_an_initial_voter_rejoins_after_all_its_peers_were_replaced(clock: MockClock) -> None:
    first = ("n1", "n2", "n3", "n4", "n5")
    new = ("n6", "n7", "n8", "n9")
    async with cluster(clock, *first) as nodes, nodes.library() as db:
        await until_healthy(db, 5)
        await nodes["n1"].stop()
        await _replace(nodes, db, first[1:], new)
        del nodes["n1"].settings["initial_cluster"]
        nodes["n1"].settings |= {
            "join": tuple((name, Address(name, 9001)) for name in new),
            "cluster_name": nodes["n6"].mode.cluster_id,
        }
        nodes["n1"].launch()
        with trio.fail_after(60):
            await nodes["n1"].settled()


async def test_wrong_join_addresses_can_be_corrected(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.cluster.add("n4", "n4:9001")
        right = latecomer(nodes, "n4").settings["join"]
        nodes["n4"].settings["join"] = tuple((name, Address(name, 9009)) for name, _ in right)
        nodes["n4"].launch()
        await trio.sleep(30)
        await nodes["n4"].kill()
        nodes["n4"].settings["join"] = right
        nodes["n4"].launch()
        with trio.fail_after(60):
            await nodes["n4"].settled()


async def test_a_cluster_reconnects_after_all_addresses_change(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await until_healthy(db, 3)
        await trio.sleep(20)  # by then each has noted where the others are
        name = nodes["n1"].mode.cluster_id
        places = tuple((node, Address(node, 9500)) for node in nodes.nodes)
        await nodes.stop()
        for node, place in places:
            del nodes[node].settings["initial_cluster"]
            nodes[node].settings |= {"cluster_name": name, "peer_listen": place, "join": places}
            nodes[node].launch()
        with trio.fail_after(60):
            for node, _ in places:
                await nodes[node].settled()
        await until_healthy(db, 3)


@pytest.mark.parametrize("dead", [False, True])
async def test_three_nodes_vote_as_soon_as_a_voter_is_removed(clock, dead):
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.cluster.add("n4", "n4:9001")
        await latecomer(nodes, "n4").start()
        await until_healthy(db, 4)
        if dead:
            await nodes["n3"].kill()
            await trio.sleep(5)
        assert await db.cluster.remove("n3", force=dead) == 0
        assert nodes["n1"].view.voters == ("n1", "n2", "n4")
        if not dead:
            await nodes["n3"].end_process()


async def _replace(nodes: Cluster, db: Client, old: Sequence[str], new: Sequence[str]) -> None:
    """Add the `new` nodes, then remove the `old` ones one by one."""
    for name in new:
        await db.cluster.add(name, f"{name}:9001")
        await latecomer(nodes, name).start()
    async with nodes.library("other") as other:
        for name in old:
            while await other.cluster.remove(name):  # noqa: ASYNC110 - no event to wait on
                await trio.sleep(1)
            await nodes[name].end_process()
            await trio.sleep(10)
