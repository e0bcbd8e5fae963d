import datetime as dt
from typing import Any

import anyio
import pytest

from chronosdb.client import Client, Event, InvalidArgument, NotFound, Overloaded, ProtocolError
from chronosdb.wire import messages as m
from tests.client.fake_node import (
    WALL_MS,
    Peer,
    client_of,
    fails_with,
    node_and_client,
    on_fake_node,
    one_delivery,
    running_node,
    stays_silent,
)
from tests.client.virtual_time import both_backends


async def publish(db: Client, count: int, topic: str = "orders") -> None:
    await db.publish_many(topic, [Event(payload=b"%d" % i) for i in range(count)])


@on_fake_node
async def test_delivery_exposes_all_event_fields(node, db) -> None:
    await db.publish("orders", b"p", message_id="a", key=b"k", meta={"n": None}, at=WALL_MS + 100)
    node.now_ms += 107
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        assert ev.message_id == "a"
        assert ev.payload == b"p"
        assert ev.key == b"k"
        assert ev.meta == {"n": None}
        assert ev.schedule_ts == WALL_MS + 100
        assert ev.published_ts == WALL_MS
        assert ev.partition == 0
        assert ev.offset == 0
        assert ev.position == 0
        assert ev.attempt == 1
        assert ev.lateness_ms == 7
        assert repr(ev) == "<Delivery 'a' partition=0 position=0 attempt=1>"


@on_fake_node
async def test_an_event_without_key_and_headers_has_none(db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        assert ev.key is None
        assert ev.meta == {}
        assert ev.payload == b""


@on_fake_node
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
    async with node_and_client() as (node, db), db.consume("orders", group="g") as events:
        await db.publish("orders", b"later", after=60)
        with anyio.move_on_after(1) as waited:
            await anext(events)
        assert waited.cancelled_caught
        node.advance(60_000)
        assert (await anext(events)).payload == b"later"


@on_fake_node
async def test_credits_limit_unsettled_events(node, db) -> None:
    await publish(db, 10)
    async with db.consume("orders", group="g", credits=4) as events:
        held = [await anext(events) for _ in range(4)]
        with anyio.move_on_after(1) as waited:
            await anext(events)
        assert waited.cancelled_caught
        assert len(node.cursor("orders", 0, "g").leases) == 4
        await held[0].ack()
        assert (await anext(events)).position == 4


@both_backends
async def test_batches_return_buffered_events_up_to_the_limit() -> None:
    async with node_and_client(partitions=2) as (_, db):
        await publish(db, 10)
        async with db.consume("orders", group="g") as events:
            await anyio.wait_all_tasks_blocked()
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
            await anyio.wait_all_tasks_blocked()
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


@on_fake_node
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


@on_fake_node
async def test_leaving_releases_buffered_events(node, db) -> None:
    await publish(db, 10)
    async with db.consume("orders", group="g") as events:
        await (await anext(events)).ack()
    assert isinstance(node.received[-1], m.Unsubscribe)
    assert not node.cursor("orders", 0, "g").leases
    async with db.consume("orders", group="g") as events:
        assert (await anext(events)).position == 1


@both_backends
async def test_leaving_ends_the_iteration_of_other_tasks() -> None:
    async with node_and_client() as (_, db), anyio.create_task_group() as tasks:

        async def iterate(events: Any) -> None:
            assert [ev async for ev in events] == []

        async with db.consume("orders", group="g") as events:
            tasks.start_soon(iterate, events)
            await anyio.wait_all_tasks_blocked()


@on_fake_node
async def test_leaving_does_not_wait_long_for_a_node_that_hangs(node, db) -> None:
    node.script(m.Unsubscribe, stays_silent)
    async with db.consume("orders", group="g"):
        started_s = anyio.current_time()
    assert anyio.current_time() - started_s == pytest.approx(2)


@on_fake_node
async def test_block_exception_propagates_and_unsubscribes(node, db) -> None:
    with pytest.raises(ValueError, match="mine"):
        async with db.consume("orders", group="g"):
            raise ValueError("mine")
    assert node.got(m.Unsubscribe)


@on_fake_node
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


@on_fake_node
async def test_an_unknown_topic_cannot_be_consumed(db) -> None:
    with pytest.raises(NotFound, match="no topic none"):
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
@on_fake_node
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


@on_fake_node
async def test_subscribe_is_retried_while_the_node_is_overloaded(node, db) -> None:
    await publish(db, 1)
    node.script(m.Subscribe, *[fails_with(Overloaded("starting"))] * 3)
    async with db.consume("orders", group="g") as events:
        assert (await anext(events)).position == 0


@on_fake_node
async def test_a_node_that_stays_busy_is_reported_at_the_deadline(node, db) -> None:
    node.script(m.Subscribe, *[fails_with(Overloaded("starting"))] * 100)
    with pytest.raises(Overloaded, match="starting"):
        async with db.consume("orders", group="g"):
            raise AssertionError("not reached")


@pytest.mark.parametrize("column", ["positions", "offsets", "published", "attempts", "batch"])
@both_backends
async def test_a_delivery_whose_columns_disagree_ends_the_connection(column: str) -> None:
    async with running_node() as node, client_of(node) as db:
        await db.create_topic("orders")

        def send_broken(peer: Peer, message: m.Message) -> None:
            assert isinstance(message, m.Ping)
            peer.send(one_delivery(), one_delivery(**{column: b"\0" * 5}))

        node.script(m.Ping, send_broken)
        async with db.consume("orders", group="g"):
            with pytest.raises(ProtocolError):
                await db.ping()


@on_fake_node
async def test_a_node_that_sends_more_than_the_credits_breaks_the_protocol(node, db) -> None:
    node.script(m.Ping, lambda peer, _: peer.send(*[one_delivery()] * 3))
    async with db.consume("orders", group="g", credits=2):
        with pytest.raises(ProtocolError, match="sent 1 events; it had 0 credits"):
            await db.ping()


@on_fake_node
async def test_deliveries_that_arrive_after_leaving_are_dropped(node, db) -> None:
    async with db.consume("orders", group="g"):
        pass

    def deliver_late(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Ping)
        peer.send(one_delivery(), m.Pong(message.request, 0))

    node.script(m.Ping, deliver_late)
    await db.ping()
    assert len(node.got(m.Hello)) == 1, "the connection is still the first one"
