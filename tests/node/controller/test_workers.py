"""Limits on cluster operations when the nodes are workers of one machine."""

import pytest
from trio.testing import MockClock

from chronosdb.node.controller.operations import Operations
from chronosdb.wire.errors import Conflict
from tests.node.controller.nodes import nodes


async def test_a_worker_cluster_admits_no_other_nodes_and_removes_no_workers(
    autojump_clock: MockClock,
) -> None:
    async with nodes(autojump_clock, "worker-1") as cluster:
        operations = Operations(cluster["worker-1"].metadata, of_workers=True)
        await operations.add_node("worker-2", "w:1")
        with pytest.raises(Conflict, match="start with more workers"):
            await operations.add_node("n9", "n9:1")
        await cluster.operations.add_node("n9", "n9:1")
        assert await operations.remove_node("n9") == 0
        with pytest.raises(Conflict, match="start with fewer workers"):
            await operations.remove_node("worker-2")
