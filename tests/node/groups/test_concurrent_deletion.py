"""A topic or a group is deleted, and made anew perhaps, while nodes are silent or take over its partitions."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.partition import Partition
from chronosdb.raft import DeleteTopic
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotFound
from tests.support.cluster_consumer import attached, publish
from tests.support.in_cluster import Node, cluster
from tests.support.raw_client import event
from tests.support.schedule_owner import SECOND_MS, spec


async def test_who_was_to_look_for_what_schedules_made_there_goes_on(clock: MockClock) -> None:
    """There is nothing to look for any more."""
    async with cluster(clock) as nodes:
        await nodes.topic(partitions=1)
        info = await nodes.topic("brief", partitions=1)
        client = await nodes.any.connect()
        await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
        await client.close()
        await publish(nodes, 0, event("e"), topic="brief")
        heirs: list[Node] = []

        async def opened(node: Node, before: object, partition: Partition) -> None:
            if partition.id.topic_id == info.id:
                heirs.append(node)
                await node.mode.metadata.submit(DeleteTopic("brief", info.id))
            assert callable(before)
            await before(partition)

        for node in nodes.running:
            copies = node.mode.replica_manager
            copies.on_opened = partial(opened, node, copies.on_opened)
        await nodes[info.leaders[0]].kill()
        await trio.sleep(10)
        assert [heir.died for heir in heirs] == [False]


async def test_who_was_to_begin_a_group_there_goes_on(clock: MockClock) -> None:
    """The group is in the log before those who follow the metadata have had their turn."""
    async with cluster(clock) as nodes:
        info = await nodes.topic(partitions=1)
        lost = info.leaders[0]
        await attached(nodes, "a", mode="shared", at=[n for n in nodes.nodes if n != lost])
        led: list[tuple[Node, Partition]] = []

        def begins(node: Node, before: object, partition: Partition) -> None:
            assert callable(before)
            before(partition)
            partition.committer.pause(True)
            led.append((node, partition))

        for node in nodes.running:
            copies = node.mode.replica_manager
            copies.on_led = partial(begins, node, copies.on_led)
        await nodes[lost].kill()
        with trio.fail_after(10):
            while not led:  # noqa: ASYNC110 - no event says so
                await trio.sleep(0.01)
        [(heir, partition)] = led
        followed = []
        for node in nodes.running:
            followed.append(node.mode.metadata._changed)
            node.mode.metadata._changed = trio.Event()
        await heir.mode.metadata.submit(DeleteTopic("t", info.id))
        partition.committer.pause(False)
        await trio.sleep(0.1)
        for changed in followed:
            changed.set()
        await trio.sleep(1)
        assert not heir.died


async def test_a_topic_that_was_made_anew_is_not_taken_for_the_one_to_be_deleted(
    clock: MockClock,
) -> None:
    """The first to ask still waits for a node that is silent; who asks again does not."""
    async with cluster(clock) as nodes:
        await nodes.topic(partitions=1)
        raft_leader = await nodes.raft_leader()
        asked, silent = (node for node in nodes.running if node is not raft_leader)
        nodes.hosts.isolate(silent.name, [asked.name, raft_leader.name])
        first, again = await asked.connect(), await asked.connect()
        late = first.number()
        await first.post(m.DeleteTopic(late, "t"))
        while silent.name in asked.mode.fanout.nodes():  # noqa: ASYNC110 - no event says so
            await trio.sleep(0.05)
        await again.call(m.DeleteTopic, "t")
        await again.create_topic("t", 1)
        with pytest.raises(NotFound):
            await first.reply(late)
        assert "t" in asked.view.topics
        nodes.hosts.heal()


@pytest.mark.parametrize(("before", "after"), [("ordered", "shared"), ("shared", "ordered")])
async def test_a_group_that_was_made_anew_with_the_other_mode_is_served_in_that(
    clock: MockClock, before: str, after: str
) -> None:
    """A node that was cut off from the others all the while still has a member of the old one."""
    async with cluster(clock) as nodes:
        leader = (await nodes.topic(partitions=1)).leaders[0]
        others = [name for name in nodes.nodes if name != leader]
        old = await attached(nodes, "old", mode=before, at=[leader])
        nodes.hosts.isolate(leader, others)
        await trio.sleep(5)
        client = await nodes[others[0]].connect()
        await client.call(m.DeleteGroup, "t", "g")
        new = await attached(nodes, "new", mode=after, at=others)
        nodes.hosts.heal()
        while (await nodes.wait_for_leaders()).leaders[0] != leader:  # noqa: ASYNC110 - no event says so
            await trio.sleep(0.5)
        await new.attach(leader, mode=after)
        await trio.sleep(3)
        await publish(nodes, 0, event("e"), event("f"))
        assert [d.message_id for d in await new.drain(2000)] == ["e", "f"]
        assert "other mode" in await old.clients[leader].closed()
