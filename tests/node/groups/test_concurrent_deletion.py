"""Deletion and recreation of topics and groups during failovers and network partitions."""

from functools import partial

import pytest
import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.raft import DeleteTopic
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotFound
from tests.support.cluster_consumer import attached, publish
from tests.support.in_cluster import Node
from tests.support.raw_client import event
from tests.support.schedule_owner import SECOND_MS, spec
from tests.support.soak import soak
from tests.support.waiting import until

pytestmark = pytest.mark.long


async def test_a_new_leader_survives_topic_deletion_during_schedule_recall(nodes) -> None:
    await nodes.topic(partitions=1)
    info = await nodes.topic("brief", partitions=1)
    client = await nodes.any.connect()
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
    await client.close()
    await publish(nodes, 0, event("e"), topic="brief")
    new_leaders: list[Node] = []

    async def opened(node: Node, before: object, partition: Partition) -> None:
        if partition.id.topic_id == info.id:
            new_leaders.append(node)
            await node.mode.metadata.submit(DeleteTopic("brief", info.id))
        assert callable(before)
        await before(partition)

    for node in nodes.running:
        replicas = node.mode.replica_manager
        replicas.on_opened = partial(opened, node, replicas.on_opened)
    await nodes[info.leaders[0]].kill()
    await trio.sleep(10)
    assert [new_leader.died for new_leader in new_leaders] == [False]


async def test_a_new_leader_survives_topic_deletion_while_opening_a_group(nodes) -> None:
    """The group record commits before the metadata watchers see the deletion."""
    info = await nodes.topic(partitions=1)
    lost = info.leaders[0]
    await attached(nodes, "a", mode="shared", at=[n for n in nodes.nodes if n != lost])
    led: list[tuple[Node, Partition]] = []

    def begins(node: Node, before: object, partition: Partition) -> None:
        assert callable(before)
        before(partition)
        partition.pause_writes(True)
        led.append((node, partition))

    for node in nodes.running:
        replicas = node.mode.replica_manager
        replicas.on_led = partial(begins, node, replicas.on_led)
    await nodes[lost].kill()
    await until(lambda: led, 10, every_s=0.01)
    [(new_leader, partition)] = led
    followed = []
    for node in nodes.running:
        followed.append(node.mode.metadata._changed)
        node.mode.metadata._changed = trio.Event()
    await new_leader.mode.metadata.submit(DeleteTopic("t", info.id))
    partition.pause_writes(False)
    await trio.sleep(0.1)
    for changed in followed:
        changed.set()
    await trio.sleep(1)
    assert not new_leader.died


async def test_a_delayed_deletion_spares_the_recreated_topic(nodes) -> None:
    """The first request still waits for an isolated node when the second one completes."""
    await nodes.topic(partitions=1)
    raft_leader = await nodes.raft_leader()
    coordinator, isolated = (node for node in nodes.running if node is not raft_leader)
    nodes.hosts.isolate(isolated.name, [coordinator.name, raft_leader.name])
    first = await coordinator.connect()
    again = await coordinator.connect()
    late = first.number()
    await first.post(m.DeleteTopic(late, "t"))
    while isolated.name in coordinator.mode.fanout.nodes():  # noqa: ASYNC110 - no event to wait for
        await trio.sleep(0.05)
    await again.call(m.DeleteTopic, "t")
    await again.create_topic("t", 1)
    with pytest.raises(NotFound):
        await first.reply(late)
    assert "t" in coordinator.view.topics
    nodes.hosts.heal()


@pytest.mark.parametrize(("before", "after"), [("ordered", "shared"), soak("shared", "ordered")])
async def test_a_group_recreated_with_the_other_mode_evicts_its_old_members(
    nodes, before: str, after: str
) -> None:
    leader = (await nodes.topic(partitions=1)).leaders[0]
    others = [name for name in nodes.nodes if name != leader]
    old = await attached(nodes, "old", mode=before, at=[leader])
    nodes.hosts.isolate(leader, others)
    await trio.sleep(5)
    client = await nodes[others[0]].connect()
    await client.call(m.DeleteGroup, "t", "g")
    new = await attached(nodes, "new", mode=after, at=others)
    nodes.hosts.heal()
    while (await nodes.wait_for_leaders()).leaders[0] != leader:  # noqa: ASYNC110 - no event to wait for
        await trio.sleep(0.5)
    await new.attach(leader, mode=after)
    await trio.sleep(3)
    await publish(nodes, 0, event("e"), event("f"))
    assert [d.message_id for d in await new.drain(2000)] == ["e", "f"]
    assert "other mode" in await old.clients[leader].closed()
