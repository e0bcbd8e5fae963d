"""The topic limits `max_delay_ms` and `max_pending`."""

import pytest

from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, Overloaded
from tests.node.partition.support import HOUR_MS, change, restart
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import RawClient, event


async def publish(client: RawClient, ms: int, *message_ids: str) -> m.Published:
    """Publish events due `ms` after the start of the test."""
    return await client.publish(*(event(i, START_MS + ms) for i in message_ids))


async def test_an_event_beyond_max_delay_fails_its_whole_batch(clock):
    async with topic_broker(clock, topic={"max_delay_ms": HOUR_MS}) as (node, client):
        pattern = rf"90m ahead; topic 't' takes .* 1h ahead \(max_delay_ms={HOUR_MS}\)"
        with pytest.raises(InvalidArgument, match=pattern):
            await client.publish(event("a"), event("b", START_MS + HOUR_MS * 3 // 2))
        assert (await client.get("a")).state == ""
        await publish(client, HOUR_MS, "a")
        with pytest.raises(InvalidArgument, match="max_delay_ms"):
            await publish(client, HOUR_MS + 1, "b")
        await node.wait(1)
        await publish(client, HOUR_MS + 1, "b")


async def test_an_event_is_not_moved_too_far_ahead(clock):
    async with topic_broker(clock, topic={"max_delay_ms": HOUR_MS}) as (_, client):
        await publish(client, 1000, "a")
        with pytest.raises(InvalidArgument, match="max_delay_ms"):
            await client.call(m.Change, "t", 0, b"a", START_MS + HOUR_MS + 1)
        await client.subscribe()
        assert (await client.next_event()).schedule_ts == START_MS + 1000


async def test_max_pending_limits_only_events_that_are_not_due_yet(clock):
    async with topic_broker(clock, topic={"max_pending": 3}) as (node, client):
        await publish(client, 1000, "a", "b")
        with pytest.raises(
            Overloaded, match=r"2 events are pending .* 't', which allows 3"
        ) as failed:
            await publish(client, HOUR_MS, "c", "d")
        assert failed.value.retryable
        await publish(client, HOUR_MS, "c")
        await client.publish(event("now"), event("past", START_MS - 1))
        assert await change(client, "c") == "cancelled"
        await publish(client, HOUR_MS, "d")
        await node.wait(1001)
        await publish(client, HOUR_MS, "e", "f")
        with pytest.raises(Overloaded):
            await publish(client, HOUR_MS, "g")


async def test_a_batch_above_max_pending_is_an_invalid_argument(clock):
    async with topic_broker(clock, topic={"max_pending": 3}) as (_, client):
        with pytest.raises(InvalidArgument, match="publish fewer at a time"):
            await publish(client, HOUR_MS, "a", "b", "c", "d")
        await client.publish(*(event(f"now-{n}") for n in range(9)))


async def test_a_duplicate_is_accepted_at_the_limit(clock):
    async with topic_broker(clock, topic={"max_pending": 2}) as (_, client):
        await publish(client, HOUR_MS, "a")
        assert (await publish(client, HOUR_MS, "a", "b")).duplicates == b"\x01\x00"
        assert (await publish(client, HOUR_MS, "a", "b")).duplicates == b"\x01\x01"
        with pytest.raises(Overloaded):
            await publish(client, HOUR_MS, "a", "c")


async def test_max_pending_counts_earlier_changes_in_the_same_write_group(clock):
    async with topic_broker(clock, topic={"max_pending": 3}) as (node, client):
        with node.threads.held("_write"):
            await client.publish_later(event("busy"))
            await client.drain(1)
            first = await client.publish_later(
                event("a", START_MS + HOUR_MS), event("b", START_MS + HOUR_MS)
            )
            too_many = await client.publish_later(
                event("c", START_MS + HOUR_MS), event("d", START_MS + HOUR_MS)
            )
            cancelled = client.number()
            await client.post(m.Change(cancelled, "t", 0, b"a", None))
            fits = await client.publish_later(
                event("e", START_MS + HOUR_MS), event("f", START_MS + HOUR_MS)
            )
            await client.drain(1)
        await client.reply(first)
        with pytest.raises(Overloaded):
            await client.reply(too_many)
        await client.reply(cancelled)
        await client.reply(fits)
        counted = await client.call(m.CountPending, "t", 0, 0, 2**62, None)
        assert counted.count == 3


async def test_the_limits_hold_after_a_restart(clock):
    async with topic_broker(clock, topic={"max_pending": 1}) as (node, client):
        await publish(client, HOUR_MS, "a")
        await restart(node, client, "crash")
        with pytest.raises(Overloaded):
            await publish(client, HOUR_MS, "b")


async def test_topic_limits_override_node_limits(clock):
    async with topic_broker(clock, max_delay_ms=1000, max_pending=1) as (_, client):
        await client.create_topic("free", 1, max_delay_ms=0, max_pending=0)
        rows = [event(f"e{n}", START_MS + HOUR_MS) for n in range(9)]
        await client.publish(*rows, topic="free")
        with pytest.raises(InvalidArgument, match="max_delay_ms=1000"):
            await client.publish(rows[0])
        await publish(client, 1000, "a")
        with pytest.raises(Overloaded):
            await publish(client, 1000, "b")


async def test_a_schedule_must_fit_within_max_delay(clock):
    """Occurrences are published up to five seconds ahead, plus the jitter."""
    async with topic_broker(clock, topic={"max_delay_ms": 6000}) as (node, _), node.library() as db:
        with pytest.raises(InvalidArgument, match=r"up to 6001 ms ahead .*max_delay_ms=6000"):
            await db.schedules.put("s", "t", b"x", every=60, jitter=1.001)
        await db.schedules.put("s", "t", b"x", every=60, jitter=1)
        async with db.consume("t", group="g") as events:
            delivery = await anext(events)
            assert delivery.lateness_ms == 0
            await delivery.ack()
