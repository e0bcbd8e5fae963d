"""Nodes that never come back, one after the other; and one of which that was said by mistake."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from chronosdb.raft import NO_LEADER, NodeState
from tests.node.controller.nodes import nodes


@pytest.mark.parametrize("replication", [2, 3])
async def test_two_nodes_that_never_come_back_can_be_given_up(
    autojump_clock: MockClock, replication: int
) -> None:
    """One after the other, though each had what the other had; whoever is left goes on with what it has."""
    async with nodes(autojump_clock, "a", "b", "c", "d", "e") as them:
        await them.until(lambda: len(them.view.voters) == 5, 60)
        topic = await them.topic(partitions=20, replication=replication)
        raft_leader = (await them.raft_leader()).name
        victims = [name for name in "abcde" if name != raft_leader][:2]
        assert any({*victims} <= {*replicas} for replicas in topic.replicas)
        for victim in victims:
            await them[victim].crash()
        await them.until(lambda: not {*victims} & {*them.now().leaders})
        with trio.fail_after(60):
            while [  # noqa: ASYNC110
                v for v in victims if await them.operations.remove_node(v, force=True)
            ]:
                await trio.sleep(0.2)
        for victim in victims:
            del them.world.machines[victim]
        await them.until(lambda: NO_LEADER not in them.now().leaders)
        await them.until(lambda: all(len(isr) == replication for isr in them.now().isrs), 30)


async def test_a_node_that_was_given_up_by_mistake_is_drained(autojump_clock: MockClock) -> None:
    """As long as it is heard, what it has is not lost together with what another one had."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=3)
        assert await them.operations.remove_node("b", force=True) == 3
        await them.until(lambda: them.state("b") is NodeState.DRAINING, 1)
