"""The real client library against the real node, both under virtual time."""

import gc
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Conflict, Event, InvalidArgument, StoredEvent, connect
from tests.client.slow_network import slow_line
from tests.support import raw_client
from tests.support.fixtures import fixture_of
from tests.support.in_process import START_MS, broker, topic_broker

node = fixture_of(broker)


async def test_a_delayed_event_is_published_consumed_and_acked(node, db) -> None:
    await db.create_topic("orders", partitions=4)
    result = await db.publish("orders", b"payload", message_id="pay-42", after=30.0, key=b"u7")
    assert result.message_id == "pay-42"
    assert result.duplicate is False
    async with db.consume("orders", group="billing") as events:
        async for event in events:
            async with event:
                assert event.payload == b"payload"
                assert event.key == b"u7"
                assert event.lateness_ms == 0
                assert node.now_ms == START_MS + 30_000
            break
    stored = await db.get("orders", "pay-42", key=b"u7")
    assert stored is not None
    assert stored.state == "fired"


async def test_a_consumer_reconnects_after_a_node_power_failure(node, db) -> None:
    await db.create_topic("t")
    due_ms = [node.now_ms + 500 * i for i in range(20)]
    await db.publish_many(
        "t",
        [Event(payload=b"", message_id=f"e{i}", schedule_ts=t) for i, t in enumerate(due_ms)],
    )
    handled: list[str] = []
    async with db.consume("t", group="g") as events:
        async for event in events:
            handled.append(event.message_id)
            await event.ack()
            if len(handled) == 7:
                await node.crash()
                await node.start()
            if len(handled) == 20:
                break
    assert handled == [f"e{i}" for i in range(20)]


async def test_a_large_publish_succeeds_on_a_slow_network(node) -> None:
    """The client's keepalive ping is queued behind the event."""
    line = slow_line(node.network.dial, 64 * 1024)
    async with connect("node", timeout=90, stream_factory=line) as db:
        await db.create_topic("orders")
        await db.publish("orders", bytes(4 * 2**20))


@pytest.mark.parametrize("mode", ["shared", "ordered"])
async def test_events_buffered_for_a_slow_worker_are_delivered_once(db, mode: str) -> None:
    """The last event waits for eight ack timeouts."""
    await db.create_topic("t", ack_timeout_ms=5000)
    await db.publish_many("t", [Event(payload=b"") for _ in range(10)])
    attempts = []
    with trio.move_on_after(60):
        async with db.consume("t", group="g", mode=mode) as events:
            async for event in events:
                async with event:
                    await trio.sleep(4.5)
                attempts.append((event.position, event.attempt))
    assert attempts == [(position, 1) for position in range(10)]


async def test_unsettled_events_are_redelivered_and_free_their_credits(db) -> None:
    await db.create_topic("t", ack_timeout_ms=5000)
    await db.publish_many("t", [Event(payload=b"") for _ in range(10)])
    settled = set()
    with trio.move_on_after(120):
        async with db.consume("t", group="g", credits=2) as events:
            async for event in events:
                if event.attempt == 2:
                    await event.ack()
                    settled.add(event.position)
    assert settled == set(range(10))


async def test_an_argument_of_the_wrong_type_fails_only_its_call(db) -> None:
    """If the client sent it, the node would close the connection and release its leases."""
    await db.create_topic("t")
    async with db.consume("t", group="g") as events:
        await db.publish("t", b"")
        event = await anext(events)
        anything: Any = None  # For example, an unset environment variable.
        assert await db.cancel_where("t", dry_run=anything) == 0
        with pytest.raises(Conflict, match="member"):
            await db.reset_group("t", "g", to="latest", dry_run=anything, force=anything)
        for request in (
            db.cluster.add("n2", anything),
            db.cluster.add("n2", "n2:9001", rack=anything),
            db.cluster.drain("n2", undo=anything),
            db.cluster.remove("n2", force=anything),
            db.cluster.rebalance(cancel=anything),
            db.cluster.transfer("n2", topic="t", unclean=anything),
            db.cluster.transfer("n2", topic="t", partition=5000),
            db.cluster.set_replication("t", 2.0),  # type: ignore[arg-type]
        ):
            with pytest.raises(InvalidArgument):
                await request
        await event.extend(30)


async def test_undecodable_headers_are_returned_as_raw_bytes(clock: MockClock) -> None:
    async with topic_broker(clock) as (node, raw), node.library() as db:
        due_ms = node.now_ms + 60_000
        await raw.publish(
            raw_client.event("strange", due_ms)._replace(meta=b"\xff"),
            raw_client.event("usual", due_ms),
        )
        rows = [(row.message_id, row.meta) async for row in db.pending("t")]
        assert rows == [("strange", {"undecodable": b"\xff"}), ("usual", {})]
        found = await db.get("t", "strange")
        assert found is not None
        assert found.meta == {"undecodable": b"\xff"}
        assert [stored.meta async for stored in db.replay("t")] == [{"undecodable": b"\xff"}, {}]
        async with db.consume("t", group="g") as events:
            assert (await anext(events)).meta == {"undecodable": b"\xff"}


@pytest.mark.long
async def test_listing_pending_events_bounds_read_ahead_across_partitions(
    clock: MockClock,
) -> None:
    async with topic_broker(clock, partitions=64) as (node, _), node.library() as db:
        due_ms = node.now_ms + 3_600_000
        large = [
            Event(payload=bytes(100_000), schedule_ts=due_ms, message_id=f"large-{n}")
            for n in range(400)
        ]
        await db.publish_many("t", large)

        def in_memory():
            listed = [one for one in gc.get_objects() if type(one) is StoredEvent]
            return sum(one.message_id.startswith("large-") for one in listed)

        held: list[int] = []
        async for _ in db.pending("t"):
            held.append(0 if held else in_memory())
        assert len(held) == 400
        assert 60 <= held[0] <= 64 * 3
