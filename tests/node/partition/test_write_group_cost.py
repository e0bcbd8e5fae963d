"""What a write group costs to decide: it is one step of the event loop, and everybody waits for it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from trio.testing import MockClock

from chronosdb.node.partition.writing.committer import Committer
from chronosdb.wire import Row, encode_batch
from chronosdb.wire import messages as m
from tests.budget.counting import Instructions
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.raw_client import RawClient, event

FAR_MS = START_MS + 10**9
#: Events that are cancelled, or published again, and publishes that wait for the same write.
MANY, OTHERS = 1000, 200


@pytest.fixture
def costs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Instructions that each write group took."""
    found: list[int] = []
    decide = Committer._decide

    def counted(self: Committer, proposals: Sequence[Any]) -> Any:
        with Instructions() as instructions:
            group = decide(self, proposals)
        found.append(sum(instructions.everything().values()))
        return group

    monkeypatch.setattr(Committer, "_decide", counted)
    return found


async def cost_of_one_group(
    node: Broker, client: RawClient, costs: list[int], *messages: m.Message
) -> int:
    """All of these wait for the same write."""
    with node.threads.held("_write"):
        await client.publish_later(event(f"first, before {len(costs)}", FAR_MS))
        await node.wait(1)
        for message in messages:
            await client.post(message)
        await node.wait(1)
        costs.clear()
    await node.wait(1)
    return max(costs)


@pytest.mark.parametrize("what", ["cancelled", "repeated"])
async def test_many_events_cost_no_more_beside_many_publishes(
    clock: MockClock, costs: list[int], what: str
) -> None:
    """Not a look at each of those for each of these: with thousands of both that took seconds."""
    async with topic_broker(clock) as (node, client):

        def publish(*rows: Row) -> m.Message:
            return m.Publish(client.number(), "t", 0, memoryview(encode_batch(rows)))

        def change(due_ms: int) -> m.Message:
            if what == "repeated":
                return publish(*(event(f"{due_ms} {n}", due_ms) for n in range(MANY)))
            page = (due_ms, due_ms + 1, None, None, MANY, False)
            return m.CancelWhere(client.number(), "t", 0, *page)

        for due_ms in (FAR_MS, FAR_MS + 1):
            await client.publish(*(event(f"{due_ms} {n}", due_ms) for n in range(MANY)))
        others = [publish(event(f"other {n}", 2 * FAR_MS)) for n in range(2 * OTHERS)]
        alone = await cost_of_one_group(node, client, costs, change(FAR_MS))
        alone += await cost_of_one_group(node, client, costs, *others[:OTHERS])
        both = (*others[OTHERS:], change(FAR_MS + 1))
        assert await cost_of_one_group(node, client, costs, *both) < 1.5 * alone
