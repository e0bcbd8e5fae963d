"""A record that the log cannot take fails its own request, and nothing else (I23)."""

import pytest

from chronosdb.node.partition import opening
from chronosdb.wire.errors import InvalidArgument
from tests.support.in_process import topic_broker
from tests.support.raw_client import event

SEGMENT_BYTES = 1 << 20
HUGE = event("huge", payload=bytes(SEGMENT_BYTES * 2 // 3))


@pytest.fixture(autouse=True)
def no_earlier_check(monkeypatch):
    monkeypatch.setattr(opening, "max_batch_bytes", lambda *_: 2 * SEGMENT_BYTES)


async def test_the_neighbours_of_an_oversized_request_are_stored_in_order(clock):
    async with topic_broker(clock, segment_bytes=SEGMENT_BYTES) as (node, client):
        await client.subscribe()
        committer = node.node.mode.partition_manager.open_partitions()[0]._committer
        committer.pause(True)
        await client.publish_later(event("a"))
        huge = await client.publish_later(HUGE)
        await client.publish_later(event("b"))
        await node.wait(1)
        committer.pause(False)
        with pytest.raises(InvalidArgument, match="too large to store"):
            await client.reply(huge)
        assert [one.message_id for one in await client.events(2)] == ["a", "b"]


async def test_a_timer_that_was_due_with_an_oversized_request_fires(clock):
    async with topic_broker(clock, segment_bytes=SEGMENT_BYTES) as (node, client):
        await client.subscribe()
        await client.publish(event("timer", node.now_ms + 10))
        committer = node.node.mode.partition_manager.open_partitions()[0]._committer
        committer.pause(True)
        await client.publish_later(HUGE)
        await node.wait(20)
        committer.pause(False)
        assert (await client.next_event(within_ms=100)).message_id == "timer"
