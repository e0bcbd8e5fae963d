"""An operator, or NTP, sets the wall clock: nothing is early, nothing twice, nothing stuck (I3, I17)."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

HOUR_MS = 3_600_000


@pytest.mark.parametrize("step_ms", [900, HOUR_MS])
async def test_a_step_forward_fires_what_it_passed_within_half_a_second(
    clock: MockClock, step_ms: int
) -> None:
    """Waits are woken to look at the wall clock again, short ones too."""
    async with topic_broker(clock) as (node, client):
        await client.subscribe()
        await client.publish(event("a", START_MS + step_ms))
        assert await client.drain(step_ms // 1000) == []
        node.step_clock(step_ms)
        stepped_ms = node.now_ms
        got = await client.next_event()
        assert got.arrived_ms - stepped_ms <= 500
        assert got.sent_ms >= got.schedule_ts


async def test_a_step_back_fires_nothing_early(clock: MockClock) -> None:
    """What was a second away is an hour and a second away now."""
    async with topic_broker(clock) as (node, client):
        await client.publish(event("a", START_MS + 1000))
        await client.subscribe()
        node.step_clock(-HOUR_MS)
        assert await client.drain(HOUR_MS) == []
        assert (await client.next_event()).arrived_ms == START_MS + 1000


async def test_a_step_back_fires_nothing_twice(clock: MockClock) -> None:
    """What has fired has fired; what it had settled stays settled; also over a crash."""
    async with topic_broker(clock) as (node, client):
        await client.publish(event("a", START_MS + 1000), event("b", START_MS + 2000))
        await client.subscribe()
        await client.ack(await client.next_event())
        node.step_clock(-HOUR_MS)
        await node.crash()
        await node.start()
        await client.reconnect()
        await client.subscribe()
        got = await client.next_event(within_ms=2 * HOUR_MS)
        assert (got.message_id, got.arrived_ms) == ("b", START_MS + 2000)
        await client.ack(got)
        assert await client.drain(2 * HOUR_MS) == []


async def test_a_delivery_after_a_step_back_does_not_look_early(clock: MockClock) -> None:
    """It was fired at its time; `sent_ms` is not before that."""
    async with topic_broker(clock) as (node, client):
        await client.publish(event("a", START_MS + 1000))
        await node.advance(1000)
        node.step_clock(-HOUR_MS)
        await client.subscribe()
        got = await client.next_event()
        assert got.arrived_ms < got.schedule_ts <= got.sent_ms


async def test_nothing_looks_late_after_a_clock_was_ahead(clock: MockClock) -> None:
    """A machine may begin with its clock hours ahead: log time stays there, lateness does not."""
    async with topic_broker(clock) as (node, client):
        node.step_clock(HOUR_MS)
        await client.publish(event("ahead"))
        node.step_clock(-HOUR_MS)
        await client.subscribe()
        await client.next_event()
        await client.publish(event("now"))
        got = await client.next_event()
        assert got.sent_ms - got.schedule_ts <= 5


async def test_publishing_goes_on_after_a_step_back(clock: MockClock) -> None:
    """New events fire by the wall clock as it is now, in a log whose times never fall."""
    async with topic_broker(clock) as (node, client):
        await client.subscribe()
        await client.publish(event("before"))
        node.step_clock(-HOUR_MS)
        await client.publish(event("now"), event("soon", node.now_ms + 1000))
        before, now, soon = await client.events(3)
        assert (now.message_id, soon.message_id) == ("now", "soon")
        assert soon.arrived_ms == now.arrived_ms + 1000
        assert before.published_ms <= now.published_ms


async def test_a_lease_outlives_no_step(clock: MockClock) -> None:
    """An ack deadline that a step passed is over."""
    async with topic_broker(clock, topic={"backoff_ms": 0}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        await client.next_event()
        node.step_clock(HOUR_MS)
        again = await client.next_event(within_ms=1000)
        assert again.attempt == 2
        node.step_clock(-HOUR_MS)
        await client.ack(again)


@pytest.mark.parametrize("restarted", [False, True])
async def test_a_step_back_keeps_nobody_waiting_for_what_failed(
    clock: MockClock, restarted: bool
) -> None:
    """A machine may begin with its clock a month ahead: what was not acked by then comes again in time."""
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
            await node.restart()
            await client.reconnect()
            await client.subscribe()
        lost = await client.next_event(within_ms=33_000)
        await client.ack(lost)
        again = await client.next_event(within_ms=61_000)
        assert [lost.message_id, again.message_id] == ["lost", "given back"]
        assert again.arrived_ms >= set_back_ms + 60_000


async def test_a_clock_set_back_while_the_node_is_down_keeps_nobody_waiting(
    clock: MockClock,
) -> None:
    """Who finds a clock a month ahead may stop the node first, and then set it."""
    async with topic_broker(clock) as (node, client):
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
        assert (again.message_id, again.attempt) == ("a", 2)


async def test_what_is_asked_for_right_after_a_step_back_holds(clock: MockClock) -> None:
    """More time for one event, and another one back in an hour: nobody has noticed the step by then."""
    async with topic_broker(clock, topic={"ack_timeout_ms": 30_000}) as (node, client):
        await client.publish(event("extended"), event("given back"))
        await client.subscribe()
        extended, given_back = await client.events(2)
        node.step_clock(-24 * HOUR_MS)
        await client.extend(extended, HOUR_MS // 2)
        await client.nack(given_back, delay_ms=HOUR_MS)
        assert await client.drain(HOUR_MS // 2 - 1000) == []


async def test_a_clock_that_goes_to_and_fro_takes_nobodys_time(clock: MockClock) -> None:
    """As where two programs set it, and do not agree: a lease is as long as it was said to be."""
    async with topic_broker(clock, topic={"ack_timeout_ms": 60_000}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        await client.next_event()
        for _ in range(5):
            for step_ms in (10_000, -10_000):
                node.step_clock(step_ms)
                assert await client.drain(2000) == []
        assert await client.drain(30_000) == []


async def test_drift_too_slow_to_notice_does_not_add_up(clock: MockClock) -> None:
    """A wall clock that gains a millisecond every second for an hour still fires on time."""
    async with topic_broker(clock) as (node, client):
        await client.publish(event("a", START_MS + HOUR_MS))
        await client.subscribe()
        while node.now_ms < START_MS + HOUR_MS - 10_000:
            await node.advance(10_000)
            node.step_clock(10)
        got = await client.next_event()
        assert 0 <= got.arrived_ms - got.schedule_ts <= 5
