"""Status suggests a split only if one partition has the work, and a node could take some of it."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.health import hot_partition
from chronosdb.wire.messages import Problem
from tests.support.in_process import broker


@pytest.mark.long
@pytest.mark.parametrize(
    ("busy", "topics", "suggested"), [(0.9, "a", ["a"]), (0.9, "ab", []), (0.2, "a", [])]
)
async def test_a_busy_node_names_its_hot_partition(clock, busy, topics, suggested):
    async def publish(topic):
        while True:
            await db.publish(topic, b"")
            await trio.sleep(0.01)

    async with broker(clock) as node, node.library() as db, trio.open_nursery() as nursery:
        for topic in topics:
            await db.create_topic(topic)
            nursery.start_soon(publish, topic)
        await trio.sleep(1)
        notices = await hot_partition.hot_partition_notices(node.partitions, lambda: busy)
        nursery.cancel_scope.cancel()
    assert [one.topic for one in notices] == suggested
    assert all("chronos topic split a --partitions 2" in one.message for one in notices)


async def test_a_few_events_a_second_are_not_what_keeps_a_node_busy(clock):
    async def work():
        await trio.sleep(0.1)
        await db.publish("a", b"")
        await db.create_group("a", "new", start="latest")

    async with broker(clock) as node, node.library() as db, trio.open_nursery() as nursery:
        await db.create_topic("a")
        await db.publish_many("a", [Event(payload=b"") for _ in range(500)])
        await trio.sleep(1)
        nursery.start_soon(work)
        assert await hot_partition.hot_partition_notices(node.partitions, lambda: 0.99) == []


@pytest.mark.parametrize(("others", "is_kept"), [([0.1], True), ([0.8, None], False), ([], False)])
def test_the_suggestion_needs_an_idle_node(others, is_kept):
    notice = Problem(hot_partition.KIND, "notice", "n1", "a", "")
    assert hot_partition.if_useful([notice], [0.9, *others]) == [notice] * is_kept
