"""Graceful shutdown of a clustered node."""

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from chronosdb.wire.errors import Overloaded
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long


async def test_a_node_can_stop_while_opening_new_replicas(clock: MockClock) -> None:
    async with cluster(clock) as three:
        node = three["n1"]
        client = await three["n2"].connect()

        async def create() -> None:
            with suppress(Overloaded):  # The topic is created, but may not be served in time.
                await client.create_topic("t", 8)

        node.threads.delay_s = lambda: 2.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(create)
            await trio.sleep(0.3)
            await node.stop()
            node.threads.delay_s = float
            await node.start()
        await client.close()
        await three.wait_for_leaders()
        assert len(node.mode.replica_manager.held()) == 8


async def test_startup_can_be_cancelled_while_opening_replicas(clock: MockClock) -> None:
    async with cluster(clock) as three:
        await three.topic(partitions=8)
        node = three["n1"]
        await node.stop()
        for after_s in (3.0, 4.5, 6.0):
            node.threads.delay_s = lambda: 1.0
            node.launch()
            await trio.sleep(after_s)
            await node.stop()
            node.threads.delay_s = float
        await node.start()
        assert len(node.mode.replica_manager.held()) == 8
