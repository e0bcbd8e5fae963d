"""Timer precision of a whole node under virtual time."""

import pytest
from trio.testing import MockClock

from tests.support.in_process import START_MS, broker
from tests.support.raw_client import event

DAY_MS = 24 * 3_600_000


@pytest.mark.parametrize("days", [1, 365, 100 * 365])
async def test_an_event_fires_at_the_exact_millisecond_however_far_ahead(
    clock: MockClock, days: int
) -> None:
    due_ms = START_MS + days * DAY_MS
    async with broker(clock) as node:
        client = await node.connect()
        await client.create_topic()
        await client.publish(event("far", due_ms))
        await node.advance(due_ms - node.now_ms - 1)
        client = await node.connect()
        await client.subscribe()
        assert await client.drain() == []
        await node.advance(due_ms - node.now_ms)
        [got] = await client.drain()
        assert got.message_id == "far"
        assert got.sent_ms == due_ms
        assert got.arrived_ms == due_ms
        await client.ack(got)
