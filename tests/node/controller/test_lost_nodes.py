"""Forced removal of lost nodes, and of a live node by mistake."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.raft import NO_LEADER, NodeState
from tests.node.controller.nodes import nodes


@pytest.mark.long
@pytest.mark.parametrize("replication", [2, 3])
async def test_two_lost_nodes_that_share_partitions_can_be_removed(
    autojump_clock: MockClock, replication: int
) -> None:
    async with nodes(autojump_clock, "a", "b", "c", "d", "e") as cluster:
        await cluster.until(lambda: len(cluster.view.voters) == 5, 60)
        topic = await cluster.topic(partitions=20, replication=replication)
        raft_leader = (await cluster.leader()).name
        victims = [name for name in "abcde" if name != raft_leader][:2]
        assert any({*victims} <= {*replicas} for replicas in topic.replicas)
        for victim in victims:
            await cluster[victim].crash()
        await cluster.until(lambda: not {*victims} & {*cluster.now().leaders})
        with trio.fail_after(60):
            while [  # noqa: ASYNC110
                v for v in victims if await cluster.operations.remove_node(v, force=True)
            ]:
                await trio.sleep(0.2)
        for victim in victims:
            del cluster.nodes[victim]
        await cluster.until(lambda: NO_LEADER not in cluster.now().leaders)
        await cluster.until(lambda: all(len(isr) == replication for isr in cluster.now().isrs), 30)


async def test_a_live_node_removed_by_force_is_drained(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c") as cluster:
        await cluster.topic(partitions=3)
        assert await cluster.operations.remove_node("b", force=True) == 3
        await cluster.until(lambda: cluster.state("b") is NodeState.DRAINING, 1)
