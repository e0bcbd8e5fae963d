"""Delivery to groups whose partitions are led by several nodes."""

from collections import Counter

import pytest
import trio
from trio.testing import MockClock

from tests.support.cluster_consumer import ClusterConsumer, assigned, attached, owners, publish
from tests.support.in_cluster import Cluster, cluster
from tests.support.raw_client import Delivery, event

pytestmark = pytest.mark.long

PARTITIONS = 6


async def publish_everywhere(nodes: Cluster, name: str) -> None:
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"{name}{partition}"))


def partitions_of(deliveries: list[Delivery]) -> list[int]:
    return [d.partition for d in deliveries]


async def settle(nodes: Cluster) -> tuple[str, ...]:
    """Wait for rebalancing to finish and return the assignment."""
    await trio.sleep(2)
    return owners(nodes)


async def test_the_partitions_of_all_nodes_are_shared_evenly_by_members(nodes) -> None:
    await nodes.topic(partitions=PARTITIONS)
    members = [await attached(nodes, name) for name in ("a", "b", "c")]
    named = await assigned(nodes, "a", "b", "c")
    assert sorted(Counter(named).values()) == [2, 2, 2]
    await publish_everywhere(nodes, "e")
    for member in members:
        got = await member.drain(500)
        assert partitions_of(got) == [p for p in range(PARTITIONS) if named[p] == member.name]


async def test_a_hundred_members_settle_within_seconds_and_with_few_commands(nodes) -> None:
    await nodes.topic(partitions=64)
    clients = {node.name: await node.connect() for node in nodes.running}
    started = trio.current_time()
    before = nodes.any.view.version
    for number in range(100):
        await ClusterConsumer(f"m{number:02d}", "g", clients).attach("n1")
    for node in ("n2", "n3"):
        for number in range(100):
            await ClusterConsumer(f"m{number:02d}", "g", clients).attach(node)
    while len(set(owners(nodes))) < 64:  # noqa: ASYNC110 - no event to wait for
        await trio.sleep(0.05)
    assert trio.current_time() - started < 5
    named = await settle(nodes)
    assert Counter(Counter(named).values()) == {1: 64}
    assert nodes.any.view.version - before < 40


async def test_members_with_names_too_long_for_one_command_share_all_partitions(
    clock: MockClock,
) -> None:
    """Members that do not fit stay idle until an owner leaves."""
    async with cluster(clock, "n1") as nodes:
        await nodes.topic(partitions=150)
        clients = {"n1": await nodes["n1"].connect()}
        members = [
            ClusterConsumer(f"{n:03d}".ljust(128, "\N{BELL}"), "g", clients) for n in range(150)
        ]
        for member in members:
            await member.attach("n1")
        named = Counter(await settle(nodes))
        assert named.total() == 150
        assert len(named) > 100
        assert max(named.values()) <= 2
        (left,) = [member for member in members if member.name == min(named)]
        await left.detach("n1")
        after = {*await settle(nodes)}
        assert named.keys() - after == {left.name}
        assert len(after) == len(named)


async def test_deliveries_of_a_lost_member_go_to_the_others(nodes) -> None:
    await nodes.topic(partitions=PARTITIONS)
    a = await attached(nodes, "a")
    b = await attached(nodes, "b")
    await assigned(nodes, "a", "b")
    await publish_everywhere(nodes, "one")
    held = await b.drain(500)
    assert len(held) == 3
    assert len(await a.drain(0)) == 3
    await b.vanish()
    assert await assigned(nodes, "a") == ("a",) * PARTITIONS
    again = await a.drain(2000)
    assert [(d.message_id, d.attempt) for d in again] == [(d.message_id, 2) for d in held]


async def test_a_member_that_leaves_one_node_is_waited_for_there(nodes) -> None:
    """No other member receives its partitions during the grace period."""
    info = await nodes.topic(partitions=PARTITIONS)
    a = await attached(nodes, "a")
    b = await attached(nodes, "b")
    await assigned(nodes, "a", "b")
    before = await settle(nodes)
    node = next(leader for leader, owner in zip(info.leaders, before, strict=True) if owner == "b")
    await b.detach(node)
    await publish_everywhere(nodes, "one")
    got = {d.message_id for d in [*await a.drain(3000), *await b.drain(0)]}
    waiting = {f"one{p}" for p in range(PARTITIONS) if (info.leaders[p], before[p]) == (node, "b")}
    assert got == {f"one{p}" for p in range(PARTITIONS)} - waiting
    assert owners(nodes) == before
    await b.attach(node)
    assert {d.message_id for d in await b.drain(500)} == waiting


async def test_a_member_that_never_comes_to_a_leader_loses_its_partitions(nodes) -> None:
    """I16: after the grace period they go to members that did subscribe there."""
    info = await nodes.topic(partitions=PARTITIONS)
    leaders = set(info.leaders)
    assert len(leaders) > 1
    first, *rest = sorted(leaders)
    await attached(nodes, "far", at=[first])
    await attached(nodes, "near", at=[*rest, first])
    await trio.sleep(15)
    named = await settle(nodes)
    assert {named[p] for p in range(PARTITIONS) if info.leaders[p] != first} == {"near"}
    assert await settle(nodes) == named


async def test_an_unnamed_member_receives_the_partitions_its_node_leads(nodes) -> None:
    info = await nodes.topic(partitions=PARTITIONS)
    client = await nodes[info.leaders[0]].connect()
    await client.subscribe(mode="ordered")
    await publish(nodes, 0, event("e"))
    assert (await client.next_event()).message_id == "e"


async def test_a_shared_group_sends_to_every_member_of_the_leader(nodes) -> None:
    await nodes.topic(partitions=1)
    members = [await attached(nodes, name, mode="shared", credit=5) for name in ("a", "b")]
    await publish(nodes, 0, *(event(f"e{i}") for i in range(10)))
    got = [await member.drain(500) for member in members]
    assert [len(some) for some in got] == [5, 5]
    assert owners(nodes) == ()


async def test_a_reconnecting_member_replaces_its_stale_subscription(nodes) -> None:
    await nodes.topic(partitions=1)
    old = await attached(nodes, "a")
    await assigned(nodes, "a")
    await publish(nodes, 0, event("e"))
    assert [d.attempt for d in await old.drain(500)] == [1]
    new = await attached(nodes, "a")
    assert [d.attempt for d in await new.drain(500)] == [2]
    await publish(nodes, 0, event("f"))
    assert await old.drain(500) == []
    assert len(await new.drain(0)) == 1


async def test_assignments_stay_when_the_metadata_leader_changes(nodes) -> None:
    await nodes.topic(partitions=PARTITIONS)
    for name, node in zip(("a", "b", "c"), nodes.nodes, strict=True):
        await attached(nodes, name, at=[node])
    await assigned(nodes, "a", "b", "c")
    before = await settle(nodes)
    raft_leader = await nodes.raft_leader()
    other = next(node for node in nodes.running if node is not raft_leader)
    generation = other.view.groups["t", "g"].generation
    await other.mode.metadata.transfer(other.name)
    await trio.sleep(5)
    assert (await nodes.raft_leader()) is other
    assert owners(nodes) == before
    assert other.view.groups["t", "g"].generation == generation


async def test_latest_means_since_the_group_was_created(nodes) -> None:
    """This holds even if the partition's leader learns of the group later."""
    info = await nodes.topic(partitions=1)
    await publish(nodes, 0, event("before"))
    await trio.sleep(0.01)
    elsewhere = next(name for name in nodes.nodes if name != info.leaders[0])
    for node in (elsewhere, info.leaders[0]):
        client = await nodes[node].connect()
        await client.subscribe(start="latest", member="a")
        await trio.sleep(0.01)
        if node == elsewhere:
            await publish(nodes, 0, event("after"))
    assert [d.message_id for d in await client.drain(500)] == ["after"]
