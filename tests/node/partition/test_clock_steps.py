"""Wall-clock steps cause no early, repeated or stuck deliveries (I3, I17)."""

import pytest

from tests.node.partition.support import HOUR_MS, restart
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event


@pytest.mark.parametrize("step_ms", [900, HOUR_MS])
async def test_a_step_forward_fires_overdue_events_within_half_a_second(node, client, step_ms):
    await client.subscribe()
    await client.publish(event("a", START_MS + step_ms))
    assert await client.drain(step_ms // 1000) == []
    node.step_clock(step_ms)
    stepped_ms = node.now_ms
    got = await client.next_event()
    assert got.arrived_ms - stepped_ms <= 500
    assert got.sent_ms >= got.schedule_ts


@pytest.mark.long
async def test_a_step_back_fires_nothing_early(node, client):
    await client.publish(event("a", START_MS + 1000))
    await client.subscribe()
    node.step_clock(-HOUR_MS)
    assert await client.drain(HOUR_MS) == []
    assert (await client.next_event()).arrived_ms == START_MS + 1000


@pytest.mark.long
async def test_a_step_back_fires_nothing_twice(node, client):
    await client.publish(event("a", START_MS + 1000), event("b", START_MS + 2000))
    await client.subscribe()
    await client.ack(await client.next_event())
    node.step_clock(-HOUR_MS)
    await restart(node, client, "crash")
    await client.subscribe()
    got = await client.next_event(within_ms=2 * HOUR_MS)
    assert got.message_id == "b"
    assert got.arrived_ms == START_MS + 2000
    await client.ack(got)
    assert await client.drain(2 * HOUR_MS) == []


@pytest.mark.parametrize("names", ["a", "ab", "abcdefghi"], ids=["alone", "few", "many"])
async def test_a_delivery_after_a_step_back_does_not_look_early(node, client, names):
    for name in names:
        await client.publish(event(name, START_MS + 1000))
    await node.advance(1000)
    node.step_clock(-HOUR_MS)
    await client.subscribe()
    got = await client.next_event()
    assert got.arrived_ms < got.schedule_ts <= got.sent_ms


async def test_nothing_looks_late_after_a_clock_was_ahead(node, client):
    node.step_clock(HOUR_MS)
    await client.publish(event("ahead"))
    node.step_clock(-HOUR_MS)
    await client.subscribe()
    await client.next_event()
    await client.publish(event("now"))
    got = await client.next_event()
    assert got.sent_ms - got.schedule_ts <= 5


async def test_new_events_fire_by_the_wall_clock_after_a_step_back(node, client):
    await client.subscribe()
    await client.publish(event("before"))
    node.step_clock(-HOUR_MS)
    await client.publish(event("now"), event("soon", node.now_ms + 1000))
    before, now, soon = await client.events(3)
    assert now.message_id == "now"
    assert soon.message_id == "soon"
    assert soon.arrived_ms == now.arrived_ms + 1000
    assert before.published_ms <= now.published_ms


async def test_a_step_forward_ends_no_lease(clock):
    async with topic_broker(clock, topic={"backoff_ms": 0, "ack_timeout_ms": 30_000}) as (
        node,
        client,
    ):
        await client.publish(event("a"))
        await client.subscribe()
        first = await client.next_event()
        node.step_clock(HOUR_MS)
        again = await client.next_event(within_ms=60_000)
        assert again.attempt == 2
        assert 29_000 < again.arrived_ms - first.arrived_ms - HOUR_MS < 32_000
        node.step_clock(-HOUR_MS)
        await client.ack(again)


@pytest.mark.long
@pytest.mark.parametrize("restarted", [False, True])
async def test_a_step_back_does_not_delay_leases_or_retries(clock, restarted):
    async with topic_broker(clock, topic={"ack_timeout_ms": 30_000}) as (node, client):
        node.step_clock(720 * HOUR_MS)
        await node.wait(1000)
        await client.publish(event("given back"), event("lost"))
        await client.subscribe()
        given_back, _ = await client.events(2)
        await client.nack(given_back, delay_ms=60_000)
        set_back_ms = node.now_ms - 720 * HOUR_MS
        node.step_clock(-720 * HOUR_MS)
        if restarted:
            await client.drain(1000)
            await restart(node, client)
            await client.subscribe()
        lost = await client.next_event(within_ms=33_000)
        await client.ack(lost)
        again = await client.next_event(within_ms=61_000)
        assert [lost.message_id, again.message_id] == ["lost", "given back"]
        assert again.arrived_ms >= set_back_ms + 60_000


async def test_a_step_back_during_downtime_does_not_delay_retries(node, client):
    node.step_clock(720 * HOUR_MS)
    await node.wait(1000)
    await client.publish(event("a"))
    await client.subscribe()
    await client.nack(await client.next_event(), delay_ms=60_000)
    await node.crash()
    node.step_clock(-720 * HOUR_MS)
    await node.start()
    await client.reconnect()
    await client.subscribe()
    again = await client.next_event(within_ms=62_000)
    assert again.message_id == "a"
    assert again.attempt == 2


@pytest.mark.long
async def test_an_extension_or_nack_right_after_a_step_back_keeps_its_duration(clock):
    async with topic_broker(clock, topic={"ack_timeout_ms": 30_000}) as (node, client):
        await client.publish(event("extended"), event("given back"))
        await client.subscribe()
        extended, given_back = await client.events(2)
        node.step_clock(-24 * HOUR_MS)
        await client.extend(extended, HOUR_MS // 2)
        await client.nack(given_back, delay_ms=HOUR_MS)
        assert await client.drain(HOUR_MS // 2 - 1000) == []


async def test_an_oscillating_clock_does_not_shorten_leases(clock):
    async with topic_broker(clock, topic={"ack_timeout_ms": 60_000}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        await client.next_event()
        for _ in range(5):
            for step_ms in (10_000, -10_000):
                node.step_clock(step_ms)
                assert await client.drain(2000) == []
        assert await client.drain(30_000) == []


@pytest.mark.long
async def test_slow_drift_does_not_accumulate_into_lateness(node, client):
    await client.publish(event("a", START_MS + HOUR_MS))
    await client.subscribe()
    while node.now_ms < START_MS + HOUR_MS - 10_000:
        await node.advance(10_000)
        node.step_clock(10)
    got = await client.next_event()
    assert 0 <= got.arrived_ms - got.schedule_ts <= 5
