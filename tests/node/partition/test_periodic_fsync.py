"""With `fsync = "periodic"`, a power cut loses at most the last interval."""

from chronosdb.wal import DiskFull, Log
from tests.node.partition.support import HOUR_MS
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.raw_client import event

INTERVAL_MS = 50
CHECKPOINT_MS = 30_000


async def cut_power(node: Broker) -> None:
    """Cut the power but keep the views: the real store is synced, and may be ahead of the log."""
    await node.end_process()
    node.disk.crash()


async def test_a_clock_step_back_does_not_delay_the_sync(clock):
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


async def test_a_lost_tail_is_not_corruption_after_switching_to_batch_fsync(clock):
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


async def test_a_clock_step_back_within_the_interval_does_not_delay_the_sync(clock):
    async with topic_broker(clock, fsync="periodic", fsync_interval_ms=5000) as (node, client):
        await client.publish(event("a", START_MS + HOUR_MS))
        await node.wait(3000)
        node.step_clock(-2500)
        await node.wait(2100)
        await cut_power(node)
        await node.start()
        await client.reconnect()
        assert (await client.get("a")).state == "pending"


async def test_a_full_disk_does_not_delay_the_sync(clock, monkeypatch):
    def no_space(*_, **__):
        raise DiskFull("even the reserve is used up")

    async with topic_broker(clock, fsync="periodic", fsync_interval_ms=1000) as (node, client):
        await client.publish(event("a", START_MS + HOUR_MS), event("fires", START_MS + 500))
        with monkeypatch.context() as full:
            full.setattr(Log, "append", no_space)
            full.setattr(Log, "has_space", lambda _: False)
            await node.wait(1200)
            await cut_power(node)
        await node.start()
        await client.reconnect()
        assert (await client.get("a")).state == "pending"
