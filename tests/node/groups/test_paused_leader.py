"""A leader that stood still for a while (SIGSTOP): others lead by then, and it has not heard of it."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from tests.support.cluster_consumer import attached, publish
from tests.support.in_cluster import Node, cluster
from tests.support.raw_client import event
from tests.support.stopped_tasks import Process


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> dict[str, Process]:
    """Those of the nodes, by name, as they are started."""
    started: dict[str, Process] = {}
    launch = Node.launch

    def bear(node: Node) -> None:
        started[node.name] = Process()
        with started[node.name].bearing():
            launch(node)

    monkeypatch.setattr(Node, "launch", bear)
    return started


# Which of its tasks comes first when it wakes up is a matter of chance.
@pytest.mark.parametrize("seed", [1, 2, 3])
async def test_what_was_acked_meanwhile_is_not_sent_again(
    clock: MockClock, processes: dict[str, Process], seed: int
) -> None:
    """It was to be sent again while the leader stood still, and the next one has done that."""
    async with cluster(clock, seed=seed) as nodes:
        leader = (await nodes.topic(partitions=1)).leaders[0]
        member = await attached(nodes, "a", mode="shared")
        await publish(nodes, 0, event("e"))
        [first] = await member.drain(100)
        await member.clients[leader].nack(first, delay_ms=900)
        await trio.sleep(0.4)
        processes[leader].stop()
        asleep = member.clients.pop(leader)
        [second] = await member.drain(6000)
        await member.ack(second)
        processes[leader].go_on()
        assert await asleep.drain(3000) == []
