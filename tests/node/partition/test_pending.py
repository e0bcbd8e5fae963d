"""Listing, counting, cancelling and rescheduling pending events."""

from array import array
from random import Random

import pytest
import trio

from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from tests.node.partition.support import HOUR_MS, change, restart
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.raw_client import RawClient, event

EVER = (-(2**63) + 1, 2**62 + 1)


async def rows(
    client: RawClient, start: int = EVER[0], end: int = EVER[1], *, key: bytes | None = None
) -> list[tuple[int, str]]:
    """List a range of pending events, in pages of three."""
    found: list[tuple[int, str]] = []
    after = None
    while True:
        page = await client.call(m.ListPending, "t", 0, start, end, key, after, 3)
        if page.batch:
            batch = EventBatch(page.batch)
            found += zip(batch.due, (i.decode() for i in batch.ids()), strict=True)
        after = page.next
        if after is None:
            return found


async def count(client: RawClient, start: int = EVER[0], end: int = EVER[1]) -> int:
    reply = await client.call(m.CountPending, "t", 0, start, end, None)
    assert isinstance(reply, m.Counted)
    return reply.count


async def save_views(node: Broker) -> None:
    """Wait long enough for a checkpoint."""
    await node.wait(31_000)


async def test_rows_come_in_due_order_from_memory_and_from_checkpoints(node, client):
    far = [event(f"e{n}", START_MS + n * HOUR_MS) for n in (40, 2, 7, 9000)]
    await client.publish(*far)
    await save_views(node)
    await client.publish(*(event(f"e{n}", START_MS + n * HOUR_MS) for n in (3, 1, 41)))
    expected = [(START_MS + n * HOUR_MS, f"e{n}") for n in (1, 2, 3, 7, 40, 41, 9000)]
    assert await rows(client) == expected
    inside = [r for r in expected if START_MS + 2 * HOUR_MS <= r[0] < START_MS + 41 * HOUR_MS]
    span = (START_MS + 2 * HOUR_MS, START_MS + 41 * HOUR_MS)
    assert await rows(client, *span) == inside
    assert await count(client, *span) == len(inside)
    await restart(node, client)
    assert await rows(client) == expected


async def test_a_key_filter_matches_only_the_exact_key(client):
    keyed = [event(f"e{n}", START_MS + HOUR_MS + n, key=b"ab"[: n % 3]) for n in range(9)]
    await client.publish(*keyed)
    assert [i for _, i in await rows(client, key=b"a")] == ["e1", "e4", "e7"]
    assert [i for _, i in await rows(client, key=b"abc")] == []


@pytest.mark.long
@pytest.mark.usefixtures("steady")
async def test_a_cancelled_event_never_fires_and_stays_cancelled(node, client):
    await client.subscribe()
    await client.publish(event("a", START_MS + HOUR_MS), event("b", START_MS + HOUR_MS))
    assert await change(client, "a") == "cancelled"
    await restart(node, client, "crash")
    await client.subscribe()
    assert await change(client, "a") == "cancelled"
    assert (await client.get("a")).state == "cancelled"
    await save_views(node)
    await restart(node, client)
    await client.subscribe()
    [only] = await client.events(1, within_ms=2 * HOUR_MS)
    assert only.message_id == "b"
    await client.ack(only)
    assert await client.drain(10 * HOUR_MS) == []
    assert (await client.get("a")).state == "cancelled"


async def test_changing_a_fired_or_unknown_event_reports_its_state(client):
    await client.publish(event("a"))
    assert await change(client, "a") == "already_fired"
    assert await change(client, "a", START_MS + HOUR_MS) == "already_fired"
    assert await change(client, "nobody") == "not_found"


@pytest.mark.long
async def test_an_event_cancelled_at_the_instant_it_is_due_does_not_fire(node, client):
    await client.subscribe()
    await client.publish(event("a", node.now_ms + 1000))
    with node.threads.held("_write"):
        await client.publish_later(event("busy", START_MS + HOUR_MS))
        await client.drain(500)
        number = client.number()
        await client.post(m.Change(number, "t", 0, b"a", None))
        await client.drain(1000)  # "a" is overdue now, and the cancel is queued before it
    reply = await client.reply(number)
    assert isinstance(reply, m.Changed)
    assert reply.outcome == "cancelled"
    assert await client.drain(HOUR_MS // 2) == []


@pytest.mark.long
@pytest.mark.usefixtures("steady")
async def test_an_event_cannot_be_cancelled_in_the_group_that_fires_it(node, client):
    await client.subscribe()
    with node.threads.held("_write"):
        await client.publish_later(event("busy", START_MS + HOUR_MS))
        await client.drain(1)
        await client.publish_later(event("now"), event("later", START_MS + 2 * HOUR_MS))
        numbers = [client.number(), client.number()]
        await client.post(m.Change(numbers[0], "t", 0, b"now", None))
        await client.post(m.Change(numbers[1], "t", 0, b"later", None))
        await client.drain(1)
    outcomes = [getattr(await client.reply(n), "outcome", "") for n in numbers]
    assert outcomes == ["already_fired", "cancelled"]
    for name in ("now", "busy"):
        fired = await client.next_event(within_ms=2 * HOUR_MS)
        assert fired.message_id == name
        await client.ack(fired)
    assert await client.drain(10 * HOUR_MS) == []


@pytest.mark.long
async def test_a_moved_event_fires_at_its_new_time_only(node, client):
    await client.subscribe()
    base = START_MS + HOUR_MS
    await client.publish(*(event(f"e{n}", base + n) for n in range(4)))
    assert await change(client, "e0", base + 5000) == "rescheduled"
    assert await change(client, "e1", base - 5000) == "rescheduled"
    assert await change(client, "e2", NOW) == "rescheduled"
    assert await change(client, "e3", base + 9000) == "rescheduled"
    assert await change(client, "e3", base + 3) == "rescheduled"
    first = await client.next_event()
    assert first.message_id == "e2"
    assert first.sent_ms - first.schedule_ts == 0
    await client.ack(first)
    expected = [(base - 5000, "e1"), (base + 3, "e3"), (base + 5000, "e0")]
    assert await rows(client) == expected
    await save_views(node)
    assert await rows(client) == expected
    await restart(node, client)
    await client.subscribe()
    got = await client.events(3, within_ms=2 * HOUR_MS)
    assert [(d.schedule_ts, d.message_id) for d in got] == expected
    assert [d.sent_ms for d in got] == [due for due, _ in expected]
    await client.ack(*got)
    assert await client.drain(HOUR_MS) == []


async def test_a_row_keeps_its_neighbours_when_it_is_moved_within_its_slice(node, client):
    """Two checkpoints write the same slice; neither replaces the other's rows."""
    base = START_MS + HOUR_MS
    await client.publish(*(event(f"e{n}", base + n) for n in range(3)))
    await save_views(node)
    assert await change(client, "e0", base + 10) == "rescheduled"
    await save_views(node)
    await restart(node, client)
    assert await rows(client) == [(base + 1, "e1"), (base + 2, "e2"), (base + 10, "e0")]


async def test_cancel_where_cancels_the_range_and_a_dry_run_only_counts(client):
    base = START_MS + HOUR_MS
    await client.publish(*(event(f"e{n}", base + n) for n in range(10)))
    for dry_run, left in ((True, 10), (False, 5)):
        after = None
        total = 0
        while True:
            reply = await client.call(
                m.CancelWhere, "t", 0, base + 2, base + 7, None, after, 2, dry_run
            )
            total = total + reply.count
            after = reply.next
            if after is None:
                break
        assert total == 5
        assert await count(client) == left


async def test_an_event_moved_out_of_the_range_during_a_bulk_cancel_stays_pending(node, client):
    base = START_MS + HOUR_MS
    await client.publish(*(event(f"e{n}", base + n) for n in range(3)))
    with node.threads.held("_write"):
        await client.publish_later(event("busy"))
        await client.drain(1)
        moved = [client.number(), client.number()]
        await client.post(m.Change(moved[0], "t", 0, b"e0", base + HOUR_MS))
        await client.post(m.Change(moved[1], "t", 0, b"e1", base + 5))
        cancelled = client.number()
        span = (base, base + 10, None, None, 100, False)
        await client.post(m.CancelWhere(cancelled, "t", 0, *span))
        await client.drain(1)
    outcomes = [getattr(await client.reply(n), "outcome", "") for n in moved]
    assert outcomes == ["rescheduled"] * 2
    assert getattr(await client.reply(cancelled), "count", 0) == 2
    assert await rows(client) == [(base + HOUR_MS, "e0")]


async def test_get_shows_the_new_due_time_of_a_moved_event_after_it_fired(node, client):
    await client.publish(event("a", START_MS + HOUR_MS))
    await change(client, "a", START_MS + 1000)
    await node.wait(2000)
    for _ in range(2):
        reply = await client.get("a")
        assert reply.state == "fired"
        assert EventBatch(reply.batch).due[0] == START_MS + 1000
        await save_views(node)
        await restart(node, client)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(6))
async def test_pending_equals_published_minus_fired_and_cancelled(clock, seed):
    """Check guarantee I13."""
    random = Random(seed)
    due: dict[str, int] = {}
    async with topic_broker(clock) as (node, client):
        for step in range(120):
            action = random.choice("ppppccmmmwr")
            if action == "p":
                new = {f"{step}-{n}": node.now_ms + random.randrange(1, 90_000) for n in range(3)}
                await client.publish(*(event(i, at) for i, at in new.items()))
                due |= new
            elif action in "cm" and due:
                name = random.choice(sorted(due))
                at = None if action == "c" else node.now_ms + random.randrange(1, 90_000)
                pending = due.pop(name)
                outcome = await change(client, name, at)
                if outcome == "already_fired":
                    assert pending <= node.now_ms
                elif at is not None:
                    due[name] = at
            elif action == "w":
                await node.wait(random.randrange(1, 20_000))
            elif action == "r":
                await (node.crash() if random.random() < 0.5 else node.stop())
                await node.start()
                await client.reconnect()
            with trio.move_on_after(0.001):
                await trio.sleep_forever()
            due = {name: at for name, at in due.items() if at > node.now_ms}
            assert sorted(await rows(client)) == sorted((at, name) for name, at in due.items())
        assert await count(client) == len(due)


async def test_a_page_shows_when_each_event_was_published(node, client):
    await client.publish(event("b", START_MS + 2 * HOUR_MS))
    await node.wait(5000)
    second_ms = node.now_ms
    await client.publish(event("a", START_MS + HOUR_MS))
    page = await client.call(m.ListPending, "t", 0, *EVER, None, None, 10)
    assert list(array("q", bytes(page.offsets))) == [1, 0]
    published = list(array("q", bytes(page.published)))
    assert published[0] == second_ms > published[1]


@pytest.mark.parametrize("checkpoint_ms", [100, HOUR_MS])
async def test_a_count_includes_events_published_during_its_disk_read(clock, checkpoint_ms):
    """Otherwise it could subtract the events that fired meanwhile without adding the new ones."""
    async with topic_broker(clock, checkpoint_interval_ms=checkpoint_ms) as (node, client):
        await client.publish(event("fires", START_MS + 1000))
        request = client.number()
        with node.threads.held(""):  # The read is a partial, which has no name.
            await client.post(m.CountPending(request, "t", 0, *EVER, None))
            await node.wait(1)
            await client.publish(event("new", START_MS + HOUR_MS))
            await node.wait(2000)
        assert (await client.reply(request)).count == 1
