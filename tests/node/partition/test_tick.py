"""A coarser `tick` needs fewer fsyncs. Events fire less than a tick late, and never early (I3)."""

import pytest

from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

#: 100 due times within 700 ms.
DUE_MS = range(START_MS + 1001, START_MS + 1701, 7)


@pytest.mark.parametrize(
    ("tick_ms", "wheel_size", "fsyncs"), [(1, 256, 100), (1, 16, 100), (10, 4096, 70), (100, 16, 7)]
)
async def test_events_of_one_tick_share_an_fsync(clock, tick_ms, wheel_size, fsyncs):
    async with topic_broker(clock, tick_ms=tick_ms, wheel_size=wheel_size) as (node, client):
        await client.publish(*(event(str(due), due) for due in DUE_MS))
        await node.wait(900)
        node.disk.calls.clear()
        await node.wait(900)
        assert node.disk.calls.count("fdatasync") == pytest.approx(fsyncs, abs=2)
        async with node.library() as db:
            late_ms = [e.fired_ts - e.schedule_ts async for e in db.replay("t", by="fired")]
        assert len(late_ms) == len(DUE_MS)
        assert 0 <= min(late_ms) <= max(late_ms) < tick_ms


async def test_a_write_between_ticks_fires_only_the_events_that_are_due(clock):
    async with topic_broker(clock, tick_ms=10_000) as (node, client):
        await client.publish(event("due", START_MS + 1000), event("later", START_MS + 3000))
        await node.wait(2000)
        assert (await client.get("due")).state == "pending"
        await client.publish(event("now"))
        states = [(await client.get(name)).state for name in ("due", "now", "later")]
        assert states == ["fired", "fired", "pending"]
