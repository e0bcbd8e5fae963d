"""A consumer whose connection breaks."""

import anyio
import pytest

from chronosdb.client import Event, LeaseLost
from chronosdb.wire import messages as m
from tests.client.real_node import MOMENT_S, node_and_client, on_real_node, settled
from tests.client.virtual_time import both_backends


@on_real_node
async def test_subscription_resumes_after_a_reconnect(node, db) -> None:
    await db.publish_many("orders", [Event(payload=b"")] * 4)
    async with db.consume("orders", group="g") as events:
        await (await anext(events)).ack()
        await node.cut_all()
        again = [await anext(events) for _ in range(3)]
        assert [ev.position for ev in again] == [1, 2, 3]
        for ev in again:
            await ev.ack()
    assert settled(node) == {0, 1, 2, 3}


@on_real_node
async def test_buffered_events_are_not_duplicated_by_a_reconnect(node, db) -> None:
    await db.publish_many("orders", [Event(payload=b"")] * 4)
    async with db.consume("orders", group="g") as events:
        await anyio.sleep(MOMENT_S)
        await node.cut_all()
        await anyio.sleep(MOMENT_S)
        seen = [await anext(events) for _ in range(4)]
        assert [(ev.position, ev.attempt) for ev in seen] == [(i, 1) for i in range(4)]
        assert await events.receive(timeout=1) is None


@on_real_node
async def test_ack_works_after_a_reconnect(node, db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        await node.cut_all()
        await ev.ack()
        assert settled(node) == {0}


@on_real_node
async def test_a_lease_survives_a_reconnect(node, db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        await node.cut_all()
        await db.ping()
        await ev.extend(5)
        await ev.nack(delay=0)
        assert (await anext(events)).attempt == 2


@both_backends
async def test_a_long_outage_loses_the_lease() -> None:
    async with node_and_client() as (node, db), db.consume("orders", group="g") as events:
        await db.publish("orders", b"")
        ev = await anext(events)
        await node.cut_all()
        node.down = True
        await anyio.sleep(60)
        for attempt in (ev.extend(5), ev.nack()):
            with pytest.raises(LeaseLost, match="no node has taken over"):
                await attempt
        assert not node.got(m.Nack)


@on_real_node
async def test_held_events_use_credits_after_a_reconnect(node, db) -> None:
    await db.publish_many("orders", [Event(payload=b"")] * 9)
    async with db.consume("orders", group="g", credits=5) as events:
        held = [await anext(events) for _ in range(3)]
        await node.cut_all()
        await db.ping()
        await anyio.sleep(1)
        assert [subscribe.credits for subscribe in node.got(m.Subscribe)] == [5, 2]
        for ev in held:
            await ev.ack()
        await anyio.sleep(MOMENT_S)
        assert sum(credit.credits for credit in node.got(m.Credit)) <= 3


@on_real_node
async def test_a_cancelled_consumer_still_unsubscribes(node, db) -> None:
    with anyio.move_on_after(1):
        async with db.consume("orders", group="g") as events:
            await anext(events)
    await anyio.sleep(MOMENT_S)
    assert len(node.got(m.Unsubscribe)) == 1
    assert not node.members
