"""The CPU cost of deciding a write group, which blocks the event loop."""

from collections.abc import Sequence
from typing import Any

import pytest

from chronosdb.node.partition.writing.committer import Committer
from chronosdb.wire import Row, encode_batch
from chronosdb.wire import messages as m
from tests.costs.budget.counting import Instructions
from tests.support.in_process import START_MS, Broker
from tests.support.raw_client import RawClient, event

FAR_MS = START_MS + 10**9
#: The number of events cancelled or republished, and of other publishes in the write group.
MANY = 1000
OTHERS = 200


@pytest.fixture
def costs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the instructions spent deciding each write group."""
    found: list[int] = []
    decide = Committer._decide

    def counted(self: Committer, proposals: Sequence[Any], now_ms: int) -> Any:
        with Instructions() as instructions:
            group = decide(self, proposals, now_ms)
        found.append(sum(instructions.everything().values()))
        return group

    monkeypatch.setattr(Committer, "_decide", counted)
    return found


async def cost_of_one_group(
    node: Broker, client: RawClient, costs: list[int], *messages: m.Message
) -> int:
    """Send `messages` as one write group, and return its instruction count."""
    with node.threads.held("_write"):
        await client.publish_later(event(f"first, before {len(costs)}", FAR_MS))
        await node.wait(1)
        for message in messages:
            await client.post(message)
        await node.wait(1)
        costs.clear()
    await node.wait(1)
    return max(costs)


@pytest.mark.long
@pytest.mark.parametrize("what", ["cancelled", "repeated"])
async def test_the_costs_of_a_bulk_request_and_many_publishes_add_rather_than_multiply(
    node, client, costs, what
):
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
    separate = await cost_of_one_group(node, client, costs, change(FAR_MS))
    separate += await cost_of_one_group(node, client, costs, *others[:OTHERS])
    both = (*others[OTHERS:], change(FAR_MS + 1))
    assert await cost_of_one_group(node, client, costs, *both) < 1.5 * separate
