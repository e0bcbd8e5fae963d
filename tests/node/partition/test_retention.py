"""Retention deletes old segments and keeps pending events, in virtual time with tiny segments."""

from collections import Counter
from typing import Any

import pytest
import trio

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, NotFound
from tests.node.partition.support import (
    DAY_MS,
    FIRST,
    HOUR_MS,
    HOW,
    NODE,
    SHORT,
    all_of,
    carries,
    change,
    days,
    first_offset,
    restart_and_wait,
    segments,
)
from tests.support.fixtures import fixture_of, parts_of
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.partition_log import open_log
from tests.support.raw_client import Delivery, RawClient, event

pytestmark = pytest.mark.usefixtures("steady")


async def fired(node: Broker, client: RawClient, due: dict[str, int]) -> list[Delivery]:
    """Advance to each due time, check that exactly that event arrives, and ack it."""
    found = []
    for name, due_ms in sorted(due.items(), key=lambda item: item[1]):
        await node.advance(max(0, due_ms - 1 - node.now_ms))
        while got := await client.drain(0):
            assert {d.message_id for d in got}.isdisjoint(due)
            await client.ack(*got)
        await node.wait(1)
        found.append(await client.next_event(within_ms=10))
        assert found[-1].message_id == name
        assert found[-1].schedule_ts == due_ms
        await client.ack(found[-1])
    return found


running = fixture_of(topic_broker, topic=SHORT, **NODE)
node, client = parts_of("running", 2)


@pytest.mark.long
async def test_without_a_limit_nothing_is_ever_deleted(clock):
    async with topic_broker(clock, **NODE) as (node, client):
        await days(node, client, 30)
        assert first_offset(node) == 0


@pytest.mark.long
async def test_segments_older_than_retention_are_deleted(node, client):
    await days(node, client, 30)
    assert segments(node) <= 5
    assert 30 * 4 - 5 * 8 <= first_offset(node) <= 30 * 4 - 2 * 4


@pytest.mark.long
async def test_retention_bytes_deletes_the_oldest_segments_outside_the_dedup_window(clock):
    topic = {"dedup_window_ms": DAY_MS, "retention_bytes": 20_000}
    async with topic_broker(clock, topic=topic, **NODE) as (node, client):
        await days(node, client, 20)
        assert segments(node) <= 3
        await days(node, client, 1, per_day=40)
        assert first_offset(node) <= 80
        again = await client.publish(event(f"day {node.now_ms - DAY_MS} 0", None, b"x" * 2000))
        assert again.duplicates


@pytest.mark.long
@HOW
async def test_pending_events_are_carried_and_fire_once_at_their_time(node, client, how):
    due = {f"far {n}": START_MS + (41 + n) * DAY_MS for n in range(10)}
    rows = [event(name, at, name.encode(), key=b"k", meta={"n": 1}) for name, at in due.items()]
    published_ms = node.now_ms
    await client.publish(*rows)
    await days(node, client, 20)
    assert first_offset(node) > 10
    await restart_and_wait(node, client, how)
    await days(node, client, 20)
    await restart_and_wait(node, client, how)
    await client.subscribe("late", start="latest")
    got = await fired(node, client, due)
    assert [d.offset for d in got] == list(range(10))
    assert {d.published_ms for d in got} == {published_ms}
    assert [(d.payload, d.key, d.meta) for d in got] == [
        (name.encode(), b"k", {"n": 1}) for name in due
    ]
    await node.advance(30 * DAY_MS)
    assert await client.drain(1000) == []


@pytest.mark.long
@HOW
async def test_a_carried_event_can_be_found_rescheduled_and_cancelled(node, client, how):
    far = START_MS + 100 * DAY_MS
    names = ["kept", "cancelled", "moved", "moved back", "moved early"]
    await client.publish(*(event(name, far) for name in names))
    await change(client, "moved early", START_MS + 50 * DAY_MS)
    await change(client, "moved back", far + 20 * DAY_MS)
    await days(node, client, 20)
    await restart_and_wait(node, client, how)
    assert [(await client.get(name)).state for name in names] == ["pending"] * 5
    assert (await client.publish(event("kept", far))).first_offset == 0
    assert await change(client, "cancelled", None) == "cancelled"
    assert await change(client, "moved", START_MS + 60 * DAY_MS) == "rescheduled"
    assert await change(client, "moved back", far + 10 * DAY_MS) == "rescheduled"
    await days(node, client, 20)
    await restart_and_wait(node, client, how)
    await client.subscribe("late", start="latest")
    due = {"moved early": 50, "moved": 60, "kept": 100, "moved back": 110}
    await fired(node, client, {name: START_MS + at * DAY_MS for name, at in due.items()})


@pytest.mark.long
async def test_a_fired_event_keeps_its_new_due_time_for_as_long_as_it_is_stored(node, client):
    def saved():
        return list(node.views.store.namespaced(FIRST.log_id + b"timer:over:").scan())

    await days(node, client, 4)
    await client.publish(event("moved", node.now_ms + DAY_MS))
    await change(client, "moved", due_ms := node.now_ms + HOUR_MS)
    async with node.library() as db:
        await db.create_group("t", "slow", start="latest")
    await days(node, client, 10)
    async with node.library() as db:
        dues = {one.message_id: one.latest_schedule_ts async for one in db.replay("t", by="offset")}
        assert first_offset(node) > 0
        assert dues["moved"] == due_ms
        assert saved()
        await db.delete_group("t", "slow")
    await days(node, client, 3)
    assert saved() == []


@pytest.mark.long
@HOW
async def test_a_slow_group_blocks_deletion_and_keeps_its_position_afterwards(node, client, how):
    await days(node, client, 1)
    await client.subscribe("slow", credit=1)
    held = await client.next_event()
    await days(node, client, 20)
    assert first_offset(node) == 0
    await restart_and_wait(node, client, how)
    got = await all_of(client, "slow")
    assert [d.offset for d in got] == list(range(held.offset, 21 * 4))
    await days(node, client, 5)
    assert first_offset(node) > 40
    await restart_and_wait(node, client, how)
    assert [d.offset for d in await all_of(client, "slow")] == list(range(84, 104))


@pytest.mark.long
@HOW
async def test_earliest_means_the_oldest_retained_event(node, client, db, how):
    await days(node, client, 20)
    await restart_and_wait(node, client, how)
    # The first retained offset and the first retained position can be different events.
    start = first_offset(node)
    position = open_log(node.disk).segments()[0].start.position
    assert 0 < position <= start
    fired = list(range(position, 80))
    assert [d.offset for d in await all_of(client)] == fired
    await client.close()
    await db.reset_group("t", "all", to="earliest")
    await client.reconnect()
    assert [d.offset for d in await all_of(client)] == fired
    assert [e.offset async for e in db.replay("t", by="fired")] == fired
    for by in ("offset", "published"):
        assert [e.offset async for e in db.replay("t", by=by)] == list(range(start, 80))
    with pytest.raises(NotFound, match=f"stored from offset {start}"):
        await anext(db.replay("t", start=start - 1))


@pytest.mark.long
@HOW
async def test_events_that_fired_after_the_deleted_segments_are_carried(clock, how):
    async with (
        topic_broker(clock, topic=SHORT, **NODE) as (node, client),
        node.library(timeout_s=60) as db,
    ):
        await client.publish(
            event("fired", START_MS + 18 * DAY_MS + 1, b"f"),
            event("moved", START_MS + 90 * DAY_MS, b"m"),
            event("pending", START_MS + 90 * DAY_MS, b"p"),
        )
        await change(client, "moved", START_MS + 19 * DAY_MS)
        await days(node, client, 20)
        await restart_and_wait(node, client, how)
        old = [d for d in await all_of(client) if d.offset < 3]
        assert [(d.message_id, d.payload) for d in old] == [("fired", b"f"), ("moved", b"m")]
        fired = [e async for e in db.replay("t", by="fired") if e.offset < 3]
        assert [(e.message_id, e.payload) for e in fired] == [("fired", b"f"), ("moved", b"m")]
        scheduled = [e async for e in db.replay("t", by="scheduled") if e.offset < 3]
        assert [(e.message_id, e.schedule_ts) for e in scheduled] == [
            ("fired", START_MS + 18 * DAY_MS + 1),
            ("moved", START_MS + 19 * DAY_MS),
            ("pending", START_MS + 90 * DAY_MS),
        ]


@pytest.mark.long
@HOW
async def test_a_replay_by_due_time_that_lost_events_to_retention_fails(clock, how):
    """The events were carried past the token's end LSN; a new replay finds them (I12)."""
    async with (
        topic_broker(clock, topic=SHORT, **NODE) as (node, client),
        node.library(timeout_s=60) as db,
    ):
        options: dict[str, Any] = {"by": "scheduled", "start": START_MS + 90 * DAY_MS}
        await client.publish(*(event(f"far {n}", options["start"] + n) for n in range(10)))
        await days(node, client, 3)
        token = (await anext(db.replay("t", **options))).token
        rest = [e.offset async for e in db.replay("t", **options, token=token)]
        assert rest == list(range(1, 10))
        while first_offset(node) == 0:
            await days(node, client, 1)
        await restart_and_wait(node, client, how)
        with pytest.raises(NotFound, match="has been deleted"):
            await anext(db.replay("t", **options, token=token))
        assert [e.offset async for e in db.replay("t", **options)] == list(range(10))


@pytest.mark.long
async def test_retries_and_attempts_survive_segment_deletion_and_a_rebuild(clock):
    async with topic_broker(clock, topic=SHORT, **NODE, max_attempts=1000) as (node, client):
        await days(node, client, 10)
        await all_of(client, "g")
        await client.publish(event("fails"))
        await client.nack(await client.next_event(), delay_ms=2 * DAY_MS)
        await days(node, client, 3)
        await restart_and_wait(node, client, "views deleted")
        await client.subscribe("g")
        got = await client.events(13)
        assert Counter(d.message_id == "fails" for d in got) == {False: 12, True: 1}
        [late] = [d for d in got if d.message_id == "fails"]
        assert late.attempt == 2
        assert late.offset == 40


@pytest.mark.long
async def test_retention_keeps_unhandled_dead_letters(clock):
    async with topic_broker(
        clock,
        dedup_window_ms=DAY_MS,
        retention_ms=DAY_MS,
        **NODE,
        max_attempts=1,
    ) as (node, client):
        for n in range(20):
            await client.publish(event(f"bad {n}", None, b"x" * 2000))
        await client.subscribe("g")
        for delivery in await client.events(20):
            await client.nack(delivery)
        await client.reconnect()
        await days(node, client, 10)
        letters = open_log(node.disk, PartitionId("t.dlq", 2, 0))
        assert letters.segments()[0].start.offset == 0
        assert 10 < first_offset(node) <= 20  # where the group has yet to read
        page = await client.call(m.ListDeadLetters, "t.dlq", 0, 0, 100)
        assert len(page.positions.cast("q")) == 20


@pytest.mark.long
async def test_repeated_carrying_does_not_accumulate_copies(node, client):
    await client.publish(*(event(f"far {n}", START_MS + 1000 * DAY_MS) for n in range(100)))
    await days(node, client, 60)
    assert 1 <= len(carries(node)) <= 8
    store = node.views.store.namespaced(PartitionId("t", 1, 0).log_id + b"carried:")
    assert 1 <= len(list(store.scan())) <= 8


@pytest.mark.long
async def test_an_event_is_not_carried_once_its_fire_record_is_deleted(node, client):
    for n in range(10):
        await client.publish(event(f"far {n}", node.now_ms + 6 * DAY_MS))
        await days(node, client, 1)
    assert carries(node)
    await days(node, client, 14)
    assert not carries(node)


async def test_retention_shorter_than_the_dedup_window_is_refused(clock):
    async with topic_broker(clock) as (_, client):
        with pytest.raises(InvalidArgument, match=r"retention_ms is 1d.*dedup_window_ms, 7d.*too"):
            await client.create_topic("other", 1, retention_ms=DAY_MS)
        assert await client.create_topic("other", 1, retention_ms=0)


@pytest.mark.long
@pytest.mark.parametrize("end", ["stop", "crash", "delete"])
async def test_a_stop_crash_or_topic_deletion_can_interrupt_a_pass(clock, end):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client), trio.open_nursery() as n:
        names = {f"far {n}" for n in range(100)}
        await client.publish(*(event(name, START_MS + 90 * DAY_MS) for name in names))
        await days(node, client, 3)
        await client.publish(event("last", None, b"x" * 5000))
        with node.threads.held("next"):
            await node.advance(DAY_MS)
            await client.reconnect()
            match end:
                case "stop":
                    n.start_soon(node.stop)
                case "crash":
                    await node.crash()
                case "delete":
                    n.start_soon(client.call, m.DeleteTopic, "t")
            await node.wait(10)
        await node.wait(10)
        if end == "delete":
            assert [d for d in node.disk.listdir("/data/partitions") if d.startswith("1-")] == []
            return
        assert first_offset(node) == 0
        await node.start()
        await node.wait(1000)
        assert first_offset(node) > 100
        await client.reconnect()
        page = await client.call(m.ListPending, "t", 0, 0, 1 << 42, None, None, 1000)
        assert len(page.offsets.cast("q")) == 100


async def test_a_group_created_during_a_pass_gets_every_retained_event(node, client):
    """A group created before the GROUPS record aborts the pass; a later one starts at the cut."""
    await days(node, client, 2, per_day=9)
    await client.publish(*(event(f"more {n}") for n in range(6)))
    with node.threads.held("next"):
        await node.advance(DAY_MS)
        await client.reconnect()
        await client.subscribe("early", credit=1)
        held = await client.next_event()
    await node.wait(1000)
    assert held.offset == 0
    assert first_offset(node) == 0
    await client.ack(held)
    assert [d.offset for d in await all_of(client, "early")] == list(range(1, 24))
    await client.reconnect()
    await days(node, client, 2)  # Retention counts from the acks.
    with node.threads.held("drop_before"):
        await node.advance(2 * DAY_MS)
        await client.reconnect()
        await node.wait(100)
        assert first_offset(node) == 0
    await client.subscribe("late")
    first = await client.next_event()
    assert first.position > 0
    assert first.position == open_log(node.disk).segments()[0].start.position


@pytest.mark.long
async def test_a_group_created_after_a_crash_in_a_pass_gets_every_retained_event(node, client):
    """This includes events that an earlier pass carried and the interrupted pass did not."""
    due = [START_MS + n * 3 * HOUR_MS for n in range(32, 96)]
    await client.publish(*(event(f"far {at}", at) for at in due))
    await days(node, client, 8)
    start = first_offset(node)
    with node.threads.held("drop_before"):
        await node.advance(DAY_MS)
        await node.wait(1000)
        await node.end_process()
    node.disk.crash()
    with node.threads.held("next"):
        await node.start()
        await client.reconnect()
        got = await all_of(client, "new")
        assert first_offset(node) == start
    first = open_log(node.disk).segments()[0].start.position
    assert [d.position for d in got] == list(range(first, open_log(node.disk).next_position))
    assert {d.offset < start for d in got} == {True, False}


async def test_a_pass_on_a_closed_partition_does_nothing(node, client):
    """The retention task may have listed the partition before the node began to stop."""
    await days(node, client, 3)
    [partition] = node.node.mode.partition_manager.open_partitions()
    await node.stop()
    before = segments(node)
    await partition.trimmer.run(node.now_ms + DAY_MS)
    assert segments(node) == before > 1
