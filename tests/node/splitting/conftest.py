from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.in_cluster import cluster
from tests.support.in_process import broker


@pytest.fixture(params=["standalone", "cluster"])
def site(request, clock):
    """Return a context manager that yields the nodes and a client, with an empty topic "t"."""

    @asynccontextmanager
    async def running(partitions=1, topic=None, **settings):
        is_cluster = request.param == "cluster"
        async with (cluster if is_cluster else broker)(clock, **settings) as nodes:
            await trio.sleep(2 if is_cluster else 0)
            async with nodes.library(timeout_s=30) as db:
                await db.create_topic("t", partitions, **(topic or {}))
                members = list(nodes.nodes.values()) if is_cluster else [nodes]
                try:
                    yield members, db
                finally:
                    for node in filter(lambda one: one.died, members):
                        raise (await node.failure())[0]

    return running
