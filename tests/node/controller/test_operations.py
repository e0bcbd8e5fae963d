"""Cluster status and administration on whole in-process nodes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.configuration.config import Address
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound
from tests.node.controller.support import NAMES, latecomer, state, until_healthy
from tests.support.in_cluster import Cluster, cluster
from tests.support.in_process import topic_broker
from tests.support.raw_client import event
from tests.tidy.metrics_page import CLUSTER, documented

pytestmark = pytest.mark.long


@asynccontextmanager
async def machines(clock: MockClock, *names: str) -> AsyncIterator[Cluster]:
    """Provide a cluster's machines, stopped and with empty disks."""
    async with cluster(clock, *names) as nodes:
        await nodes.stop()
        for node in nodes.nodes.values():
            node.disk = MemoryDisk()
            node.disk.write_file_atomic("/secret", b"the secret of the tests")
        yield nodes


async def test_every_node_describes_the_same_cluster(nodes) -> None:
    info = await nodes.topic(partitions=4)
    raft_leader = await nodes.raft_leader()
    await trio.sleep(4)  # allows for a retried enrollment
    for node in nodes.running:
        found = (await state(node)).cluster
        assert found.answered_by == node.name
        assert found.leader == raft_leader.name
        assert found.partitions == 4
        assert found.leaderless == 0
        assert found.behind == 0
        assert found.moving == 0
        assert [one.name for one in found.nodes] == NAMES
        for one in found.nodes:
            assert one.state == "alive"
            assert one.votes is True
            assert one.reached is True
            assert one.copies == 4
            assert one.address == f"{one.name}:9000"
            assert one.peer_address == f"{one.name}:9001"
            assert one.led == info.leaders.count(one.name)
            assert one.silent_ms is not None
            assert one.silent_ms < 1000
            assert one.ahead_ms is not None
            assert abs(one.ahead_ms) < 100


async def test_every_node_reports_replica_placement_and_lag(nodes) -> None:
    info = await nodes.topic(partitions=2)
    for node in nodes.running:
        partitions = (await state(node, "t")).topic
        assert [one.leader for one in partitions] == list(info.leaders)
        for one in partitions:
            assert {copy.node for copy in one.copies} == set(NAMES)
            assert all(copy.in_sync and not copy.leaving for copy in one.copies)
            assert [copy.lag_bytes for copy in one.copies] == [0, 0, 0]
    with pytest.raises(NotFound, match="no topic 'x'"):
        await state(nodes.any, "x")


async def test_status_shows_a_dead_node_as_fenced(nodes) -> None:
    await nodes.topic(partitions=3)
    await nodes["n3"].kill()
    await nodes.wait_for_leaders("t")
    with trio.fail_after(30):
        while (await state(nodes.any)).cluster.nodes[2].state != "fenced":  # noqa: ASYNC110
            await trio.sleep(0.1)
    await trio.sleep(2)  # The successor serves when the dead node's lease has ended.
    found = (await state(nodes.any)).cluster
    assert [node.reached for node in found.nodes] == [True, True, False]
    assert found.nodes[2].led == 0
    assert found.leaderless == 0
    assert found.behind == 3


async def test_an_added_node_serves_requests_and_receives_replicas(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 3)
        await db.cluster.add("n4", "n4:9001", rack="r2")
        node = latecomer(nodes, "n4")
        await node.start()
        found = await until_healthy(db, 4)
        one = next(one for one in found.nodes if one.name == "n4")
        assert one.address == "n4:9000"
        assert one.rack == "r2"
        assert one.votes is False
        client = await node.connect()
        assert (await client.call(m.DescribeTopic, "t")).topic.partitions == 3
        await db.create_topic("wide", 16)
        assert any("n4" in replicas for replicas in nodes.any.view.topics["wide"].replicas)


async def test_a_standalone_node_becomes_a_cluster_and_keeps_its_data(clock: MockClock) -> None:
    async with machines(clock, "n1") as nodes:
        first = nodes["n1"]
        first.settings = {
            name: value
            for name, value in first.settings.items()
            if name not in {"initial_cluster", "cluster_secret_file", "peer_listen"}
        }
        founding = first.settings | {
            "initial_cluster": (("n1", Address("n1", 9001)),),
            "peer_listen": Address("n1", 9001),
            "cluster_secret_file": "/secret",
        }
        await first.start()
        client = await first.connect()
        await client.create_topic("t", 2)
        await client.publish(event("a"), partition=1)
        await first.stop()
        first.settings = founding
        await first.start()
        async with nodes.library() as db:
            await db.cluster.add("n2", "n2:9001")
            await latecomer(nodes, "n2").start()
            await until_healthy(db, 2)
            await db.cluster.set_replication("t", 2)
            with trio.fail_after(60):
                while not all(  # noqa: ASYNC110
                    sum(copy.in_sync for copy in one.copies) == 2
                    for one in await db.cluster.topic("t")
                ):
                    await trio.sleep(0.1)
            client = await first.connect()
            assert (await client.get("a", partition=1)).state == "fired"


async def test_a_node_moves_to_another_address(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 3)
        mover = nodes["n3"]
        await mover.stop()
        moved = Address("n3", 9500)
        mover.settings = mover.settings | {"peer_listen": moved}
        await db.cluster.add("n3", str(moved))
        await mover.start()
        found = await until_healthy(db, 3)
        assert found.nodes[2].peer_address == str(moved)
        await trio.sleep(10)
        assert all(one.reached for one in (await db.cluster.status()).nodes)


async def test_a_node_that_lost_its_disk_is_replaced_by_another(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 2)
        await nodes.wait_for_leaders("t")
        ids = {(await db.publish("t", b"x")).message_id for _ in range(10)}
        await nodes["n3"].kill()
        del nodes.nodes["n3"]
        await db.cluster.add("n4", "n4:9001")
        await latecomer(nodes, "n4").start()
        with trio.fail_after(120):
            while await db.cluster.remove("n3", force=True):  # noqa: ASYNC110
                await trio.sleep(0.2)
        found = await until_healthy(db, 3)
        assert [node.name for node in found.nodes] == ["n1", "n2", "n4"]
        assert {event.message_id async for event in db.replay("t", by="offset")} == ids


async def test_a_node_registers_its_configured_rack(clock: MockClock) -> None:
    async with cluster(clock, "n1", "n2", "n3", "n4", "n5", rack="west") as nodes:
        found = (await state(nodes.any)).cluster
        assert {node.rack for node in found.nodes} == {"west"}


async def test_a_node_transfers_leadership_before_it_stops(nodes) -> None:
    info = await nodes.topic(partitions=6)
    raft_leader = await nodes.raft_leader()
    await raft_leader.stop()
    view = nodes.any.view
    assert raft_leader.name not in view.topics["t"].leaders
    assert all(view.topics["t"].leaders)
    assert view.topics["t"].replicas == info.replicas
    assert (await nodes.raft_leader()).name != raft_leader.name


async def test_partition_and_raft_leadership_can_be_transferred(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        info = await nodes.topic(partitions=1)
        to = next(name for name in NAMES if name != info.leaders[0])
        await db.cluster.transfer(to, topic="t")
        with trio.fail_after(30):
            while nodes.any.view.topics["t"].leaders != (to,):
                await nodes.any.mode.metadata.changed.wait()
        await db.publish("t", b"x")
        raft_leader = await nodes.raft_leader()
        successor = next(name for name in NAMES if name != raft_leader.name)
        await db.cluster.transfer(successor)
        assert (await nodes.raft_leader()).name == successor
        with pytest.raises(InvalidArgument, match="holds no replica"):
            await db.cluster.transfer("n9", topic="t")


async def test_a_node_is_drained_and_removed(clock: MockClock) -> None:
    async with cluster(clock, "n1", "n2", "n3", "n4") as nodes, nodes.library() as db:
        await db.create_topic("t", 4)
        await nodes.wait_for_leaders("t")
        ids = {(await db.publish("t", b"x")).message_id for _ in range(20)}
        with trio.fail_after(120):
            while await db.cluster.drain("n4"):  # noqa: ASYNC110 - as an operator does
                await trio.sleep(0.2)
            while await db.cluster.remove("n4"):  # noqa: ASYNC110
                await trio.sleep(0.2)
        await nodes["n4"].end_process()
        found = await until_healthy(db, 3)
        assert [node.name for node in found.nodes] == NAMES
        assert {event.message_id async for event in db.replay("t", by="offset")} == ids
        with pytest.raises(Conflict, match="was removed"):
            await db.cluster.add("n4", "n4:9001")


async def test_removal_is_refused_if_it_would_lose_replicas(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 1)
        with pytest.raises(Conflict, match="add a node"):
            await db.cluster.remove("n3")


async def test_removing_an_unknown_node_fails_and_keeps_its_name_free(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        for force in (False, True):
            with pytest.raises(NotFound, match="no node 'n4'"):
                await db.cluster.remove("n4", force=force)
        await db.cluster.add("n4", "n4:9001")


async def test_no_counter_falls_across_leadership_transfers(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        info = await nodes.topic(partitions=4)
        one = max(nodes.running, key=lambda node: info.leaders.count(node.name))
        other = next(node for node in nodes.running if node is not one)
        moving = info.leaders.index(one.name)
        for _ in range(20):
            await db.publish("t", b"x")
        client = await one.connect()

        async def published() -> int:
            return (await client.call(m.Stats)).node.topics[0].published  # type: ignore[no-any-return]

        before = await published()
        for to in (other, one):
            await db.cluster.transfer(to.name, topic="t", partition=moving)
            while (await nodes.wait_for_leaders()).leaders[moving] != to.name:  # noqa: ASYNC110 - no event to wait on
                await trio.sleep(0.1)
            assert await published() == before > 0


async def test_a_standalone_node_describes_itself_and_refuses_rebalancing(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=2) as (_, client):
        found = (await client.call(m.DescribeCluster, "t")).cluster
        [node] = found.nodes
        assert found.leader == node.name
        assert node.votes is True
        assert node.led == 2
        assert node.copies == 2
        assert found.partitions == 2
        assert found.leaderless == 0
        assert found.behind == 0
        with pytest.raises(InvalidArgument, match="the node is standalone"):
            await client.call(m.Rebalance, False)


async def test_every_cluster_metric_is_documented(clock: MockClock) -> None:
    async with cluster(clock) as nodes:
        metrics = await nodes.any.mode.metrics()
    assert documented(CLUSTER) == {
        f"chronosdb_{one.name}" + "_total" * one.counts: (
            one.text,
            "counter" if one.counts else "gauge",
            frozenset(one.labels),
        )
        for one in metrics
    }


async def test_metrics_report_replicas_and_leaderships(nodes) -> None:
    info = await nodes.topic(partitions=6)
    raft_leader = await nodes.raft_leader()
    await trio.sleep(1)  # The followers copy each leader's first record.
    for node in nodes.running:
        metrics = {one.name: one for one in await node.mode.metrics()}
        led = info.leaders.count(node.name)
        assert dict(metrics["copies"].samples) == {
            ("leader",): led,
            ("follower",): 6 - led,
            ("opening",): 0,
            ("damaged",): 0,
        }
        assert set(metrics["copy_lag_bytes"].labels) == {"topic", "partition", "node"}
        assert [nbytes for _, nbytes in metrics["copy_lag_bytes"].samples] == [0] * 2 * led
        values = {name: one.samples[0][1] for name, one in metrics.items() if not one.labels}
        assert values["copies_in_sync"] == values["copies_wanted"] == 3 * led
        assert values["metadata_leads"] == (node is raft_leader)
        assert values["leaderships"] == led
        assert values["peers"] == 2
        assert values["peers_up"] == 2
        assert values["lease_held"] == 1
        assert values["partitions_behind"] == 0
        assert values["partitions_leaderless"] == 0
