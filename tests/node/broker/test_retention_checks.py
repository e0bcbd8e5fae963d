"""The periodic check of retention outlasts the loss of the node's lease."""

import pytest
import trio

from tests.support.in_cluster import cluster


@pytest.mark.long
async def test_retention_goes_on_after_a_check_that_found_no_lease(autojump_clock, monkeypatch):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=1, retention_ms=1000, dedup_window_ms=1000)
        await db.publish("t", b"first")
        # An election would open the partition again, which starts a check anyway.
        with monkeypatch.context() as patch:
            patch.setattr(type(nodes.any.mode.heartbeats), "held", False)
            await trio.sleep(11)
        await db.publish("t", b"second")
        await trio.sleep(35)
        assert [event.payload async for event in db.replay("t")] == []
