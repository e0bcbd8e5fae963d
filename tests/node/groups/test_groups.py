"""Group modes, membership changes and start positions on a standalone node."""

from collections import Counter

import pytest
from trio.testing import MockClock

from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, LeaseLost, NotFound
from tests.support.in_process import START_MS, broker, topic_broker
from tests.support.partition_log import read_log
from tests.support.raw_client import Delivery, RawClient, event


async def publish_everywhere(client: RawClient, name: str, partitions: int) -> None:
    for partition in range(partitions):
        await client.publish(event(f"{name}{partition}"), partition=partition)


def partitions_of(deliveries: list[Delivery]) -> set[int]:
    return {d.partition for d in deliveries}


async def test_an_ordered_group_gives_each_partition_to_one_member(clock: MockClock) -> None:
    """The assignment is even, and a join moves as few partitions as possible."""
    async with topic_broker(clock, partitions=6) as (node, a):
        b = await node.connect()
        c = await node.connect()
        await a.subscribe(mode="ordered")
        await publish_everywhere(a, "one", 6)
        assert partitions_of(await a.events(6)) == set(range(6))
        await b.subscribe(mode="ordered")
        await publish_everywhere(a, "two", 6)
        held = [partitions_of(await a.events(3)), partitions_of(await b.events(3))]
        assert held[0] | held[1] == set(range(6))
        await c.subscribe(mode="ordered")
        await publish_everywhere(a, "three", 6)
        new = [partitions_of(await client.events(2)) for client in (a, b, c)]
        assert new[0] < held[0]
        assert new[1] < held[1]
        assert new[0] | new[1] | new[2] == set(range(6))


async def test_the_partitions_of_an_ordered_member_that_leaves_go_to_the_others(
    clock: MockClock,
) -> None:
    """I6: its unacked events are redelivered in order."""
    async with topic_broker(clock, partitions=2) as (node, a):
        b = await node.connect()
        await a.subscribe(mode="ordered")
        await b.subscribe(mode="ordered")
        for i in range(3):
            await publish_everywhere(a, f"e{i}.", 2)
        got = await b.events(3)
        await a.events(3)
        await b.ack(got[0])
        await b.close()
        again = await a.events(2)
        assert [d.position for d in again] == [1, 2]
        assert partitions_of(again) == partitions_of(got)
        assert [d.attempt for d in again] == [2, 2]


@pytest.mark.parametrize("mode", ["ordered", "shared"])
async def test_a_reconnecting_member_replaces_its_stale_subscription(
    clock: MockClock, mode: str
) -> None:
    async with topic_broker(clock) as (node, old):
        await old.subscribe(mode=mode, member="m")
        await old.publish(event("held"))
        assert (await old.next_event()).message_id == "held"
        new = await node.connect()
        await new.subscribe(mode=mode, member="m")
        await new.publish(event("next"))
        got = await new.drain(1000)
        assert [(d.message_id, d.attempt) for d in got] == [("held", 2), ("next", 1)]
        assert await old.drain() == []


async def test_a_delivery_lost_to_a_rebalance_is_not_a_failed_attempt(clock: MockClock) -> None:
    """With one attempt allowed, it would otherwise become a dead letter without being handled."""
    async with topic_broker(clock, partitions=2, topic={"max_attempts": 1}) as (node, old):
        await old.subscribe(mode="ordered")
        await publish_everywhere(old, "e", 2)
        assert len(await old.events(2)) == 2
        new = await node.connect()
        await new.subscribe(mode="ordered")
        assert (await new.next_event()).attempt == 2


async def test_events_for_a_vanished_consumer_are_not_dead_lettered(clock: MockClock) -> None:
    """Its host lost power, so every attempt sent there would time out unseen."""
    topic = {"ack_timeout_ms": 1000}
    async with topic_broker(clock, topic=topic, idle_timeout_ms=60_000) as (node, vanished):
        await vanished.call(m.Ping)
        await vanished.subscribe(mode="ordered")
        await vanished.publish(event("a"))
        await node.wait(61_000)
        client = await node.connect()
        await client.subscribe(mode="ordered")
        assert (await client.next_event()).message_id == "a"


async def test_a_consumer_that_seldom_pings_is_sent_its_events_in_time(clock: MockClock) -> None:
    async with topic_broker(clock, idle_timeout_ms=60_000) as (node, client):
        await client.call(m.Ping)
        await client.subscribe()
        due_ms = node.now_ms + 30_000
        await client.publish(event("a", due_ms))
        assert (await client.next_event()).arrived_ms == due_ms


async def test_a_shared_group_has_more_workers_than_partitions(node, client) -> None:
    workers = [await node.connect() for _ in range(5)]
    for worker in workers:
        await worker.subscribe(credit=4)
    await client.publish(*(event(f"e{i}") for i in range(20)))
    got = [await worker.events(4) for worker in workers]
    assert Counter(d.position for one in got for d in one) == Counter(range(20))


async def test_a_member_without_credit_leaves_its_share_to_others(clock: MockClock) -> None:
    """I16: a slow member does not delay the others."""
    async with topic_broker(clock) as (node, slow):
        quick = await node.connect()
        await slow.subscribe(credit=1)
        await quick.subscribe(credit=100)
        await slow.publish(*(event(f"e{i}") for i in range(10)))
        assert len(await quick.events(9)) == 9


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("earliest", ["old", "middle", "new"]),
        ("latest", ["new"]),
        (0, ["old", "middle", "new"]),
        (START_MS + 2000, ["middle", "new"]),
        (START_MS + 10**12, ["new"]),
    ],
)
async def test_a_new_group_starts_at_the_requested_position(
    node, client, start: str | int, expected: list[str]
) -> None:
    await client.publish(event("old", START_MS + 1000), event("middle", START_MS + 3000))
    await node.advance(1000)
    await node.advance(4000)
    await client.subscribe(start=start)
    await client.publish(event("new"))
    assert [d.message_id for d in await client.drain(1000)] == expected


async def test_an_existing_group_ignores_the_requested_start(node, client) -> None:
    """I7: this also holds after a restart."""
    await client.publish(event("a"), event("b"))
    await client.subscribe(start="latest")
    await node.restart()
    await client.reconnect()
    await client.publish(event("c"))
    await client.subscribe(start="earliest")
    assert [d.message_id for d in await client.drain(1000)] == ["c"]


async def test_a_group_keeps_its_mode(node, client) -> None:
    await client.subscribe(mode="ordered")
    with pytest.raises(Conflict, match="ordered"):
        await client.subscribe(mode="shared")
    await node.restart()
    await client.reconnect()
    with pytest.raises(Conflict, match="ordered"):
        await client.subscribe(mode="shared")
    await client.subscribe(mode="ordered")


async def test_two_members_that_create_a_group_together_create_it_once(clock: MockClock) -> None:
    """An event that fires between the two requests is not skipped by the second."""
    async with topic_broker(clock) as (node, a):
        b = await node.connect()
        await a.publish(event("between", START_MS + 1000))
        with node.threads.held("_write"):
            await node.advance(1000)  # the event is being fired
            await a.post(m.Subscribe(90, 1, "t", "g", "shared", "latest", 10))
            await a.drain(1)
        with node.threads.held("_write"):
            await a.drain(1)  # it has fired, and the group is being created
            await b.post(m.Subscribe(91, 1, "t", "g", "shared", "latest", 10))
            await b.drain(1)
        await b.reply(91)
        got = await a.drain(10) + await b.drain(10)
        assert read_log(node.disk).groups == [("g", 0)]
        assert [d.message_id for d in got] == ["between"]


async def test_unsubscribing_during_a_join_leaves_no_stale_member(clock: MockClock) -> None:
    async with topic_broker(clock) as (node, hasty):
        patient = await node.connect()
        with node.threads.held("_write"):
            await hasty.post(m.Subscribe(90, 1, "t", "g", "ordered", "earliest", 10))
            await hasty.drain(1)
            await hasty.post(m.Ack(91, 1, 0, memoryview(bytes(8) + b"\1" + bytes(7))))
            await hasty.post(m.Unsubscribe(92, 1))
            await hasty.drain(1)
        with pytest.raises(NotFound, match="closed before it joined"):
            await hasty.reply(90)
        with pytest.raises(NotFound, match="no subscription 1"):
            await hasty.reply(91)
        await hasty.reply(92)
        await patient.subscribe(mode="ordered")
        await patient.publish(event("a"))
        assert (await patient.next_event(within_ms=100)).message_id == "a"
        assert await hasty.drain() == []


async def test_unsubscribing_while_the_partition_opens_leaves_no_stale_member(
    clock: MockClock,
) -> None:
    """The subscription number can be reused at once."""
    async with broker(clock) as node:
        hasty = await node.connect()
        patient = await node.connect()
        await hasty.create_topic("t")
        with node.threads.held("open"):
            await hasty.post(m.Subscribe(90, 1, "t", "g", "ordered", "earliest", 10))
            await hasty.post(m.Unsubscribe(91, 1))
            await hasty.post(m.Subscribe(92, 1, "t", "other", "ordered", "earliest", 10))
            await hasty.drain(1)
        with pytest.raises(NotFound, match="closed before it joined"):
            await hasty.reply(90)
        await hasty.reply(91)
        await hasty.reply(92)
        await patient.subscribe(mode="ordered")
        await patient.publish(event("a"))
        assert (await patient.next_event(within_ms=100)).message_id == "a"
        assert (await hasty.next_event(within_ms=100)).message_id == "a"
        await hasty.unsubscribe(1)
        await patient.publish(event("b"))
        assert await hasty.drain(100) == []


async def test_one_connection_may_have_many_subscriptions(client) -> None:
    await client.create_topic("u")
    first = await client.subscribe("g1")
    await client.subscribe("g2")
    await client.subscribe("g1", topic="u")
    await client.publish(event("a"))
    await client.publish(event("b"), topic="u")
    assert sorted(d.message_id for d in await client.events(3)) == ["a", "a", "b"]
    with pytest.raises(Conflict, match="subscription"):
        await client.call(m.Subscribe, first, "t", "g3", "shared", "earliest", 1)
    await client.unsubscribe(first)
    await client.call(m.Subscribe, first, "t", "g3", "shared", "earliest", 1)


async def test_a_member_cannot_nack_a_lease_it_has_lost(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=1) as (node, a):
        number = await a.subscribe(mode="ordered")
        await a.publish(event("a"))
        lost = await a.next_event()
        b = await node.connect()
        await b.subscribe(mode="ordered")
        await a.unsubscribe(number)
        await b.next_event()
        await a.call(m.Subscribe, number, "t", "g", "ordered", "earliest", 10)
        with pytest.raises(LeaseLost):
            await a.nack(lost)
        assert await b.drain(10) == []
