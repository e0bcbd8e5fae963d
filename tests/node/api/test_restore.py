"""Restoring cancelled events, and replaying them by cancel time."""

from contextlib import suppress

import pytest
import trio

from chronosdb.client import (
    CancelPeriod,
    ChronosError,
    Conflict,
    Event,
    InvalidArgument,
    RestoreResult,
)
from chronosdb.node.api import restoring
from chronosdb.node.replay import cancel_scan
from tests.node.api.support import FAR_MS, pending, publish, topic
from tests.node.partition.support import DAY_MS, NODE, SHORT, first_offset
from tests.support.fixtures import fixture_of, parts_of
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS
from tests.support.soak import soak

running = fixture_of(topic)
_, db = parts_of("running", 2)


async def test_a_restored_event_is_as_it_was_when_it_was_cancelled(db):
    await publish(db, "a", key="ann", meta={"n": 1}, expires_at=FAR_MS + 9000)
    await db.reschedule("t", "a", at=FAR_MS + 5000)
    await db.cancel("t", "a")
    assert await db.restore_cancelled("t") == RestoreResult(restored=1)
    event = await db.get("t", "a")
    assert event.state == "pending"
    assert event.key == b"ann"
    assert event.payload == b"a"
    assert event.schedule_ts == FAR_MS + 5000
    assert event.expires_ts == FAR_MS + 9000
    assert event.meta == {"n": 1}


async def test_a_bulk_cancels_period_leaves_out_other_cancels(autojump_clock):
    async with topic(autojump_clock, 3) as (_, db):
        await publish(db, *"abcdef")
        await db.cancel("t", "a")
        await trio.sleep(0.01)
        await db.cancel_where("t", period=(period := CancelPeriod()))
        await trio.sleep(0.01)
        await publish(db, "g")
        await db.cancel("t", "g")
        await db.restore_cancelled("t", since=period.since_ms, until=period.until_ms)
        assert await pending(db) == [*"bcdef"]


async def test_the_period_of_a_refused_cancel_restores_nothing(db):
    await publish(db, "a")
    await db.cancel("t", "a")
    with pytest.raises(InvalidArgument):
        await db.cancel_where("t", start="never", period=(period := CancelPeriod()))
    result = await db.restore_cancelled("t", since=period.since_ms, until=period.until_ms)
    assert result == RestoreResult()


async def test_a_reversed_period_is_refused(db):
    with pytest.raises(InvalidArgument, match="ends before it begins"):
        await db.restore_cancelled("t", since=START_MS + 1, until=START_MS)


async def test_protection_covers_a_topics_dead_letters(autojump_clock):
    async with topic(autojump_clock, protected=True) as (_, db):
        await db.create_topic("t.dlq")
        with pytest.raises(Conflict, match="so are its dead letters"):
            await db.delete_topic("t.dlq")
        await db.update_topic("t", protected=False)
        await db.delete_topic("t.dlq")


@pytest.mark.parametrize("only", [{"key": "ann"}, {"end": FAR_MS}, {"start": 0, "end": FAR_MS}])
async def test_a_filter_selects_among_the_cancelled(db, only):
    await publish(db, "a", key="ann", at=FAR_MS - 1)
    await publish(db, "b", key="bob")
    await db.cancel_where("t")
    assert await db.restore_cancelled("t", **only) == RestoreResult(restored=1)
    assert await pending(db) == ["a"]


async def test_what_cannot_be_restored_is_counted_and_left_alone(db):
    await publish(db, "replaced", "reused")
    await publish(db, "replaced", replace=True, at=FAR_MS + 1)
    await publish(db, "erased", key="ann")
    await publish(db, "expired", at=START_MS + 5000, expires_at=START_MS + 6000)
    await db.cancel_where("t")
    await publish(db, "reused", replace=True, at=None)
    await db.erase("t", key="ann")
    await trio.sleep(7)
    left = {"replaced": 1, "id_in_use": 1, "erased": 1, "expired": 1}
    assert await db.restore_cancelled("t") == RestoreResult(restored=1, **left)
    assert [event.schedule_ts async for event in db.pending("t")] == [FAR_MS + 1]


async def test_neither_a_dry_run_nor_a_repeat_changes_anything(db):
    await publish(db, "a")
    await db.cancel("t", "a")
    assert await db.restore_cancelled("t", dry_run=True) == RestoreResult(restored=1)
    assert await pending(db) == []
    await db.restore_cancelled("t")
    assert await db.restore_cancelled("t") == RestoreResult(id_in_use=1)
    assert await pending(db) == ["a"]


async def test_concurrent_restores_store_an_event_once(db):
    await publish(db, "a")
    await db.cancel("t", "a")
    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(db.restore_cancelled, "t")
    assert await pending(db) == ["a"]


async def test_overdue_events_need_a_choice(db):
    await publish(db, "far")
    await publish(db, "soon", at=START_MS + 5000)
    await db.cancel_where("t")
    await trio.sleep(6)
    with pytest.raises(Conflict, match="1 of the 2 events are overdue"):
        await db.restore_cancelled("t")
    with pytest.raises(InvalidArgument, match='"deliver" or "skip"'):
        await db.restore_cancelled("t", overdue=True)
    assert await pending(db) == []
    assert await db.restore_cancelled("t", overdue="skip") == RestoreResult(1, overdue=1)
    assert await db.restore_cancelled("t", overdue="deliver") == RestoreResult(1, id_in_use=1)
    event = await db.get("t", "soon")
    assert event.state == "fired"
    assert event.schedule_ts == START_MS + 5000


async def test_a_cancel_before_the_dedup_window_is_forgotten(autojump_clock):
    async with topic(autojump_clock, dedup_window_ms=10_000) as (_, db):
        await publish(db, "old", "recent")
        await db.cancel("t", "old")
        await trio.sleep(11)
        await db.cancel("t", "recent")
        assert await db.restore_cancelled("t") == RestoreResult(restored=1, forgotten=1)


@pytest.mark.long
async def test_retention_keeps_what_can_be_restored_and_reports_what_it_cut_off(autojump_clock):
    async with topic(autojump_clock, node=NODE, **SHORT) as (node, db):
        await publish(db, "a")
        for _ in range(6):
            await db.publish("t", bytes(3000))
            await node.advance(DAY_MS)
            await trio.sleep(2)
        assert first_offset(node)
        await db.cancel("t", "a")
        result = await db.restore_cancelled("t", since=START_MS)
        assert result.restored == 1
        assert result.searched_from > START_MS


async def test_an_occurrence_of_a_changed_schedule_is_not_restored(db):
    await db.schedules.put("tick", "t", b"", every=4)
    await trio.sleep(1)
    await db.schedules.pause("tick")
    result = await db.restore_cancelled("t")
    assert result == RestoreResult(replaced=result.replaced)
    assert result.replaced


@pytest.mark.parametrize(("module", "limit"), [(cancel_scan, "_ROWS"), (restoring, "_PAGE_BYTES")])
async def test_pages_may_end_inside_a_record(autojump_clock, monkeypatch, module, limit):
    monkeypatch.setattr(module, limit, 2)
    async with topic(autojump_clock) as (node, db):
        await publish(db, *"abcde")
        cancelled = await Api(node).call("POST", "/topics/t/cancel", all=True)
        period = {"since": cancelled["since"], "until": cancelled["until"]}
        restored = await Api(node).call("POST", "/topics/t/restore", **period)
        assert restored["count"] == 5
        assert restored["skipped"] == 0
        assert restored["more"] is False
        assert await pending(db) == [*"abcde"]


async def test_a_replay_by_cancel_time_resumes_after_any_event(autojump_clock):
    async with topic(autojump_clock, 2) as (node, db):
        await publish(db, *"abcdef")
        await db.cancel("t", "e")
        await trio.sleep(5)
        await db.cancel_where("t")
        events = [event async for event in db.replay("t", by="cancelled")]
        names = [event.message_id for event in events]
        assert names[0] == "e"
        assert sorted(names) == [*"abcdef"]
        assert events[0].cancelled_ts + 5000 <= events[1].cancelled_ts
        assert {(one.state, one.fired_ts, one.position) for one in events} == {
            ("cancelled", None, None)
        }
        for n, event in enumerate(events, 1):
            rest = db.replay("t", by="cancelled", token=event.token)
            assert [one.message_id async for one in rest] == names[n:]
        late = db.replay("t", by="cancelled", start=events[1].cancelled_ts)
        assert [one.message_id async for one in late] == names[1:]
        listed = await Api(node).pages("/topics/t/replay", by="cancelled", limit=1)
        assert [one["cancelled_ts"] for one in listed] == [one.cancelled_ts for one in events]


async def test_a_replay_follows_new_cancels(db):
    await publish(db, "a", "b")
    replay = db.replay("t", by="cancelled", follow=True)
    for name in "ab":
        await db.cancel("t", name)
        assert (await anext(replay)).message_id == name
    await replay.aclose()


@pytest.mark.long
@pytest.mark.parametrize("count", [5000, soak(100_000)])
async def test_a_failover_during_a_restore_loses_and_repeats_nothing(clock, count):
    names = [f"{n:06}" for n in range(count + count // 10)]
    meant = names[: count // 10]
    mistaken = names[count // 10 :]
    async with cluster(clock, "n1", "n2", "n3") as nodes, nodes.library() as db:
        [leader] = (await nodes.topic("t", 1)).leaders
        for at in range(0, len(names), 5000):
            some = enumerate(names[at : at + 5000], FAR_MS + at)
            events = [Event(payload=b"", message_id=n, schedule_ts=ms) for ms, n in some]
            await db.publish_many("t", events)
        await db.cancel_where("t", end=FAR_MS + len(meant))
        await trio.sleep(1)
        period = CancelPeriod()
        seen = []
        assert await db.cancel_where("t", period=period) == count

        async def fail_over():
            while not seen:
                await trio.lowlevel.checkpoint()
                with suppress(ChronosError):
                    seen.extend(filter(None, [await db.count_pending("t")]))
            await nodes[leader].kill()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_over)
            result = await db.restore_cancelled("t", since=period.since_ms, until=period.until_ms)
        assert seen[0] < count
        assert result == RestoreResult(restored=count)
        assert await pending(db) == mistaken
