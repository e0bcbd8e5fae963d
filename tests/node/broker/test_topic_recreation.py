"""Clients with stale metadata for a topic that was recreated with another partition count."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TypeAlias

import pytest
from trio.testing import MockClock

from chronosdb.client import Client, Event, NotFound, PublishResult
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from tests.node.fired.support import ONCE, fail
from tests.support.in_process import broker, topic_broker
from tests.support.raw_client import event

IDS = [f"pay-{i}" for i in range(20)]
HOUR_S = 3600.0

Publish: TypeAlias = Callable[[Client, Sequence[str]], Awaitable[list[PublishResult]]]


async def one_by_one(db: Client, ids: Sequence[str]) -> list[PublishResult]:
    return [await db.publish("t", b"", message_id=each, after=HOUR_S) for each in ids]


async def together(db: Client, ids: Sequence[str]) -> list[PublishResult]:
    due_ms = 2_000_000_000_000
    events = [Event(payload=b"", message_id=each, schedule_ts=due_ms) for each in ids]
    return await db.publish_many("t", events)


async def buffered(db: Client, ids: Sequence[str]) -> list[PublishResult]:
    async with db.publisher("t") as publisher:
        sent = [await publisher.send(b"", message_id=each, after=HOUR_S) for each in ids]
    return [await each for each in sent]


@asynccontextmanager
async def recreated(
    clock: MockClock, before: int, after: int
) -> AsyncIterator[tuple[Client, Client]]:
    """Yield a client that knows the old topic, and the client that recreated it."""
    async with broker(clock) as node, node.library("old") as old, node.library("new") as new:
        await old.create_topic("t", before)
        await old.publish("t", b"", message_id="gone")
        await new.delete_topic("t")
        await new.create_topic("t", after)
        yield old, new


@pytest.mark.parametrize("publish", [one_by_one, together, buffered])
@pytest.mark.parametrize(("before", "after"), [(2, 5), (5, 2)])
async def test_an_id_is_stored_once_whichever_client_publishes_it(
    clock: MockClock, publish: Publish, before: int, after: int
) -> None:
    async with recreated(clock, before, after) as (old, new):
        first = await publish(new, IDS[:10])
        second = await publish(old, IDS)
        assert [result.duplicate for result in first + second] == [False] * 10 + [True] * 10 + [
            False
        ] * 10
        assert [result.partition for result in second[:10]] == [each.partition for each in first]
        assert await new.count_pending("t") == len(IDS)


@pytest.mark.long
@pytest.mark.parametrize(("before", "after"), [(2, 5), (5, 2)])
async def test_a_stale_client_finds_events_by_id_or_key(
    clock: MockClock, before: int, after: int
) -> None:
    for operation in (_get, _reschedule, _pending, _replay, _cancel):
        async with recreated(clock, before, after) as (old, new):
            for key in IDS:
                await new.publish("t", b"", message_id=key, key=key.encode(), after=HOUR_S)
            assert [await operation(old, key) for key in IDS] == [True] * len(IDS), operation


async def _get(db: Client, name: str) -> bool:
    return await db.get("t", name, key=name.encode()) is not None


async def _reschedule(db: Client, name: str) -> bool:
    result = await db.reschedule("t", name, key=name.encode(), after=2 * HOUR_S)
    return result.outcome == "rescheduled"


async def _cancel(db: Client, name: str) -> bool:
    return (await db.cancel("t", name, key=name.encode())).outcome == "cancelled"


async def _pending(db: Client, name: str) -> bool:
    found = [each.message_id async for each in db.pending("t", key=name.encode())]
    return found == [name] and await db.count_pending("t", key=name.encode()) == 1


async def _replay(db: Client, name: str) -> bool:
    return [each.message_id async for each in db.replay("t", key=name.encode())] == [name]


async def test_requests_routed_with_a_stale_partition_count_are_rejected(
    clock: MockClock,
) -> None:
    async with topic_broker(clock, partitions=2) as (_, client):
        for partition in (0, 4):
            with pytest.raises(NotFound, match="has 2 partitions, not 5") as refused:
                await client.call(m.Get, "t", partition, b"a", 5)
            assert refused.value.details == {"partitions": 2}
            with pytest.raises(NotFound, match="has 2 partitions, not 5"):
                await client.call(m.Change, "t", partition, b"a", None, 5)
            with pytest.raises(NotFound, match="has 2 partitions, not 5"):
                await client.publish(event("a"), partition=partition, expected_count=5)
        assert (await client.get("a")).state == ""
        await client.publish(event("a"), expected_count=2)
        await client.publish(event("b"))


async def test_dead_letters_are_redriven_once_into_the_recreated_topic(clock: MockClock) -> None:
    async with topic_broker(clock, topic=ONCE) as (node, client), node.library() as db:
        await fail(client, *map(event, IDS))
        await db.publish("t", b"", message_id="known")
        async with node.library() as new:
            await new.delete_topic("t")
            await new.create_topic("t", 5)
            assert await db.dlq.redrive("t") == len(IDS)
            assert await new.dlq.redrive("t") == 0
            stored = [(each.message_id.encode(), each.partition) async for each in new.replay("t")]
            assert len(stored) == len(IDS)
            assert all(partition == partition_for(None, name, 5) for name, partition in stored)


async def test_an_ack_for_the_old_topic_settles_nothing_in_the_new_one(
    clock: MockClock,
) -> None:
    async with topic_broker(clock) as (node, operator), node.library() as db:
        await operator.publish(event("old"))
        async with db.consume("t", group="g") as deliveries:
            held = await anext(deliveries)
            await node.restart()
            await operator.reconnect()
            await operator.call(m.DeleteTopic, "t")
            await operator.create_topic("t")
            await operator.publish(event("new"))
            new = await anext(deliveries)
            assert held.offset == 0
            assert new.offset == 0
            await held.ack()
            assert (await db.group("t", "g")).lag == 1
        async with db.consume("t", group="g") as deliveries:
            assert (await anext(deliveries)).message_id == "new"


@pytest.mark.parametrize("by", ["published", "scheduled"])
async def test_a_replay_does_not_continue_in_the_recreated_topic(clock: MockClock, by: str) -> None:
    """It would skip the new topic's first events."""
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish_many("t", [Event(payload=b"old")] * 2)
        replay = db.replay("t", by=by, follow=by == "published")
        token = [await anext(replay) for _ in range(2)][-1].token
        await db.delete_topic("t")
        await db.create_topic("t")
        await db.publish_many("t", [Event(payload=b"new")] * 5)
        with pytest.raises(NotFound, match="stored from offset 0"):
            await anext(db.replay("t", by=by, token=token))
        if by == "published":
            with pytest.raises(NotFound, match="stored from offset 0"):
                await anext(replay)
