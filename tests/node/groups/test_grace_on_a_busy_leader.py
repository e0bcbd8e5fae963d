"""A node that already serves a group's members keeps the leases of a partition that it takes over."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from tests.support.in_cluster import cluster


@pytest.mark.long
async def test_a_group_that_opens_before_deliveries_run_has_its_grace_period(
    autojump_clock, monkeypatch
):
    run = Dispatcher.run

    async def run_late(self):
        """On a real node, a waiting member's callback can come before the task's first step."""
        await trio.sleep(0.2)
        await run(self)

    monkeypatch.setattr(Dispatcher, "run", run_late)
    started = []

    async def work(db):
        async with db.consume("t", group="g", mode="shared") as events:
            async for event in events:
                started.append(event.message_id)  # noqa: PERF401 - the loop is cancelled

    async with (
        cluster(autojump_clock) as nodes,
        nodes.library("one") as one,
        nodes.library("two") as two,
        trio.open_nursery() as nursery,
    ):
        topic = await nodes.topic(partitions=3, ack_timeout_ms=600_000)
        nursery.start_soon(work, one)
        nursery.start_soon(work, two)
        await one.publish_many("t", [Event(payload=b"", message_id=f"e{n}") for n in range(30)])
        await trio.sleep(10)  # The grace period of each node's own start is over.
        victim = topic.leaders[0]
        # After a crash that its peers can see, deliveries would wait for the old lease anyway.
        nodes.hosts.isolate(victim, [node.name for node in nodes.running if node.name != victim])
        await nodes[victim].kill()
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert sorted(started) == sorted(f"e{n}" for n in range(30))
