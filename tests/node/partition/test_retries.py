"""Retry timing, attempt counts and dead-lettering of failed deliveries."""

import pytest

from chronosdb.wire import Row
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, LeaseLost, NotFound
from tests.node.partition.support import restart
from tests.support.in_process import Broker, topic_broker
from tests.support.raw_client import Delivery, RawClient, event

FAST: dict[str, int] = {"ack_timeout_ms": 5000, "backoff_ms": 0, "backoff_max_ms": 0}


async def test_a_nack_with_a_delay_redelivers_after_exactly_that_delay(node, client):
    await client.publish(event("a"))
    await client.subscribe()
    first = await client.next_event()
    await client.nack(first, delay_ms=12_345)
    due_ms = node.now_ms + 12_345
    again = await client.next_event()
    assert again.arrived_ms == due_ms
    assert again.attempt == 2
    assert again.message_id == "a"
    assert again.position == 0
    assert again.offset == 0


async def test_backoff_doubles_up_to_its_maximum_with_jitter(clock):
    settings = {"backoff_ms": 1000, "backoff_max_ms": 5000, "max_attempts": 100}
    async with topic_broker(clock, topic=settings) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        parts = set()
        delivery = await client.next_event()
        for full_ms in (1000, 2000, 4000, 5000, 5000):
            failed_ms = node.now_ms
            await client.nack(delivery)
            delivery = await client.next_event()
            part = (delivery.arrived_ms - failed_ms) / full_ms
            assert 0.8 <= part <= 1
            parts.add(part)
        assert len(parts) > 1


async def test_an_unacked_event_goes_to_another_member_after_the_timeout(clock):
    """Check guarantee I16."""
    async with topic_broker(clock, topic=FAST) as (node, silent):
        await silent.publish(event("a"))
        await silent.subscribe(credit=1)
        lost = await silent.next_event()
        other = await node.connect()
        await other.subscribe()
        assert await other.drain(4999) == []
        again = await other.next_event()
        assert again.attempt == 2
        assert again.arrived_ms == lost.arrived_ms + 5000
        with pytest.raises(LeaseLost, match="position 0, attempt 1"):
            await silent.nack(lost)
        with pytest.raises(LeaseLost):
            await silent.extend(lost, 1000)


async def test_extending_a_lease_delays_redelivery(clock):
    async with topic_broker(clock, topic=FAST) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        got = await client.next_event()
        for _ in range(5):
            await node.advance(4000)
            await client.extend(got, 6000)
        extended_ms = node.now_ms
        again = await client.next_event()
        assert again.arrived_ms == extended_ms + 6000


async def test_a_late_ack_counts_while_the_event_is_leased_again_or_awaits_a_retry(clock):
    """Check guarantee I8."""
    async with topic_broker(clock, topic={**FAST, "backoff_ms": 0}) as (node, slow):
        await slow.publish(event("held"), event("waiting"))
        await slow.subscribe(credit=2)
        held, waiting = await slow.events(2)
        await slow.nack(waiting, delay_ms=60_000)
        other = await node.connect()
        await other.subscribe()
        assert (await other.next_event()).message_id == "held"
        await slow.ack(held, waiting)
        assert await other.drain(200_000) == []
        assert await slow.drain() == []


async def test_acks_are_idempotent(client):
    await client.publish(event("a"))
    await client.subscribe()
    got = await client.next_event()
    first = await client.post_ack(got)
    second = await client.post_ack(got)
    await client.reply(first)
    await client.reply(second)
    await client.ack(got)


async def test_a_member_that_leaves_releases_its_leases_at_once(clock):
    async with topic_broker(clock) as (node, first):
        await first.publish(event("a"))
        subscription = await first.subscribe()
        await first.next_event()
        second = await node.connect()
        await second.subscribe()
        await first.unsubscribe(subscription)
        given = await second.next_event(within_ms=10)
        assert given.attempt == 2
        third = await node.connect()
        await third.subscribe()
        await second.close()
        assert (await third.next_event(within_ms=10)).attempt == 3


async def test_disconnects_do_not_count_towards_max_attempts(clock):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 2}) as (node, client):
        await client.publish(event("a"))
        for _ in range(3):
            member = await node.connect()
            await member.subscribe()
            await member.next_event()
            await member.close()
        await client.subscribe()
        await client.nack(await client.next_event(), reason="first failure")
        assert (await client.next_event()).attempt == 5
        await restart(node, client, "crash")
        await client.subscribe()
        last = await client.next_event()
        assert last.attempt == 5
        await client.nack(last, reason="second failure")
        await read_dead_letters(node, client)
        assert (await client.next_event()).meta["reason"] == "second failure"


async def test_subscribing_creates_the_dead_letter_topic_of_an_existing_topic(clock):
    async with topic_broker(clock, topic=FAST | {"max_attempts": 1}) as (node, client):
        dlq_reader = await node.connect()
        await dlq_reader.subscribe(topic="t.dlq")
        with pytest.raises(NotFound, match=r"no topic 'u\.dlq'"):
            await dlq_reader.subscribe(topic="u.dlq")
        await client.publish(event("a"))
        await client.subscribe()
        await nack_times(client, 1, "broken")
        assert (await dlq_reader.next_event()).meta["message_id"] == "a"


async def read_dead_letters(node: Broker, client: RawClient) -> None:
    await node.advance(1000)
    await client.subscribe(topic="t.dlq")


async def nack_times(client: RawClient, attempts: int, reason: str) -> Delivery:
    """Nack the next event `attempts` times, and return its last delivery."""
    for attempt in range(1, attempts + 1):
        got = await client.next_event()
        assert got.attempt == attempt
        await client.nack(got, delay_ms=0, reason=reason)
    return got


async def test_an_event_that_used_up_its_attempts_goes_to_the_dead_letter_topic(clock):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 3}) as (node, client):
        own = {"colour": "red", "reason": "mine"}
        await client.publish(event("a", 5, b"payload", key=b"k", meta=own))
        await client.subscribe("billing")
        dead = await nack_times(client, 3, "no such account")
        await read_dead_letters(node, client)
        got = await client.next_event()
        assert got.payload == b"payload"
        assert got.key == b"k"
        assert got.meta == {
            "colour": "red",
            "original.reason": "mine",
            "reason": "no such account",
            "group": "billing",
            "attempts": 3,
            "topic": "t",
            "partition": 0,
            "offset": dead.offset,
            "message_id": "a",
            "schedule_ts": 5,
        }
        await client.ack(got)
        assert await client.drain(200_000) == []


@pytest.mark.long
async def test_dead_letters_are_batched_to_keep_up_on_a_slow_disk(clock):
    async with topic_broker(clock, topic=FAST | {"max_attempts": 1}) as (node, client):
        await client.publish(*(event(f"e{n}") for n in range(500)))
        await client.subscribe()
        got = await client.events(500)
        dlq_reader = await node.connect()
        await dlq_reader.subscribe(topic="t.dlq")
        node.threads.delay_s = lambda: 0.01
        for delivery in got:
            place = (delivery.subscription, delivery.partition, delivery.position, 1)
            await client.post(m.Nack(client.number(), *place, None, "broken"))
        letters = await dlq_reader.events(500, within_ms=1000)
        assert [letter.meta["message_id"] for letter in letters] == [d.message_id for d in got]


async def test_an_ack_timeout_uses_up_attempts_too(clock):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 2}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        await client.events(2)
        await client.drain(6000)
        await read_dead_letters(node, client)
        assert (await client.next_event()).meta["reason"] == "ack timeout"


async def test_attempts_are_counted_per_group(clock):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 1}) as (_, client):
        await client.publish(event("a"))
        await client.subscribe("g1")
        await nack_times(client, 1, "bad")
        await client.subscribe("g2")
        assert (await client.next_event()).attempt == 1


async def crash_between_copy_and_settle(node: Broker, client: RawClient) -> None:
    """Dead-letter the next event, and cut the power before its position is settled."""
    got = await client.next_event()
    await client.create_topic("t.dlq")
    await client.get("none", topic="t.dlq")
    node.threads.delay_s = lambda: 0.001
    [_, letters] = node.node.mode.partition_manager.open_partitions()
    await client.nack(got, reason="first reason")
    while not letters.end_offset:
        await node.advance(1)
    await node.crash()
    node.threads.delay_s = float
    await node.advance(60_000)
    await node.start()
    await client.reconnect()


@pytest.mark.long
async def test_a_crash_between_copy_and_settle_leaves_exactly_one_dead_letter(clock):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 1}) as (node, client):
        await client.publish(event("a"))
        await client.subscribe()
        await crash_between_copy_and_settle(node, client)
        await client.subscribe()
        assert await client.drain(1000) == []
        await client.publish(event("b"))
        await client.nack(await client.next_event(), reason="bad")
        await read_dead_letters(node, client)
        got = await client.drain(200_000)
        assert [(d.meta["message_id"], d.meta["reason"]) for d in got[:2]] == [
            ("a", "first reason"),
            ("b", "bad"),
        ]
        await restart(node, client, "crash")
        await client.subscribe()
        assert await client.drain(1000) == []


@pytest.mark.parametrize(
    "meta",
    [
        b"\xff",
        b"\x81\xa1\xff\x01",
        b"\x81\xa1a" + b"\x91" * 60_000 + b"\x01",
        b"\x01",
        b"\x81\x01\x01",
    ],
    ids=["no msgpack", "no UTF-8", "too deep", "no map", "no names"],
)
async def test_undecodable_headers_are_preserved_in_the_dead_letter(clock, meta):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 1}) as (node, client):
        await client.publish(Row(b"a", 1, b"", meta, b"payload"))
        await client.subscribe()
        await nack_times(client, 1, "bad")
        await read_dead_letters(node, client)
        assert (await client.next_event()).meta["undecodable"] == meta


async def test_an_event_of_maximum_size_can_become_a_dead_letter(clock):
    settings = FAST | {"max_attempts": 1}
    async with topic_broker(clock, topic=settings, segment_bytes=1_000_000) as (node, client):
        await client.publish(event("large", payload=bytes(333_300)))
        with pytest.raises(InvalidArgument, match="segment_bytes"):
            await client.publish(event("too large", payload=bytes(333_400)))
        await client.subscribe()
        await nack_times(client, 1, "broken")
        await read_dead_letters(node, client)
        assert (await client.next_event()).meta["message_id"] == "large"


@pytest.mark.long
async def test_a_dead_letter_is_retried_without_limit(clock):
    async with topic_broker(clock, topic={**FAST, "max_attempts": 1}) as (node, client):
        await client.create_topic("t.dlq", **FAST, max_attempts=1)
        await client.publish(event("a"))
        await client.subscribe()
        await nack_times(client, 1, "one")
        await read_dead_letters(node, client)
        last = await nack_times(client, 20, "two")
        again = await client.next_event()
        assert again.position == last.position
        assert again.meta == last.meta
        await client.ack(again)
        assert await client.drain(200_000) == []


@pytest.mark.parametrize(
    "settings",
    [{"backoff_ms": 10**9}, {"ack_timeout_ms": 2**53 - 1}, {"max_attempts": 2**53 - 1}],
    ids=str,
)
async def test_impossible_retry_settings_are_refused_when_the_topic_is_created(client, settings):
    with pytest.raises(InvalidArgument, match=next(iter(settings))):
        await client.create_topic("bad", **settings)
    assert await client.create_topic("bad")
