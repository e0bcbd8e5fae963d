"""Dead letters whose source and target partitions are led by different nodes."""

from typing import Any

import pytest
import trio

from chronosdb.wire import partition_for
from chronosdb.wire.limits import MAX_META_BYTES
from tests.node.fired.support import letters
from tests.support.cluster_consumer import attached, publish
from tests.support.in_cluster import Cluster
from tests.support.raw_client import event

pytestmark = pytest.mark.long

PARTITIONS = 6


async def all_nacked(nodes: Cluster, **given: Any) -> None:
    """Publish one event per partition and nack each on its only attempt."""
    await nodes.topic(partitions=PARTITIONS, max_attempts=1)
    member = await attached(nodes, "a", mode="shared")
    for partition in range(PARTITIONS):
        await publish(nodes, partition, event(f"e{partition}", **given))
    for delivery in await member.drain(500):
        client = member.clients[member.sender[delivery.partition, delivery.position, 1]]
        await client.nack(delivery, reason="no good")


async def test_dead_letters_reach_a_topic_led_by_another_node(nodes) -> None:
    await all_nacked(nodes)
    got = await letters(nodes)
    info = await nodes.wait_for_leaders("t.dlq")
    assert set(nodes.any.view.topics["t"].leaders) - set(info.leaders)
    assert sorted(d.meta["message_id"] for d in got) == [f"e{p}" for p in range(PARTITIONS)]
    assert {d.meta["reason"] for d in got} == {"no good"}


async def test_an_event_with_maximum_size_headers_can_be_dead_lettered(nodes) -> None:
    """The dead-letter headers push it beyond the limit for publishers."""
    meta = {"large": "x" * (MAX_META_BYTES - 20)}
    await all_nacked(nodes, meta=meta)
    got = await letters(nodes)
    assert sorted(d.meta["message_id"] for d in got) == [f"e{p}" for p in range(PARTITIONS)]
    assert {d.meta["large"] for d in got} == {meta["large"]}


async def test_dead_letters_arrive_once_after_a_brief_network_cut(nodes) -> None:
    await nodes.topic("t.dlq", partitions=1)
    lonely = (await nodes.wait_for_leaders("t.dlq")).leaders[0]
    nodes.cut_off(lonely)
    nodes.hosts.heal()
    await all_nacked(nodes)
    got = await letters(nodes, 10_000)
    assert len(got) == len({d.message_id for d in got}) == PARTITIONS


async def test_an_unreachable_target_partition_does_not_block_the_others(nodes) -> None:
    """More letters wait for the unreachable partition than fit in one batch."""
    await nodes.topic(replication=3, max_attempts=1)
    await nodes.topic("t.dlq", partitions=2, replication=1)
    leaders = (await nodes.wait_for_leaders("t.dlq")).leaders
    assert leaders[0] != leaders[1]
    keys = {partition_for(key, b"", 2): key for key in (b"a", b"b", b"c", b"d")}
    await nodes[leaders[1]].kill()
    await trio.sleep(5)  # The failover of its other partitions completes.
    lost = [event(f"lost{n}", key=keys[1]) for n in range(300)]
    await publish(nodes, 0, *lost, event("found", key=keys[0]))
    member = await attached(nodes, "a", mode="shared")
    for delivery in await member.drain(10_000):
        client = member.clients[member.sender[0, delivery.position, 1]]
        await client.nack(delivery)
    assert [d.meta["message_id"] for d in await letters(nodes, 10_000)] == ["found"]


async def test_the_first_dead_letter_arrives_while_a_node_is_down(nodes) -> None:
    """The dead-letter topic still inherits the full replication factor."""
    await nodes.topic(replication=3, max_attempts=1)
    await nodes["n1"].kill()
    await publish(nodes, 0, event("e"))
    member = await attached(nodes, "a", mode="shared")
    [delivery] = await member.drain(500)
    await member.clients[member.sender[0, 0, 1]].nack(delivery)
    assert [d.meta["message_id"] for d in await letters(nodes)] == ["e"]
    assert nodes.any.view.topics["t.dlq"].settings["replication"] == 3
