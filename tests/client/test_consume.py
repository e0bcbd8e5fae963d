import datetime as dt
from typing import Any

import anyio
import pytest

from chronosdb.client import Client, Event, InvalidArgument, NotFound
from chronosdb.wire import messages as m
from tests.client.real_node import MOMENT_S, node_and_client, on_real_node, take
from tests.client.virtual_time import both_backends


async def publish(db: Client, count: int, topic: str = "orders") -> None:
    await db.publish_many(topic, [Event(payload=b"%d" % i) for i in range(count)])


@on_real_node
async def test_delivery_exposes_all_event_fields(node, db) -> None:
    now_ms = node.machine.now_ms
    await db.publish("orders", b"p", message_id="a", key=b"k", meta={"n": None}, at=now_ms + 100)
    await anyio.sleep(0.107)
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        assert ev.message_id == "a"
        assert ev.payload == b"p"
        assert ev.key == b"k"
        assert ev.meta == {"n": None}
        assert ev.schedule_ts == now_ms + 100
        assert ev.published_ts == now_ms
        assert ev.partition == 0
        assert ev.offset == 0
        assert ev.position == 0
        assert ev.attempt == 1
        assert ev.lateness_ms == 7
        assert repr(ev) == "<Delivery 'a' partition=0 position=0 attempt=1>"


@on_real_node
async def test_an_event_without_key_and_headers_has_none(db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        assert ev.key is None
        assert ev.meta == {}
        assert ev.payload == b""


@on_real_node
async def test_deliveries_come_in_the_order_of_their_positions(db) -> None:
    await publish(db, 10)
    async with db.consume("orders", group="g", credits=3) as events:
        for i in range(10):
            ev = await anext(events)
            assert ev.position == i
            assert ev.payload == b"%d" % i
            await ev.ack()


@both_backends
async def test_iteration_waits_for_events_that_are_not_due_yet() -> None:
    async with node_and_client() as (_, db), db.consume("orders", group="g") as events:
        await db.publish("orders", b"later", after=60)
        with anyio.move_on_after(1) as waited:
            await anext(events)
        assert waited.cancelled_caught
        assert (await anext(events)).payload == b"later"


@on_real_node
async def test_credits_limit_unsettled_events(node, db) -> None:
    await publish(db, 10)
    async with db.consume("orders", group="g", credits=4) as events:
        held = [await anext(events) for _ in range(4)]
        with anyio.move_on_after(1) as waited:
            await anext(events)
        assert waited.cancelled_caught
        assert node.delivered == 4
        await held[0].ack()
        assert (await anext(events)).position == 4


@both_backends
async def test_batches_return_buffered_events_up_to_the_limit() -> None:
    async with node_and_client(partitions=2) as (_, db):
        await publish(db, 10)
        async with db.consume("orders", group="g") as events:
            await anyio.sleep(MOMENT_S)
            sizes = []
            payloads = set()
            async for batch in events.batches(max_events=4):
                sizes.append(len(batch))
                payloads |= {ev.payload for ev in batch}
                await batch.ack()
                if sum(sizes) == 10:
                    break
            assert sizes == [4, 4, 2]
            assert payloads == {b"%d" % i for i in range(10)}


@both_backends
async def test_a_batch_is_a_sequence_of_deliveries() -> None:
    async with node_and_client(partitions=2) as (_, db):
        await publish(db, 9)
        async with db.consume("orders", group="g") as events:
            await anyio.sleep(MOMENT_S)
            batch = await anext(events.batches())
            listed = [(ev.partition, ev.position) for ev in batch]
            assert [(ev.partition, ev.position) for ev in map(batch.__getitem__, range(9))] == (
                listed
            )
            assert (batch[-1].partition, batch[-1].position) == listed[-1]
            assert [(ev.partition, ev.position) for ev in batch[2:7:2]] == listed[2:7:2]
            assert repr(batch) == "<DeliveryBatch of 9>"
            with pytest.raises(IndexError):
                batch[9]


@on_real_node
async def test_several_tasks_share_a_subscription(db) -> None:
    await publish(db, 20)
    seen: list[int] = []
    async with db.consume("orders", group="g", credits=5) as events:

        async def work() -> None:
            async for ev in events:
                seen.append(ev.position)
                await ev.ack()
                if len(seen) == 20:
                    tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            for _ in range(3):
                tasks.start_soon(work)
    assert sorted(seen) == list(range(20))


@on_real_node
async def test_leaving_releases_buffered_events(node, db) -> None:
    await publish(db, 10)
    async with db.consume("orders", group="g") as events:
        await (await anext(events)).ack()
    assert isinstance(node.received[-1], m.Unsubscribe)
    async with db.consume("orders", group="g") as events:
        with anyio.fail_after(1):
            again = await take(events, 9)
        assert [(ev.position, ev.attempt) for ev in again] == [(i, 1) for i in range(1, 10)]


@both_backends
async def test_leaving_ends_the_iteration_of_other_tasks() -> None:
    async with node_and_client() as (_, db), anyio.create_task_group() as tasks:

        async def iterate(events: Any) -> None:
            assert [ev async for ev in events] == []

        async with db.consume("orders", group="g") as events:
            tasks.start_soon(iterate, events)
            await anyio.sleep(MOMENT_S)


@on_real_node
async def test_block_exception_propagates_and_unsubscribes(node, db) -> None:
    with pytest.raises(ValueError, match="mine"):
        async with db.consume("orders", group="g"):
            raise ValueError("mine")
    assert node.got(m.Unsubscribe)


@on_real_node
async def test_subscription_options_reach_the_node(node, db) -> None:
    start = dt.datetime(1970, 1, 1, 0, 0, 1, tzinfo=dt.UTC)
    async with (
        db.consume("orders", group="g", credits=7, mode="shared", start=start),
        db.consume("orders", group="h", start="latest"),
    ):
        first, second = node.got(m.Subscribe)
    assert first.group == "g"
    assert first.mode == "shared"
    assert first.start == 1000
    assert first.credits == 7
    assert second.group == "h"
    assert second.mode == "ordered"
    assert second.start == "latest"
    assert second.credits == 256
    assert first.subscription != second.subscription


@on_real_node
async def test_an_unknown_topic_cannot_be_consumed(db) -> None:
    with pytest.raises(NotFound, match="none"):
        async with db.consume("none", group="g"):
            raise AssertionError("not reached")


@pytest.mark.parametrize(
    "arguments",
    [
        {"topic": "a b"},
        {"group": ""},
        {"credits": 0},
        {"credits": 1_000_001},
        {"mode": "both"},
        {"start": "soon"},
    ],
)
@on_real_node
async def test_invalid_options_are_rejected_before_sending(
    node, db, arguments: dict[str, Any]
) -> None:
    with pytest.raises(InvalidArgument):
        async with db.consume(**{"topic": "orders", "group": "g", **arguments}):
            raise AssertionError("not reached")
    assert not node.got(m.Subscribe)


@pytest.mark.parametrize("limit", [0, -1, None, 1.5])
@both_backends
async def test_a_batch_holds_at_least_one_event(limit: Any) -> None:
    async with node_and_client() as (_, db), db.consume("orders", group="g") as events:
        with pytest.raises(InvalidArgument, match="max_events"):
            await anext(events.batches(max_events=limit))
