"""Expired events are settled for each group instead of being delivered."""

import pytest

from chronosdb.wire import EventBatch, Row
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import Conflict, InvalidArgument
from tests.node.partition.support import HOUR_MS, restart
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import Delivery, RawClient, event


def expiring(message_id: str, expires_ms: int, at: int | None = None, payload: bytes = b"") -> Row:
    return event(message_id, at, payload)._replace(expires_ms=expires_ms)


async def progress(client: RawClient, group: str = "g") -> m.GroupPartition:
    reply = await client.call(m.DescribeGroup, "t", group)
    [partition] = reply.group.partitions
    assert isinstance(partition, m.GroupPartition)
    return partition


async def counted(client: RawClient) -> tuple[int, int]:
    """Return the topic's counts of delivery attempts and settled deliveries."""
    [topic] = (await client.call(m.Stats)).node.topics
    return topic.delivered, topic.settled


def names(deliveries: list[Delivery]) -> list[str]:
    return [delivery.message_id for delivery in deliveries]


async def test_an_event_is_delivered_before_it_expires_and_not_from_then_on(node, client):
    await client.publish(expiring("a", START_MS + 1000), event("b"))
    await node.wait(999)
    await client.subscribe("early")
    assert names(await client.drain(1)) == ["a", "b"]
    late = await node.connect()
    await late.subscribe("late")
    assert names(await late.drain(1)) == ["b"]


async def test_a_retry_that_comes_due_during_a_sweep_waits_without_turns(node, client):
    await client.subscribe()
    await client.publish(event("a"))
    await client.nack(await client.next_event(), delay_ms=10)
    [partition] = node.node.mode.partition_manager.open_partitions()
    group = partition.deliveries.group("g")
    turns = []

    def may_send():
        turns.append(None)
        return len(turns) < 100

    partition.deliveries.holds.may_send = may_send
    group.is_sweeping = True
    await node.wait(100)
    assert len(turns) < 5
    group.is_sweeping = False
    group.host.wake()
    assert (await client.next_event()).attempt == 2


@pytest.mark.long
async def test_expired_events_are_settled_durably_and_cost_no_credit(node, client):
    rows = [expiring(f"e{n}", START_MS + 5) if n % 3 else event(f"e{n}") for n in range(1000)]
    await client.publish(*rows)
    await node.wait(10)
    await client.subscribe(credit=334)
    got = await client.drain(1)
    assert names(got) == [f"e{n}" for n in range(0, 1000, 3)]
    assert [d.position for d in got] == list(range(0, 1000, 3))
    assert (await progress(client)).lag == 334
    await client.ack(*got)
    assert (await progress(client)).lag == 0
    await restart(node, client, "crash")
    assert (await progress(client)).position == 1000
    await client.subscribe()
    assert await client.drain(HOUR_MS) == []


@pytest.mark.long
async def test_many_expired_events_do_not_block_a_live_one(node, client):
    for start in range(0, 9000, 3000):
        rows = (expiring(f"e{n}", START_MS + 5) for n in range(start, start + 3000))
        await client.publish(*rows)
    await client.publish(event("alive"))
    await node.wait(10)
    await client.subscribe(credit=1)
    assert names(await client.drain(1)) == ["alive"]
    assert await counted(client) == (1, 9000)


@pytest.mark.long
async def test_there_is_no_further_attempt_after_the_expiry(clock):
    async with topic_broker(clock, max_attempts=3, ack_timeout_ms=30_000) as (node, client):
        expires_ms = START_MS + 20_000
        await client.publish(*(expiring(i, expires_ms) for i in ("nacked", "in time", "kept")))
        await client.subscribe()
        nacked, in_time, kept = await client.events(3)
        await client.nack(in_time, delay_ms=10_000)
        await client.nack(nacked, delay_ms=20_000)
        again = await client.next_event()
        assert again.message_id == "in time"
        assert again.attempt == 2
        await node.wait(12_000)
        assert kept.message_id == "kept"
        assert node.now_ms > expires_ms
        assert await client.drain(HOUR_MS) == []
        assert (await progress(client)).lag == 0
        # Four attempts, three events, and no dead-letter topic.
        assert await counted(client) == (4, 3)


async def test_an_ack_after_the_expiry_counts(node, client):
    await client.publish(expiring("a", START_MS + 1000))
    await client.subscribe()
    delivery = await client.next_event()
    await node.wait(5000)
    await client.ack(delivery)
    assert await counted(client) == (1, 1)


async def test_a_clock_step_back_does_not_revive_an_expired_event(node, client):
    await client.publish(expiring("a", START_MS + 5000))
    await node.wait(6000)
    await client.publish(event("b"))
    node.step_clock(-5000)
    await client.subscribe()
    assert names(await client.drain(100)) == ["b"]


async def test_an_expired_event_is_visible_to_get_and_replay(node, client):
    expires_ms = START_MS + 2000
    await client.publish(expiring("a", expires_ms, START_MS + 1000, b"payload"))
    page = await client.call(m.ListPending, "t", 0, 0, 2**62, None, None, 10)
    assert EventBatch(page.batch).expires(0) == expires_ms
    await node.wait(3000)
    await client.subscribe()
    assert await client.drain(1) == []
    found = await client.get("a")
    assert found.state == "fired"
    assert EventBatch(found.batch).expires(0) == expires_ms
    async with node.library() as db:
        for by in ("offset", "published", "scheduled", "fired"):
            [seen] = [e async for e in db.replay("t", by=by)]
            assert seen.expires_ts == expires_ms
            assert seen.payload == b"payload"


@pytest.mark.long
async def test_a_moved_event_keeps_its_expiry(client):
    expires_ms = START_MS + 2 * HOUR_MS
    await client.publish(expiring("a", expires_ms, START_MS + HOUR_MS))
    for due_ms in (expires_ms, expires_ms + 1):
        with pytest.raises(InvalidArgument, match=f"expires at {expires_ms}"):
            await client.call(m.Change, "t", 0, b"a", due_ms)
    await client.call(m.Change, "t", 0, b"a", expires_ms - 1)
    await client.subscribe()
    [only] = await client.events(1, within_ms=3 * HOUR_MS)
    assert only.schedule_ts == only.sent_ms == expires_ms - 1
    await client.ack(only)


async def test_an_event_that_would_never_be_delivered_is_refused(node, client):
    for at in (START_MS + 10, START_MS + 11):
        with pytest.raises(InvalidArgument, match="never be delivered"):
            await client.publish(event("ok"), expiring("a", START_MS + 10, at))
    await node.wait(10)
    with pytest.raises(InvalidArgument, match=f"not after schedule_ts {START_MS + 10}"):
        await client.publish(event("ok"), expiring("a", START_MS + 10))
    assert (await client.get("ok")).state == ""


async def test_a_publish_that_is_repeated_after_the_expiry_is_a_duplicate(node, client):
    row = expiring("a", START_MS + 10)
    assert row.due_ms == NOW
    await client.publish(row)
    await node.wait(1000)
    assert (await client.publish(row)).duplicates == b"\x01"
    later = row._replace(expires_ms=START_MS + 99_000)
    assert (await client.publish(later)).duplicates == b"\x01"
    with pytest.raises(Conflict):
        await client.publish(row._replace(expires_ms=None))


async def test_the_library_shows_when_an_event_expires(db):
    await db.publish("t", b"x", message_id="a", after=60, expires_after=30)
    expected = START_MS + 90_000
    assert [e.expires_ts async for e in db.pending("t")] == [expected]
    found = await db.get("t", "a")
    assert found is not None
    assert found.expires_ts == expected
    async with db.consume("t", group="g") as events:
        delivery = await anext(events)
        assert delivery.expires_ts == expected
        await delivery.ack()


async def test_a_redriven_dead_letter_does_not_expire(clock):
    async with topic_broker(clock, max_attempts=1) as (node, _), node.library() as db:
        await db.publish("t", b"x", expires_after=1)
        async with db.consume("t", group="g") as events:
            await (await anext(events)).nack()
            await node.wait(5000)
            assert await db.dlq.redrive("t") == 1
            again = await anext(events)
            assert again.payload == b"x"
            assert again.expires_ts is None
            await again.ack()


async def test_events_published_after_a_step_back_expire_by_the_wall_clock(node, client):
    node.step_clock(2 * HOUR_MS)
    await client.publish(event("ahead"))
    node.step_clock(-2 * HOUR_MS)
    await client.publish(expiring("a", node.now_ms + 5000), expiring("b", node.now_ms + 1000))
    await node.wait(1000)
    await client.subscribe()
    assert names(await client.drain(100)) == ["ahead", "a"]
