"""A partition that is blocked by a missing replica must not hold up the rest of its node."""

import msgspec
import pytest
import trio

from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.errors import ChronosError
from tests.support.cluster_consumer import ClusterConsumer, assigned, attached, publish
from tests.support.in_cluster import Cluster, Node
from tests.support.raw_client import Delivery, event
from tests.support.schedule_owner import MINUTE_MS, SECOND_MS, occurrence, spec

pytestmark = pytest.mark.long

#: Enough for every node to lead some.
PARTITIONS = 16


async def strict_topic(nodes: Cluster, name: str, leader: Node) -> tuple[bytes, Node]:
    """Create a topic that needs both replicas; return a key led by `leader`, and its follower."""
    info = await nodes.topic(name, partitions=PARTITIONS, replication=2, min_insync=2)
    # The last one, which an ordered group's second member takes over.
    index = max(p for p, name in enumerate(info.leaders) if name == leader.name)
    keys = (b"%d" % n for n in range(1000))
    key = next(key for key in keys if partition_for(key, b"", PARTITIONS) == index)
    [other] = {*info.replicas[index]} - {leader.name}
    return key, nodes[other]


async def first_attempts(member: ClusterConsumer, ms: float) -> list[Delivery]:
    """Return only first delivery attempts."""
    return [delivery for delivery in await member.drain(ms) if delivery.attempt == 1]


@pytest.mark.soak
async def test_other_schedules_fire_on_time_and_can_be_changed(nodes) -> None:
    await nodes.topic(replication=3)
    raft_leader = await nodes.raft_leader()
    key, lost = await strict_topic(nodes, "strict", raft_leader)
    client = await raft_leader.connect()
    stuck = msgspec.structs.replace(spec(every_ms=SECOND_MS, key=key), topic="strict")
    await client.call(m.PutSchedule, "stuck", stuck, False)
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
    await lost.kill()
    await nodes.wait_for_leaders()
    await trio.sleep(10)
    member = await attached(nodes, "a", mode="shared")
    await first_attempts(member, SECOND_MS)
    got = await first_attempts(member, MINUTE_MS)
    assert {d.sent_ms - d.schedule_ts for d in got} == {0}
    assert len(got) == 60
    assert "takes no writes" in (await client.call(m.PauseSchedule, "stuck", True)).warning
    await client.call(m.PauseSchedule, "s", True)
    await first_attempts(member, 0)
    assert await first_attempts(member, 10 * SECOND_MS) == []


@pytest.mark.soak
async def test_blocked_occurrences_are_stored_once(nodes) -> None:
    raft_leader = await nodes.raft_leader()
    key, lost = await strict_topic(nodes, "t", raft_leader)
    client = await raft_leader.connect()
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS, key=key), False)
    await trio.sleep(5)
    await lost.kill()
    await trio.sleep(60)
    lost.launch()
    await lost.settled()
    member = await attached(nodes, "a", mode="shared")
    found = sorted(occurrence(d) for d in await member.drain(20 * SECOND_MS))
    assert found == list(range(found[0], found[-1] + 1, SECOND_MS))
    assert len(found) > 80


async def test_dead_letters_of_other_topics_arrive(nodes) -> None:
    one = await nodes.raft_leader()
    key, lost = await strict_topic(nodes, "t.dlq", one)
    for name in ("t", "u"):
        await nodes.topic(name, PARTITIONS, replication=3, max_attempts=1)
    await nodes.topic("u.dlq", 1, replication=3)
    await lost.kill()
    client = await one.connect()
    for name in ("t", "u"):
        partition = (await nodes.wait_for_leaders(name)).leaders.index(one.name)
        await client.subscribe(topic=name)
        await client.publish(event(name, key=key), topic=name, partition=partition)
        await client.nack(await client.next_event())
    reader = await nodes[(await nodes.wait_for_leaders("u.dlq")).leaders[0]].connect()
    await reader.subscribe(topic="u.dlq")
    assert (await reader.next_event(within_ms=20_000)).meta["message_id"] == "u"


async def test_a_member_joining_after_a_failed_deletion_receives_events(nodes) -> None:
    """The group keeps its position, even though the blocked deletion commits later."""
    one = await nodes.raft_leader()
    key, lost = await strict_topic(nodes, "t", one)
    partition = partition_for(key, b"", PARTITIONS)
    client = await one.connect()
    subscription = await client.subscribe()
    await client.publish(event("done"), partition=partition)
    await client.ack(await client.next_event())
    await client.unsubscribe(subscription)
    await lost.kill()
    await trio.sleep(10)
    with pytest.raises(ChronosError):
        await client.call(m.DeleteGroup, "t", "g")
    await client.subscribe()
    lost.launch()
    await lost.settled()
    await nodes.wait_for_leaders()
    await client.publish(event("new"), partition=partition)
    got = await client.next_event(within_ms=20_000)
    assert got.message_id == "new"
    await client.ack(got)
    assert await client.drain(40_000) == []


async def test_a_new_group_receives_from_unblocked_partitions(nodes) -> None:
    one = await nodes.raft_leader()
    key, lost = await strict_topic(nodes, "t", one)
    await lost.kill()
    await trio.sleep(10)
    info = await nodes.wait_for_leaders()
    whole = next(
        p
        for p, replicas in enumerate(info.replicas)
        if info.leaders[p] == one.name and lost.name not in replicas
    )
    client = await one.connect()
    with trio.fail_after(10):
        await client.subscribe()
    await client.publish(event("e"), partition=whole)
    assert (await client.next_event()).message_id == "e"
    lost.launch()
    await lost.settled()
    await nodes.wait_for_leaders()
    await client.publish(event("f"), partition=partition_for(key, b"", PARTITIONS))
    assert (await client.next_event(within_ms=20_000)).message_id == "f"


async def test_a_delayed_deletion_is_harmless_when_the_owner_is_attached_elsewhere(nodes) -> None:
    one = await nodes.raft_leader()
    key, lost = await strict_topic(nodes, "t", one)
    partition = partition_for(key, b"", PARTITIONS)
    [other] = {*nodes.nodes} - {one.name, lost.name}
    before = await attached(nodes, "before", at=[one.name, other])
    await publish(nodes, partition, event("done"))
    with trio.fail_after(60):
        while not (got := await before.drain(500)):
            pass
    await before.ack(*got)
    await before.vanish()
    await lost.kill()
    await trio.sleep(10)
    client = await one.connect()
    with pytest.raises(ChronosError):
        await client.call(m.DeleteGroup, "t", "g")
    subscription = await client.subscribe(mode="ordered", member="a")
    await assigned(nodes, "a")
    late = await attached(nodes, "b", at=[other])
    assert (await assigned(nodes, "a", "b"))[partition] == "b"
    lost.launch()
    await lost.settled()
    await trio.sleep(2)
    await client.unsubscribe(subscription)
    await late.attach(one.name)
    await publish(nodes, partition, event("new"))
    assert [d.message_id for d in await late.drain(5000)] == ["new"]
