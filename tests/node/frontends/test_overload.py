"""Slow or flooding clients use bounded memory and do not delay other clients."""

from functools import partial
from itertools import count
from typing import final

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.frontends.native.output_queue import OutputQueue
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.wire import encode_batch, session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, Overloaded
from tests.support.in_process import START_MS, broker, topic_broker
from tests.support.raw_client import RawClient, event

MIB = 1024 * 1024


@final
class Gauge:
    """The peak size of any output queue, in bytes."""

    most = 0


@pytest.fixture
def gauge(monkeypatch: pytest.MonkeyPatch) -> Gauge:
    found = Gauge()

    buffer = OutputQueue.buffer

    def measured(self: OutputQueue, frame: bytes):
        result = buffer(self, frame)
        found.most = max(found.most, self._nbytes)
        return result

    monkeypatch.setattr(OutputQueue, "buffer", measured)
    return found


async def flood(client: RawClient, message: m.Message, times: int) -> None:
    """Send a message repeatedly without reading the responses."""
    data = client.session.send(message)
    for _ in range(times):
        await client.stream.send_all(data)


async def test_unread_responses_are_bounded(clock: MockClock, gauge: Gauge) -> None:
    async with topic_broker(clock, idle_timeout_ms=60_000) as (node, client):
        await client.publish(event("big", START_MS + 10**9, b"x" * MIB))
        with pytest.raises(trio.BrokenResourceError):
            await flood(client, m.Get(1, "t", 0, b"big"), 10_000)
        assert 16 * MIB < gauge.most < 18 * MIB
        assert node.now_ms - START_MS < 70_000


@pytest.mark.long
async def test_unread_deliveries_are_bounded_regardless_of_credit(
    clock: MockClock, gauge: Gauge
) -> None:
    async with topic_broker(clock) as (node, quick):
        slow = await node.connect()
        await slow.subscribe(credit=1_000_000)
        for i in range(30):
            await quick.publish(*(event(f"e{i}.{j}", payload=b"x" * 32 * 1024) for j in range(50)))
        assert gauge.most < 5.1 * MIB
        await quick.subscribe()
        assert len(await quick.events(1000)) == 1000


@pytest.mark.long
async def test_large_deliveries_are_bounded_in_bytes(client, gauge: Gauge) -> None:
    for i in range(40):
        await client.publish(event(f"e{i}", payload=b"x" * MIB))
    await client.subscribe(credit=1000)
    got = await client.events(40)
    assert [(d.position, d.attempt) for d in got] == [(i, 1) for i in range(40)]
    assert gauge.most < 5.1 * MIB


@pytest.mark.long
async def test_a_stalled_consumer_times_out_and_loses_its_partition(clock: MockClock) -> None:
    async with topic_broker(clock, idle_timeout_ms=60_000) as (node, stuck):
        await stuck.subscribe(mode="ordered", credit=10_000)
        for i in range(20):
            rows = (event(f"e{i}.{j}", START_MS + 1000, b"x" * 64 * 1024) for j in range(10))
            await stuck.publish(*rows)
        other = await node.connect()
        await other.subscribe(mode="ordered")
        for _ in range(5):
            await node.wait(20_000)
            await other.call(m.Ping)
        assert len(await other.events(200)) == 200


async def test_publishes_in_flight_are_bounded_while_the_disk_hangs(clock: MockClock) -> None:
    async with topic_broker(clock, max_inflight_bytes=17 * MIB) as (node, client):
        batch = memoryview(encode_batch([event("a", START_MS + 10**9, b"x" * MIB)]))
        sent = 0
        with node.threads.held("_write"), trio.move_on_after(10):
            for sent in range(100):
                await client.post(m.Publish(sent, "t", 0, batch))
        assert 17 <= sent <= 20
        for request in range(sent):
            await client.reply(request)


@pytest.mark.long
async def test_small_requests_in_flight_are_bounded_while_the_disk_hangs(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chronosdb.node.frontends.native.connection._UNANSWERED", 3000)
    async with topic_broker(clock) as (node, client):
        subscription = await client.subscribe()
        await client.publish(event("a"))
        await client.next_event()
        first_run = memoryview(bytes(8) + b"\1" + bytes(7))
        data = client.session.send(m.Ack(1, subscription, 0, first_run))
        sent = count()
        with node.threads.held("_write"), trio.move_on_after(10):
            while next(sent) < 1000:
                await client.stream.send_all(data * 100)
        assert 30 <= next(sent) < 100


async def test_a_full_queue_rejects_publishes_but_accepts_acks(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = partial(CommitOptions, queue_bytes=MIB)
    monkeypatch.setattr("chronosdb.node.app.node.CommitOptions", small)
    async with topic_broker(clock) as (node, client):
        await client.subscribe()
        await client.publish(event("a"))
        got = await client.next_event()
        with node.threads.held("_write"):
            taken = [
                await client.publish_later(event(f"b{i}", payload=b"x" * MIB)) for i in range(2)
            ]
            await client.drain(1)
            with pytest.raises(Overloaded, match="slow down"):
                await client.publish(event("refused"))
            ack = await client.post_ack(got)
        for request in (*taken, ack):
            await client.reply(request)
        assert (await client.get("refused")).state == ""
        await client.publish(event("refused"))


async def test_connections_over_the_limit_are_rejected_with_a_reason(clock: MockClock) -> None:
    async with broker(clock, max_connections=2) as node:
        first = await node.connect()
        second = await node.connect()
        third = node.client()
        await third.dial()
        assert "2 connections" in await third.closed()
        await first.close()
        await node.wait(1)
        await (await node.connect()).create_topic()
        await second.create_topic()


async def test_an_idle_client_is_disconnected_unless_it_pings(clock: MockClock) -> None:
    async with topic_broker(clock, idle_timeout_ms=60_000) as (node, quiet):
        lively = await node.connect()
        for _ in range(7):
            await node.wait(10_000)
            await lively.call(m.Ping)
        assert "timed out" in await quiet.closed()
        await lively.publish(event("a"))


async def test_a_node_pause_does_not_time_out_active_clients(clock: MockClock) -> None:
    async with topic_broker(clock, idle_timeout_ms=60_000) as (node, client):
        for request in range(10):
            assert isinstance(client.stream, Stream)
            assert client.stream.send_now(client.session.send(m.Ping(request)))
            await node.advance(70_000)
            await client.reply(request)


async def test_a_response_beyond_the_frame_limit_fails_only_its_request(client, monkeypatch):
    await client.publish(event("large", payload=bytes(5000)), event("small"))
    monkeypatch.setattr(session, "MAX_FRAME_BYTES", 4000)
    with pytest.raises(InvalidArgument, match="response is too large"):
        await client.get("large")
    assert (await client.get("small")).offset == 1
