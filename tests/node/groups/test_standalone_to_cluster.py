"""Growing a standalone node into a cluster while consumers keep running."""

import pytest
import trio

from chronosdb.client import Conflict
from tests.support.growth import add_machines, restart_as_cluster, start_standalone, until_copied
from tests.support.in_cluster import unstarted_cluster

PARTITIONS = 4


@pytest.mark.long
async def test_an_existing_consumer_becomes_one_member_on_all_nodes(clock):  # noqa: ARG001
    async with unstarted_cluster(idle_timeout_ms=24 * 3_600_000) as nodes:
        await start_standalone(nodes)
        async with nodes.library() as db:
            await db.create_topic("t", partitions=PARTITIONS)
            async with db.consume("t", group="g") as events:
                await restart_as_cluster(nodes)
                await add_machines(nodes, db, "n2", "n3")
                await until_copied(nodes, "t", 3)
                await db.cluster.transfer("n2", topic="t", partition=1)
                while (await nodes.wait_for_leaders()).leaders[1] != "n2":  # noqa: ASYNC110 - no event to wait for
                    await trio.sleep(0.1)
                await trio.sleep(1)
                for number in range(4 * PARTITIONS):
                    await db.publish("t", b"", message_id=f"e{number}")
                    with trio.fail_after(2):
                        await (await anext(events)).ack()


async def test_creating_an_existing_standalone_topic_still_succeeds(clock):  # noqa: ARG001
    """Applications create their topics at every start, usually without a replication factor."""
    async with unstarted_cluster("n1") as nodes:
        await start_standalone(nodes)
        async with nodes.library() as db:
            made = await db.create_topic("t", partitions=2, max_attempts=3)
            await restart_as_cluster(nodes)
            assert (
                await db.create_topic("t", partitions=2, max_attempts=3)
            ).settings == made.settings
            with pytest.raises(Conflict):
                await db.create_topic("t", partitions=2)
            await db.cluster.set_replication("t", 1)
            await db.create_topic("t", partitions=2, max_attempts=3)
