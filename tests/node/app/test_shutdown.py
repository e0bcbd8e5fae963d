"""Graceful shutdown completes accepted requests and releases all resources."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.wal.errors import Locked
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded
from tests.support.in_process import START_MS, Broker, broker, topic_broker
from tests.support.raw_client import event


async def stop_slowly(node: Broker, seconds: float) -> None:
    """Stop the node while each disk operation takes `seconds`."""
    node.threads.delay_s = lambda: seconds
    try:
        await node.stop()
    finally:
        node.threads.delay_s = float


async def test_shutdown_completes_queued_publishes_and_notifies_clients(node, client) -> None:
    node.threads.delay_s = lambda: 0.5
    request = await client.publish_later(event("a", START_MS + 10_000))
    await client.drain(1)
    await node.stop()
    assert await client.reply(request) == m.Published(request, 0)
    assert "shutting down" in await client.closed()
    node.threads.delay_s = float
    await node.start()
    await client.reconnect()
    assert (await client.get("a")).state == "pending"


async def test_shutdown_time_is_bounded_when_the_disk_hangs(node, client) -> None:
    await client.publish(event("a", START_MS + 60_000))
    before_ms = node.now_ms
    await stop_slowly(node, 4.0)
    assert node.now_ms - before_ms <= 16_000
    await node.start()
    await client.reconnect()
    assert (await client.get("a")).state == "pending"


async def test_new_requests_are_rejected_during_shutdown(node, client) -> None:
    await client.publish(event("a"))
    await client.subscribe()
    got = await client.next_event()
    other = await node.connect()
    async with trio.open_nursery() as nursery:
        with node.threads.held("sync"):
            nursery.start_soon(node.stop)
            await node.wait(1)
            with pytest.raises(Overloaded, match="shutting down"):
                await other.publish(event("b"))
            with pytest.raises(Overloaded, match="stopping"):
                await other.create_topic("u")
            with pytest.raises(Overloaded):
                await client.ack(got)
    await node.start()
    await client.reconnect()
    assert not await client.create_topic("t")
    await client.subscribe()
    assert (await client.next_event()).message_id == "a"


async def test_a_delivery_lease_can_expire_during_shutdown(clock: MockClock) -> None:
    """The dispatcher must not record the failed attempt in a closed log."""
    async with topic_broker(clock, topic={"ack_timeout_ms": 1000}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        await client.next_event()
        await node.advance(500)
        await stop_slowly(node, 0.4)
        await node.start()


async def test_a_checkpoint_triggered_by_the_last_write_is_complete(clock: MockClock) -> None:
    """The checkpointer has been woken but has not started when the committer stops."""
    async with topic_broker(clock, checkpoint_bytes=64 * 1024) as (node, client):
        async with trio.open_nursery() as nursery:
            with node.threads.held("_write"):
                await client.publish_later(event("a", START_MS + 10**6, b"x" * 100_000))
                await client.drain(1)
                nursery.start_soon(node.stop)
                await node.wait(1)
        await node.start()
        await client.reconnect()
        assert (await client.get("a")).state == "pending"


async def test_a_dead_letter_in_transit_does_not_block_shutdown(clock: MockClock) -> None:
    async with topic_broker(clock, topic={"max_attempts": 1}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        got = await client.next_event()
        async with trio.open_nursery() as nursery:
            with node.threads.held("_open"):
                await client.nack(got, reason="bad")
                nursery.start_soon(node.stop)
                await node.wait(3000)
        assert node.now_ms - START_MS < 8000
        await node.start()
        await client.reconnect()
        await client.subscribe()
        assert await client.drain(1000) == []
        await client.subscribe(topic="t.dlq")
        assert (await client.next_event()).meta["message_id"] == "a"


async def test_the_data_directory_is_locked_until_the_node_stops(clock: MockClock) -> None:
    async with broker(clock) as first, broker(clock, start=False) as second:
        second.disk = first.disk
        with pytest.raises(Locked, match="in use"):
            await second.start()
        client = await first.connect()
        await client.create_topic()
        await first.stop()
        await second.start()
        client = await second.connect()
        assert not await client.create_topic()


async def test_topic_creation_completes_after_the_client_disconnects(clock: MockClock) -> None:
    async with broker(clock) as node:
        hasty = await node.connect()
        patient = await node.connect()
        node.threads.delay_s = lambda: 0.01
        await hasty.post(m.CreateTopic(1, "t", 3, {}))
        await hasty.drain(1)
        await hasty.close()
        await node.wait(1000)
        for partition in range(3):
            await patient.publish(event("a"), partition=partition)
