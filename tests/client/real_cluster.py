"""A client on an in-process cluster of real nodes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from chronosdb.client import Client
from tests.support.in_cluster import Cluster, cluster

PARTITIONS = 4


@asynccontextmanager
async def nodes_and_client(clock: MockClock) -> AsyncIterator[tuple[Cluster, Client]]:
    """Yield three nodes with the fully replicated topic "t", and a client."""
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", PARTITIONS, replication=3, min_insync=2, acks="quorum")
        await nodes.wait_for_leaders("t")
        yield nodes, db


async def lose_a_leader(nodes: Cluster) -> str:
    """Kill the leader of partition 0 after a short delay."""
    await trio.sleep(0.05)
    info = await nodes.wait_for_leaders("t")
    await nodes[info.leaders[0]].kill()
    return info.leaders[0]
