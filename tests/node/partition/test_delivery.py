"""The path from publish to ack on a healthy node."""

from typing import Any

import pytest

from chronosdb.node.partition.delivering import sender
from chronosdb.node.partition.delivering.sender import Sender
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, NotFound
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event


async def test_an_event_is_delivered_as_published_and_not_again_after_its_ack(node, client):
    """Check guarantees I2 and I8."""
    published_ms = node.now_ms
    due_ms = published_ms + 5000
    await client.publish(event("a", due_ms, b"\x00bytes", key=b"k", meta={"m": 1}))
    await client.subscribe()
    got = await client.next_event()
    assert got.message_id == "a"
    assert got.payload == b"\x00bytes"
    assert got.key == b"k"
    assert got.meta == {"m": 1}
    assert got.offset == 0
    assert got.position == 0
    assert got.attempt == 1
    assert got.schedule_ts == due_ms
    assert got.published_ms == published_ms
    assert got.sent_ms == due_ms
    await client.ack(got)
    assert await client.drain(120_000) == []


async def test_an_event_without_a_time_or_with_a_past_one_fires_at_once(node, client):
    await client.subscribe()
    stored_ms = node.now_ms
    await client.publish(event("now"), event("past", 1), event("before 1970", -5))
    got = await client.events(3)
    assert {d.message_id: d.schedule_ts for d in got} == {
        "before 1970": -5,
        "past": 1,
        "now": stored_ms,
    }
    assert {d.arrived_ms for d in got} == {stored_ms}


async def test_events_fire_in_order_of_due_time_then_offset(client):
    """Check guarantee I6."""
    later = START_MS + 2000
    sooner = START_MS + 1000
    await client.publish(event("c", later), event("a", sooner))
    await client.publish(event("b", sooner), event("d", later))
    await client.subscribe()
    got = await client.events(4)
    assert [d.message_id for d in got] == ["a", "b", "c", "d"]
    assert [d.position for d in got] == [0, 1, 2, 3]
    assert [d.arrived_ms for d in got] == [sooner, sooner, later, later]


@pytest.mark.long
async def test_each_timer_fires_on_its_exact_millisecond(client):
    dues = [START_MS + 1 + i * 37 for i in range(700)]
    await client.publish(*(event(f"e{i}", due) for i, due in enumerate(dues)))
    await client.subscribe()
    got = await client.events(700)
    assert [d.schedule_ts for d in got] == dues
    assert [d.arrived_ms for d in got] == dues


async def test_a_fired_event_waits_for_a_subscriber(node, client):
    """Check guarantee I4."""
    await client.publish(event("a", START_MS + 1000))
    await node.advance(3_600_000)
    await client.reconnect()
    await client.subscribe()
    assert (await client.next_event()).message_id == "a"


async def test_each_group_gets_every_event(client):
    await client.publish(event("a"))
    for group in ("g1", "g2"):
        await client.subscribe(group)
        await client.ack(await client.next_event())


async def test_credit_is_never_exceeded(client):
    await client.publish(*(event(f"e{i}") for i in range(20)))
    subscription = await client.subscribe(credit=3)
    first = await client.drain(10_000)
    assert [d.offset for d in first] == [0, 1, 2]
    await client.ack(*first)
    assert await client.drain(10_000) == []
    await client.post(m.Credit(subscription, 2))
    await client.post(m.Credit(subscription, 3))
    assert [d.offset for d in await client.drain(10_000)] == [3, 4, 5, 6, 7]


async def test_no_credit_no_delivery(client):
    subscription = await client.subscribe(credit=0)
    await client.publish(event("a"))
    assert await client.drain(1000) == []
    await client.post(m.Credit(subscription, 1))
    assert (await client.next_event()).message_id == "a"


@pytest.mark.long
async def test_large_and_many_events_arrive_whole(client):
    payloads = [bytes([i]) * (700_000 + i) for i in range(6)] + [b"x" * (4 << 20)]
    for i, payload in enumerate(payloads):
        await client.publish(event(f"e{i}", payload=payload))
    await client.subscribe()
    assert [d.payload for d in await client.events(len(payloads))] == payloads


async def test_get_reports_unknown_pending_and_fired_events(node, client):
    assert (await client.get("a")).state == ""
    published_ms = node.now_ms
    await client.publish(event("a", START_MS + 60_000))
    pending = await client.get("a")
    assert pending.state == "pending"
    assert pending.offset == 0
    assert pending.published_ms == published_ms
    await node.advance(59_000)
    await client.reconnect()
    assert (await client.get("a")).state == "pending"
    await node.advance(1000)
    assert (await client.get("a")).state == "fired"


async def test_each_partition_has_its_own_offsets_and_positions(clock):
    async with topic_broker(clock, partitions=3) as (_, client):
        await client.subscribe()
        for partition in (2, 0, 2):
            await client.publish(event(f"p{partition}", 1 + partition), partition=partition)
        await client.publish(event("more"), partition=2)
        got = await client.events(3)
        assert sorted((d.partition, d.position, d.offset) for d in got) == [
            (0, 0, 0),
            (2, 0, 0),
            (2, 1, 1),
        ]


async def test_an_unknown_topic_partition_or_subscription_is_not_found(client):
    with pytest.raises(NotFound, match="no topic 'nope'"):
        await client.publish(event("a"), topic="nope")
    with pytest.raises(NotFound, match="has 1 partitions; there is no partition 1"):
        await client.publish(event("a"), partition=1)
    with pytest.raises(NotFound, match="no topic 'nope'"):
        await client.subscribe(topic="nope")
    with pytest.raises(NotFound, match="no subscription 99"):
        await client.call(m.Ack, 99, 0, memoryview(bytes(16)))


async def test_topic_creation_is_idempotent_and_rejects_unknown_settings(client):
    assert await client.create_topic("new", 2, max_attempts=3)
    assert not await client.create_topic("new", 2, max_attempts=3)
    with pytest.raises(InvalidArgument, match="colour"):
        await client.create_topic("other", 1, colour=3)
    names = [topic.name for topic in (await client.call(m.ListTopics)).topics]
    assert names == ["new", "t"]


@pytest.mark.long
async def test_a_long_backlog_is_sent_in_turns(clock, monkeypatch):
    sent: list[int] = []
    deliver = Sender.send

    def counting(self: Sender, group: Any, now_ms: int) -> None:
        before = group.queue.leased
        deliver(self, group, now_ms)
        sent.append(group.queue.leased - before)

    monkeypatch.setattr(Sender, "send", counting)
    async with topic_broker(clock) as (_, client):
        for batch in range(10):
            await client.publish(*[event(f"{batch}-{i}") for i in range(1000)])
        await client.subscribe(credit=10_000)
        assert len(await client.events(10_000)) == 10_000
        assert max(sent) < 5000


@pytest.mark.long
@pytest.mark.parametrize("payload", [b"", bytes(5000)], ids=["small", "large"])
async def test_expired_events_of_a_scattered_backlog_are_skipped(clock, payload):
    async with topic_broker(clock, record_cache_bytes=0) as (node, client):
        for batch in range(3):
            rows = [event(f"{batch}-{i}", START_MS + 60_000 + i, payload) for i in range(200)]
            # Every second event expires, but must still be read.
            rows[::2] = [row._replace(expires_ms=START_MS + 60_500) for row in rows[::2]]
            await client.publish(*rows)
        await node.wait(61_000)
        await client.subscribe(credit=10_000)
        expected = [f"{batch}-{i}" for i in range(1, 200, 2) for batch in range(3)]
        assert [e.message_id for e in await client.drain(1)] == expected
        [topic] = (await client.call(m.Stats)).node.topics
        assert topic.delivered == 300
        assert topic.settled == 300


@pytest.mark.long
async def test_groups_with_a_backlog_take_turns(clock, monkeypatch):
    monkeypatch.setattr(sender, "_TURN", 100)
    monkeypatch.setattr(sender, "_SOLE_STEP", 100)
    async with topic_broker(clock, record_cache_bytes=0) as (node, client):
        for batch in range(2):
            await client.publish(*(event(f"{batch}-{i}", START_MS + 1000 + i) for i in range(200)))
        await node.wait(2000)
        with node.threads.held("read"):
            groups = {await client.subscribe(f"g{group}", credit=999) for group in range(5)}
            await node.wait(10)  # The last member is on its roster by then.
        got = await client.drain(1)
        assert len(got) == 5 * 400
        assert {delivery.subscription for delivery in got[:1000]} == groups
