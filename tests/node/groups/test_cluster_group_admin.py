"""Listing, describing, resetting and deleting groups through any node of a cluster."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.peers import fanout_messages as f
from chronosdb.raft import DeleteGroup
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotFound, Overloaded, Timeout
from tests.support.cluster_consumer import assigned, attached, publish
from tests.support.in_cluster import Cluster, cluster
from tests.support.raw_client import RawClient, event

pytestmark = pytest.mark.long

PARTITIONS = 6


async def call(nodes: Cluster, node: str, kind: type[m.Message], *fields: Any) -> Any:
    """Send one request to a node over a new connection."""
    client = await nodes[node].connect()
    try:
        return await client.call(kind, *fields)
    finally:
        await client.close()


async def reply_to[A: m.Message](client: RawClient, request: int, kind: type[A]) -> A:
    reply = await client.reply(request)
    assert isinstance(reply, kind)
    return reply


async def described(nodes: Cluster, node: str) -> m.GroupInfo:
    group = (await call(nodes, node, m.DescribeGroup, "t", "g")).group
    assert isinstance(group, m.GroupInfo)
    return group


async def prepare_group(nodes: Cluster) -> None:
    """Leave group "g" without members, with one acked and one unacked event per partition."""
    await nodes.topic(partitions=PARTITIONS)
    member = await attached(nodes, "a")
    await assigned(nodes, "a")
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"e{partition}"))
    await member.ack(*await member.drain(500))
    await member.vanish()
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"f{partition}"))
    await trio.sleep(1)


async def names(nodes: Cluster, member: str) -> list[str]:
    """Return the ids that a new member of "g" receives."""
    one = await attached(nodes, member)
    await assigned(nodes, member)
    return [d.message_id for d in await one.drain(500)]


async def test_the_list_sums_leased_and_retrying_events_over_the_nodes(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=PARTITIONS)
        for partition in range(PARTITIONS):
            await publish(nodes, partition, event(f"e{partition}"))
        async with db.consume("t", group="g", mode="shared") as events:
            held = [await anext(events) for _ in range(PARTITIONS)]
            for one in held[:4]:
                await one.nack("1h")
            [group] = await db.groups("t")
            assert group.lag == 6
            assert group.leased == 2
            assert group.retrying == 4


async def test_every_node_describes_the_whole_group(nodes) -> None:
    await prepare_group(nodes)
    for name in ("b", "c"):
        await attached(nodes, name, credit=10)
    await assigned(nodes, "b", "c")
    await trio.sleep(1)
    for node in nodes.nodes:
        found = await described(nodes, node)
        rows = [(p.partition, p.position, p.end, p.lag, p.leased) for p in found.partitions]
        assert rows == [(p, 1, 2, 1, 1) for p in range(PARTITIONS)]
        assert [(one.member, one.leased) for one in found.members] == [("b", 3), ("c", 3)]
        assert [one.credits for one in found.members] == [27, 27]
        assert sorted(p for one in found.members for p in one.partitions) == [*range(PARTITIONS)]
        assert found.mode == "ordered"
        assert found.unknown == []
        assert found.generation == nodes[node].view.groups["t", "g"].generation
        [row] = (await call(nodes, node, m.ListGroups, "t")).groups
        assert row.name == "g"
        assert row.members == 2
        assert row.lag == PARTITIONS
        assert row.unknown == 0


async def test_partitions_of_an_unreachable_leader_are_shown_as_unknown(nodes) -> None:
    await prepare_group(nodes)
    info = nodes.any.view.topics["t"]
    lost = info.leaders[0]
    coordinator = next(leader for leader in info.leaders if leader != lost)
    client = await nodes[coordinator].connect()
    nodes.cut_off(lost)
    await client.post(m.DescribeGroup(100, "t", "g"))
    await client.post(m.ListGroups(101, "t"))
    group = (await reply_to(client, 100, m.GroupReply)).group
    unknown = [p for p in range(PARTITIONS) if info.leaders[p] == lost]
    assert group.unknown == unknown
    assert [p.partition for p in group.partitions] == [
        p for p in range(PARTITIONS) if p not in unknown
    ]
    [row] = (await reply_to(client, 101, m.GroupsReply)).groups
    assert row.lag == PARTITIONS - len(unknown)
    assert row.unknown == len(unknown)
    nodes.hosts.heal()


async def test_a_reset_reaches_every_partition_from_any_node(nodes) -> None:
    """A dry run reports the same moves and changes nothing."""
    await prepare_group(nodes)
    would = (await call(nodes, "n1", m.ResetGroup, "t", "g", "earliest", True, False)).moves
    assert {p.position for p in (await described(nodes, "n2")).partitions} == {1}
    moves = (await call(nodes, "n2", m.ResetGroup, "t", "g", "earliest", False, False)).moves
    assert moves == would == [m.GroupMove(p, 1, 0, 2) for p in range(PARTITIONS)]
    expected = [name for p in range(PARTITIONS) for name in (f"e{p}", f"f{p}")]
    assert await names(nodes, "b") == expected


async def test_members_on_any_node_block_reset_and_deletion(nodes) -> None:
    info = await nodes.topic(partitions=PARTITIONS)
    where = info.leaders[0]
    coordinator = next(n for n in nodes.nodes if n != info.leaders[0])
    member = await attached(nodes, "a", mode="shared", at=[where])
    for kind, fields in (
        (m.ResetGroup, ("t", "g", "latest", False, False)),
        (m.DeleteGroup, ("t", "g")),
        (m.DeleteTopic, ("t",)),
    ):
        with pytest.raises(Conflict):
            await call(nodes, coordinator, kind, *fields)
    await call(nodes, coordinator, m.ResetGroup, "t", "g", "latest", False, True)
    await member.detach(where)
    await call(nodes, coordinator, m.DeleteGroup, "t", "g")
    await call(nodes, coordinator, m.DeleteTopic, "t")


async def test_a_deleted_group_starts_over_on_every_node(nodes) -> None:
    await prepare_group(nodes)
    await call(nodes, "n3", m.DeleteGroup, "t", "g")
    await trio.sleep(1)
    for node in nodes.nodes:
        with pytest.raises(NotFound):
            await described(nodes, node)
    assert sorted(await names(nodes, "b")) == sorted(
        f"{letter}{p}" for p in range(PARTITIONS) for letter in "ef"
    )


async def test_a_deletion_that_a_leader_missed_can_be_retried(nodes) -> None:
    await prepare_group(nodes)
    info = nodes.any.view.topics["t"]
    lost = info.leaders[0]
    coordinator = next(leader for leader in info.leaders if leader != lost)
    client = await nodes[coordinator].connect()
    nodes.cut_off(lost)
    with pytest.raises(ChronosError) as failed:
        await client.call(m.DeleteGroup, "t", "g")
    assert failed.value.retryable
    nodes.hosts.heal()
    await nodes.wait_for_leaders()
    assert len((await client.call(m.ListGroups, "t")).groups) == 1
    await client.call(m.DeleteGroup, "t", "g")
    assert (await client.call(m.ListGroups, "t")).groups == []


async def test_a_group_lock_blocks_joins_until_it_expires(nodes) -> None:
    await nodes.topic()
    fanout = nodes["n1"].mode.fanout
    lock = f.LockGroup("t", "g", "token", 2000, False)
    assert await fanout.request_all(lock, f.GroupLocked) == dict.fromkeys(
        ("n1", "n2", "n3"), f.GroupLocked([])
    )
    client = await nodes["n3"].connect()
    with pytest.raises(Overloaded, match="being changed"):
        await client.subscribe("g")
    another = f.LockGroup("t", "g", "other", 2000, False)
    responses = await fanout.request_all(another, f.GroupLocked)
    assert [type(response) for response in responses.values()] == [Overloaded] * 3
    await trio.sleep(2)
    await client.subscribe("g")


async def test_a_missed_unlock_blocks_joins_only_briefly(
    nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    await prepare_group(nodes)

    async def missed(_peer: str, _message: f.UnlockGroup) -> m.Message:
        raise Timeout("the request was lost")

    monkeypatch.setitem(nodes["n3"].mode.fanout._handlers, f.UnlockGroup, missed)
    await call(nodes, "n1", m.ResetGroup, "t", "g", "earliest", False, False)
    client = await nodes["n3"].connect()
    with pytest.raises(Overloaded, match="being changed"):
        await client.subscribe("g", mode="ordered")
    await trio.sleep(6)
    await client.subscribe("g", mode="ordered")


async def test_locks_of_a_removed_node_do_not_block_joins(clock: MockClock) -> None:
    async with cluster(clock, "n1", "n2", "n3", "n4") as nodes, nodes.library() as db:
        await nodes.topic()
        lock = f.LockGroup("t", "g", "token", 60_000, False)
        responses = await nodes["n4"].mode.fanout.request_all(lock, f.GroupLocked)
        assert responses == dict.fromkeys(("n1", "n2", "n3", "n4"), f.GroupLocked([]))
        locked_s = trio.current_time()
        await nodes["n4"].kill()
        client = await nodes["n3"].connect()
        with pytest.raises(Overloaded, match="being changed"):
            await client.subscribe("g")
        while await db.cluster.remove("n4", force=True):  # noqa: ASYNC110 - as an operator does
            await trio.sleep(0.5)
        await client.subscribe("g")
        assert trio.current_time() < locked_s + 60


async def test_a_change_with_an_expired_lock_is_rejected(nodes) -> None:
    await prepare_group(nodes)
    late = f.EndGroup("t", "g", "token", list(range(PARTITIONS)))
    responses = await nodes["n1"].mode.fanout.request_all(late, f.GroupEnded)
    assert [type(response) for response in responses.values()] == [Overloaded] * 3
    assert {p.position for p in (await described(nodes, "n1")).partitions} == {1}


async def test_a_group_deleted_under_a_member_is_recreated(nodes) -> None:
    info = await nodes.topic(partitions=1)
    member = await attached(nodes, "a", mode="shared")
    metadata = nodes.any.mode.metadata
    await metadata.submit(DeleteGroup("t", "g"))
    await trio.sleep(1)
    assert ("t", "g") in nodes[info.leaders[0]].view.groups
    await publish(nodes, 0, event("e"))
    assert [d.message_id for d in await member.drain(500)] == ["e"]


async def test_a_request_to_an_isolated_node_times_out_as_retryable(nodes) -> None:
    await nodes.topic()
    nodes.hosts.isolate("n2", ["n1", "n3"])
    fanout = nodes["n1"].mode.fanout
    with pytest.raises(Timeout) as failed:
        await fanout.request("n2", f.ListGroupParts("t"), f.GroupParts, within_ms=500)
    assert failed.value.retryable
    nodes.hosts.heal()


async def test_local_and_remote_requests_raise_the_same_errors(nodes) -> None:
    fanout = nodes["n1"].mode.fanout
    for node in ("n1", "n2"):
        with pytest.raises(NotFound, match="no topic"):
            await fanout.request(node, f.ListGroupParts("none"), f.GroupParts)


async def test_a_deletion_waits_for_the_slowest_leader(
    nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    await prepare_group(nodes)
    slow = nodes[nodes.any.view.topics["t"].leaders[0]].mode.fanout
    end = slow._handlers[f.EndGroup]
    tries = iter(range(2))

    async def fail_twice(peer: str, message: f.EndGroup) -> m.Message:
        if next(tries, None) is not None:
            raise Overloaded("not yet")
        return await end(peer, message)

    monkeypatch.setitem(slow._handlers, f.EndGroup, fail_twice)
    await call(nodes, "n1", m.DeleteGroup, "t", "g")
    assert sorted(await names(nodes, "b")) == sorted(
        f"{letter}{p}" for p in range(PARTITIONS) for letter in "ef"
    )


async def test_a_node_with_a_long_name_may_change_groups(clock: MockClock) -> None:
    """The lock token contains the node's name."""
    names = [".".join([f"n{number}".ljust(60, "x")] * 4) for number in range(3)]
    async with cluster(clock, *names) as nodes:
        await nodes.topic()
        member = await attached(nodes, "a")
        await assigned(nodes, "a")
        await member.vanish()
        await trio.sleep(2)
        assert await call(nodes, names[0], m.DeleteGroup, "t", "g")
