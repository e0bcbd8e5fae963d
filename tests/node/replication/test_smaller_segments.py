"""Replicas with different segment sizes, as during a rolling change of `segment_bytes`."""

import pytest
import trio

from tests.support.cluster_consumer import publish
from tests.support.raw_client import event


@pytest.mark.long
async def test_replicas_accept_records_larger_than_their_segments(nodes) -> None:
    info = await nodes.topic(partitions=1)
    with trio.fail_after(60):
        for name in reversed(info.replicas[0]):
            node = nodes[name]
            await node.stop()
            node.settings |= {"segment_bytes": 1_000_000}
            await node.start()
            if name != info.leaders[0]:
                await publish(nodes, 0, event(name, payload=bytes(3_000_000)))
        await publish(nodes, 0, event("small"))
        while len((await nodes.wait_for_leaders()).isrs[0]) < 3:  # noqa: ASYNC110 - no event to wait on
            await trio.sleep(0.1)
