"""The condition behind `/in-sync`."""

import pytest
import trio


@pytest.mark.long
async def test_a_node_is_in_sync_only_after_it_has_caught_up(nodes):
    await nodes.topic(replication=3)
    await nodes["n3"].kill()
    async with nodes.library() as db:
        await db.publish("t", b"missed by n3")
    await trio.sleep(30)
    view = nodes["n1"].view
    assert [view.is_in_sync(name) for name in ("n1", "n2", "n3")] == [True, True, False]
    await nodes["n3"].start()
    await trio.sleep(10)
    assert nodes["n3"].view.is_in_sync("n3")
