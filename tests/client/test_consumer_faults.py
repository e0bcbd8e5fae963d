"""A consumer whose node refuses, stays silent or breaks the protocol."""

import anyio
import pytest

from chronosdb.client import LeaseLost, Overloaded, ProtocolError, Timeout
from chronosdb.wire import messages as m
from tests.client.fake_node import (
    Peer,
    client_of,
    consuming,
    fails_with,
    on_fake_node,
    one_delivery,
    running_node,
    settled,
    stays_silent,
)
from tests.client.virtual_time import both_backends


@on_fake_node
async def test_leaving_does_not_wait_long_for_a_node_that_hangs(node, db) -> None:
    node.script(m.Unsubscribe, stays_silent)
    async with db.consume("orders", group="g"):
        started_s = anyio.current_time()
    assert anyio.current_time() - started_s == pytest.approx(2)


@on_fake_node
async def test_subscribe_is_retried_while_the_node_is_overloaded(node, db) -> None:
    await db.publish("orders", b"")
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


@both_backends
async def test_an_ack_returns_when_the_node_has_confirmed_it() -> None:
    async with consuming(1) as (node, _, events):
        ev = await anext(events)
        held: list[tuple[Peer, m.Message]] = []
        node.script(m.Ack, lambda peer, ack: held.append((peer, ack)))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ev.ack)
            await anyio.wait_all_tasks_blocked()
            [(peer, ack)] = held
            assert tasks.cancel_scope.cancel_called is False
            node.handle(peer, ack)
        assert settled(node) == {0}


@both_backends
async def test_overloaded_ack_is_retried() -> None:
    async with consuming(1) as (node, _, events):
        node.script(m.Ack, fails_with(Overloaded("later")), fails_with(Overloaded("later")))
        await (await anext(events)).ack()
        assert settled(node) == {0}


@both_backends
async def test_an_ack_without_an_answer_times_out_and_may_be_repeated() -> None:
    async with consuming(1) as (node, _, events):
        ev = await anext(events)
        node.script(m.Ack, stays_silent)
        with pytest.raises(Timeout):
            await ev.ack()
        await ev.ack()
        assert settled(node) == {0}


@both_backends
async def test_cancelled_block_nacks_without_waiting() -> None:
    async with consuming(1) as (node, _, events):
        node.script(m.Nack, stays_silent)
        with anyio.move_on_after(1):
            async with await anext(events):
                await anyio.sleep_forever()
        assert await events.receive(timeout=0) is None
        await anyio.wait_all_tasks_blocked()
        assert [nack.position for nack in node.got(m.Nack)] == [0]


@both_backends
async def test_event_with_a_lost_lease_is_not_handed_out() -> None:
    async with consuming(9, credits_=9) as (node, _, events):
        node.script(m.Extend, *[fails_with(LeaseLost("moved"))] * 10)
        await (await anext(events)).ack()
        node.cursor("orders", 0, "g").leases.clear()
        await anyio.sleep(36)
        assert sum(credit.credits for credit in node.got(m.Credit)) == 9
        assert (await anext(events)).attempt == 2
