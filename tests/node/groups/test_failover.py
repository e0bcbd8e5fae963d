"""Groups, dead letters and schedules continue on the new leaders after a node fails."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.controller.lifecycle import HeartbeatSender
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from tests.node.fired.support import letters
from tests.node.schedules.support import assert_all_once, begun
from tests.support.cluster_consumer import ClusterConsumer, assigned, attached, owners, publish
from tests.support.in_cluster import Cluster, cluster
from tests.support.raw_client import Delivery, RawClient, event
from tests.support.waiting import until

pytestmark = pytest.mark.long

PARTITIONS = 6


async def wait_for_failover(nodes: Cluster, lost: str) -> None:
    """Wait until all partitions of node `lost` have failed over."""
    await until(lambda: lost not in nodes.any.view.topics["t"].leaders, every_s=0.05)
    await nodes.wait_for_leaders()
    await trio.sleep(1)


async def kill_node(nodes: Cluster, lost: str, *members: ClusterConsumer) -> None:
    """Kill a node, drop the members' connections to it, and wait for the failover."""
    await nodes[lost].kill()
    for member in members:
        del member.clients[lost]
    await wait_for_failover(nodes, lost)


async def reset(client: RawClient) -> list[m.GroupMove]:
    """Reset the group to "earliest", retrying on retryable errors."""
    for _ in range(5):
        try:
            reply = await client.call(m.ResetGroup, "t", "g", "earliest", False, False)
        except ChronosError as error:
            if not error.retryable:
                raise
            await trio.sleep(1)
        else:
            return list(reply.moves)
    raise AssertionError("the reset never succeeded")


def names(got: list[Delivery]) -> list[str]:
    return [d.message_id for d in got]


async def test_the_new_leader_redelivers_only_unacked_events_to_the_same_members(nodes) -> None:
    info = await nodes.topic(partitions=PARTITIONS)
    members = {name: await attached(nodes, name) for name in ("a", "b")}
    await assigned(nodes, "a", "b")
    await trio.sleep(2)
    named = owners(nodes)
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"e{partition}"), event(f"f{partition}"))
    for member in members.values():
        await member.ack(*(d for d in await member.drain(500) if d.message_id[0] == "e"))
    lost = info.leaders[0]
    await kill_node(nodes, lost, *members.values())
    assert owners(nodes) == named
    for name, member in members.items():
        again = [p for p in range(PARTITIONS) if (info.leaders[p], named[p]) == (lost, name)]
        assert names(await member.drain(500)) == [f"f{p}" for p in again]
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"g{partition}"))
    for name, member in members.items():
        own = [p for p in range(PARTITIONS) if named[p] == name]
        assert names(await member.drain(500)) == [f"g{p}" for p in own]


async def test_a_node_that_returns_leads_and_sends_again(nodes) -> None:
    info = await nodes.topic(partitions=PARTITIONS)
    a = await attached(nodes, "a")
    b = await attached(nodes, "b")
    await assigned(nodes, "a", "b")
    lost = info.leaders[0]
    await kill_node(nodes, lost, a, b)
    await nodes[lost].start()
    for member in (a, b):
        member.clients[lost] = await nodes[lost].connect()
        await member.attach(lost)
    await trio.sleep(30)
    named = owners(nodes)
    assert set(named) == {"a", "b"}
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"e{partition}"))
    for member in (a, b):
        own = [p for p in range(PARTITIONS) if named[p] == member.name]
        assert names(await member.drain(500)) == [f"e{p}" for p in own]


async def test_a_reset_is_finished_by_the_next_leaders(nodes) -> None:
    info = await nodes.topic(partitions=PARTITIONS)
    member = await attached(nodes, "a")
    await assigned(nodes, "a")
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"e{partition}"))
    await member.ack(*await member.drain(500))
    await member.vanish()
    lost = info.leaders[0]
    asked = next(n for n in nodes.nodes if n != lost)
    client = await nodes[asked].connect()
    await nodes[lost].kill()
    moves = await reset(client)
    assert [(move.partition, move.new_position) for move in moves] == [
        (p, 0) for p in range(PARTITIONS)
    ]
    again = await attached(nodes, "b")
    assert sorted(names(await again.drain(3000))) == [f"e{p}" for p in range(PARTITIONS)]


async def test_dead_letters_survive_a_failover_of_their_topic(nodes) -> None:
    await nodes.topic("t.dlq", partitions=1)
    await nodes.topic(partitions=PARTITIONS, max_attempts=1)
    lost = (await nodes.wait_for_leaders("t.dlq")).leaders[0]
    member = await attached(nodes, "a", mode="shared")
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"e{partition}"))
    got = await member.drain(500)
    await nodes[lost].kill()
    for delivery in got:
        node = member.sender[delivery.partition, delivery.position, 1]
        if node != lost:
            await member.clients[node].nack(delivery)
    del member.clients[lost]
    await wait_for_failover(nodes, lost)
    for delivery in await member.drain(5000):
        await member.clients[member.sender[delivery.partition, delivery.position, 1]].nack(delivery)
    found = [d.meta["message_id"] for d in await letters(nodes, 8000)]
    assert sorted(found) == [f"e{p}" for p in range(PARTITIONS)]


@pytest.mark.parametrize("moment_ms", [6_400, 8_700])
async def test_schedules_continue_when_the_scheduler_dies(clock: MockClock, moment_ms: int) -> None:
    """No occurrence is lost, none is stored twice."""
    async with cluster(clock, seed=moment_ms) as nodes:
        member = await begun(nodes)
        got = await member.drain(moment_ms)
        await member.ack(*got)
        raft_leader = await nodes.raft_leader()
        await raft_leader.kill()
        del member.clients[raft_leader.name]
        got += await member.drain(20_000)
        stored = {d.message_id: d for d in got}
        assert len({(d.partition, d.offset) for d in got}) == len(stored)
        assert_all_once(list(stored.values()))


async def test_a_following_replay_ends_with_not_leader_after_a_transfer(nodes) -> None:
    info = await nodes.topic(partitions=1)
    await publish(nodes, 0, event("e"))
    leader = nodes[info.leaders[0]]
    other = next(node for node in nodes.running if node is not leader)
    client = await leader.connect()
    await client.call(m.Replay, 1, "t", 0, "offset", None, None, None, True, None, 100_000)
    operator = await other.connect()
    await operator.call(m.TransferLeader, "t", 0, other.name, False)
    with trio.fail_after(10):
        while not any(isinstance(one, m.ReplayEnd) for one in client.streamed):
            await client.drain(100)
    assert [type(one) for one in client.streamed] == [m.Replayed, m.ReplayEnd]
    end = client.streamed[-1]
    assert isinstance(end, m.ReplayEnd)
    assert end.code == "not_leader"
    assert end.retryable is True


async def test_members_follow_a_leadership_transfer_without_redelivery(nodes) -> None:
    info = await nodes.topic(partitions=1)
    a = await attached(nodes, "a")
    b = await attached(nodes, "b")
    await until(lambda: owners(nodes), 10, every_s=0.05)
    await trio.sleep(2)
    [owner] = owners(nodes)
    mine, others = (a, b) if owner == "a" else (b, a)
    await publish(nodes, 0, event("e"))
    await mine.ack(*await mine.drain(500))
    to = next(name for name in nodes.nodes if name != info.leaders[0])
    operator = await nodes[to].connect()
    await operator.call(m.TransferLeader, "t", 0, to, False)
    await publish(nodes, 0, event("f"))
    assert names(await mine.drain(1000)) == ["f"]
    assert await others.drain(0) == []


async def test_a_group_that_opens_while_its_leader_has_no_lease_is_served(nodes, monkeypatch):
    successor = (await nodes.topic(partitions=1)).replicas[0][1]
    client = await nodes[successor].connect()
    await client.subscribe(mode="shared")
    with monkeypatch.context() as patch:
        patch.setattr(HeartbeatSender, "held", property(lambda self: self._me != successor))
        async with nodes.library() as db:
            await db.cluster.transfer(successor, topic="t", partition=0)
        await until(lambda: nodes.any.view.topics["t"].leaders == (successor,))
        await trio.sleep(1)
    await client.publish(event("a"))
    assert (await client.next_event()).message_id == "a"
