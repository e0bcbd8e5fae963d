"""`fsync = "periodic"`: acks do not wait for the disk, and a power cut may take the last interval, no more."""

from __future__ import annotations

from trio.testing import MockClock

from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.raw_client import event

HOUR_MS = 3_600_000
INTERVAL_MS = 50
CHECKPOINT_MS = 30_000


async def cut_power(node: Broker) -> None:
    """As in a real machine, whose view store is synced at each write: it may know more than the log."""
    await node.end_process()
    node.disk.crash()


async def test_a_clock_set_back_does_not_put_off_the_sync(clock: MockClock) -> None:
    """What was acked an interval ago is on disk, whatever the wall clock shows."""
    async with topic_broker(clock, fsync="periodic", fsync_interval_ms=INTERVAL_MS) as (
        node,
        client,
    ):
        await client.publish(event("a", START_MS + HOUR_MS))
        node.step_clock(-HOUR_MS)
        await node.wait(1000)
        await client.publish(event("b", START_MS + HOUR_MS))
        await node.wait(1000)
        await cut_power(node)
        await node.start()
        await client.reconnect()
        assert (await client.get("a")).state == "pending"
        assert (await client.get("b")).state == "pending"


async def test_who_lost_events_to_it_can_turn_it_off(clock: MockClock) -> None:
    """The views had seen what the log has lost: that is no damage, whatever `fsync` is at the next start."""
    async with topic_broker(clock, fsync="periodic", fsync_interval_ms=INTERVAL_MS) as (
        node,
        client,
    ):
        await node.wait(1000)
        await client.publish(event("a", START_MS + HOUR_MS))
        await node.wait(CHECKPOINT_MS - 1010)
        await client.publish(event("b", START_MS + HOUR_MS))
        await node.wait(20)
        await cut_power(node)
        node.settings["fsync"] = "batch"
        await node.start()
        await client.reconnect()
        assert (await client.get("a")).state == "pending"
        assert (await client.get("b")).state == ""
