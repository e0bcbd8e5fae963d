"""`poll` and `set_credits`, which serve event loops of other kinds, against a real node."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Client, Event, InvalidArgument
from tests.support.in_process import broker


@asynccontextmanager
async def backlog(clock, count: int) -> AsyncIterator[Client]:
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish_many("t", [Event(payload=b"", message_id=str(n)) for n in range(count)])
        yield db


async def test_on_ready_is_called_once_when_an_event_arrives(clock):
    calls = []
    async with backlog(clock, 0) as db, db.consume("t", group="g") as events:
        assert not await events.poll(on_ready=lambda: calls.append("ready"))
        await trio.sleep(5)
        assert calls == []
        for name in "ab":
            await db.publish("t", b"", message_id=name)
            await trio.sleep(1)
        assert calls == ["ready"]
        assert [event.message_id for event in await events.poll()] == ["a", "b"]


async def test_closing_calls_on_ready(clock):
    async with backlog(clock, 0) as db, db.consume("t", group="g") as events:
        await events.poll(on_ready=(ready := trio.Event()).set)
        events.close()
        await ready.wait()
        assert events.closed
        assert not await events.poll()


async def test_a_failing_callback_is_logged_and_ends_nothing(clock, caplog):
    async with backlog(clock, 0) as db, db.consume("t", group="g") as events:
        await events.poll(on_ready=lambda: 1 / 0)
        await db.publish("t", b"", message_id="a")
        assert (await events.receive(5)).message_id == "a"
    assert "ZeroDivisionError" in caplog.text


async def test_a_polling_member_gets_what_a_busy_one_has_buffered(clock):
    async with backlog(clock, 2) as db, db.consume("t", group="g", mode="shared") as busy:
        await trio.sleep(1)
        assert len(await busy.poll(1, on_ready=pytest.fail)) == 1
        async with db.consume("t", group="g", mode="shared") as idle:
            ready = trio.Event()
            assert not await idle.poll(on_ready=ready.set)
            with trio.fail_after(2):
                await ready.wait()
            [event] = await idle.poll()
            assert event.message_id == "1"
            assert event.attempt == 1


async def test_credits_can_be_raised_and_lowered(clock):
    async with backlog(clock, 20) as db, db.consume("t", group="g", credits=2) as events:

        async def arrived():
            await trio.sleep(1)
            return await events.poll()

        first = await arrived()
        events.set_credits(7)
        second = await arrived()
        events.set_credits(3)
        await first.ack()
        assert len(first) == 2
        assert len(second) == 5
        assert len(await arrived()) == 0
        await second.ack()
        assert len(await arrived()) == 3
        with pytest.raises(InvalidArgument, match="credits"):
            events.set_credits(0)


async def test_lowering_credits_recalls_the_unused_ones(clock):
    async with backlog(clock, 0) as db, db.consume("t", group="g", credits=50) as events:
        events.set_credits(2)
        await trio.sleep(1)
        await db.publish_many("t", [Event(payload=b"") for _ in range(10)])
        await trio.sleep(1)
        assert len(await events.poll()) == 2


async def test_since_ms_tells_a_reset_from_a_redelivery(clock):
    async with backlog(clock, 1) as db, db.consume("t", group="g") as events:
        (first := await events.receive()).release()
        await (again := await events.receive()).ack()
        await trio.sleep(1)
        await db.reset_group("t", "g", to="earliest", force=True)
        assert first.since_ms == again.since_ms < (await events.receive()).since_ms


@pytest.mark.long
async def test_a_reserved_event_is_renewed_until_it_starts(clock):
    async with backlog(clock, 1) as db, db.consume("t", group="g", max_runtime="1h") as events:
        await trio.sleep(1)
        [event] = await events.poll(reserve=True)
        await trio.sleep(600)
        assert not await events.poll()
        assert await event.start()
        await trio.sleep(600)
        await event.ack()
        assert (await db.story("t", "0")).of("g").failures == []


@pytest.mark.parametrize("ack", [False, True])
async def test_a_reserved_event_does_not_start_after_its_connection_was_lost(clock, ack):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a")
        async with db.consume("t", group="g") as events:
            await trio.sleep(1)
            [stale] = await events.poll(reserve=True)
            await node.restart()
            assert not await stale.start(ack=ack)
            assert (await events.receive(5)).message_id == "a"


async def test_a_start_with_an_ack_is_refused_if_only_the_node_knows_of_the_lost_lease(clock):
    async with backlog(clock, 2) as db, db.consume("t", group="g") as events:
        await trio.sleep(1)
        first, second = await events.poll(reserve=True)
        assert await first.start(ack=True)
        assert (await db.group("t", "g")).lag == 1
        await db.reset_group("t", "g", to="earliest", force=True)
        assert not await second.start(ack=True)
        assert (await db.group("t", "g")).lag == 2
