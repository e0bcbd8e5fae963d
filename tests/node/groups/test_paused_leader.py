"""A leader that resumes after SIGSTOP, unaware that it has been replaced."""

import pytest
import trio
from trio.testing import MockClock

from tests.support.cluster_consumer import attached, publish
from tests.support.in_cluster import Node, cluster
from tests.support.raw_client import event
from tests.support.soak import soak_after
from tests.support.stopped_tasks import Process


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> dict[str, Process]:
    """Record each node's simulated process by name as it starts."""
    started: dict[str, Process] = {}
    launch = Node.launch

    def launch_in_process(node: Node) -> None:
        started[node.name] = Process()
        with started[node.name].bearing():
            launch(node)

    monkeypatch.setattr(Node, "launch", launch_in_process)
    return started


# The order in which its tasks resume depends on the seed.
@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(1, [1, 2, 3]))
async def test_a_resumed_leader_does_not_redeliver_events_acked_meanwhile(
    clock: MockClock, processes: dict[str, Process], seed: int
) -> None:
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
