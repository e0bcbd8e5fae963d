"""A client in an outage is told the cause; tests/process has the same for every entrance."""

import pytest
import trio

from chronosdb.client import ChronosError
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("survivor_led", "cause"),
    [(True, "has no lease from a majority"), (False, "may have lost its majority")],
)
async def test_a_lost_majority_is_named(clock, survivor_led, cause):
    async with cluster(clock) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic("t", 1)).leaders
        await db.publish("t", b"before")
        survivor = next(one for one in nodes.running if (one.name == leader) == survivor_led)
        for node in nodes.running:
            if node is not survivor:
                await node.kill()
        await trio.sleep(6)
        with pytest.raises(ChronosError, match=f"{cause}.*chronos cluster status"):
            await db.publish("t", b"during")


async def test_a_partition_without_a_leader_names_the_node_that_it_waits_for(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic("t", 1, replication=1)).leaders
        await nodes[leader].kill()
        await trio.sleep(6)
        with pytest.raises(ChronosError, match=f"replicas on {leader}.*chronos cluster status"):
            await db.publish("t", b"during")


async def test_a_closed_client_of_a_cluster_is_not_taken_for_an_outage(clock):
    async with cluster(clock) as nodes:
        await nodes.topic("t", 1)
        async with nodes.library() as db:
            await db.publish("t", b"before", message_id="a")
        with pytest.raises(ChronosError, match=r"the client is closed.*block$") as raised:
            await db.cancel("t", "a")
        assert not raised.value.retryable
