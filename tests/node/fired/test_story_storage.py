"""Stories and withdrawals under retention, a full disk and a rolling upgrade."""

import pytest

from chronosdb.client import InvalidArgument
from chronosdb.node.fired import outcomes
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.views.outcomes import Outcomes
from tests.node.fired.support import consume, drained, key_error, outcome, queue_up, withdraw
from tests.node.partition.support import (
    KB,
    NODE,
    SHORT,
    SMALL,
    all_of,
    days,
    fill_up,
    first_offset,
    restart_and_wait,
)
from tests.support.in_process import topic_broker
from tests.support.partition_log import open_log


def leader(node):
    return node.node.mode.partition_manager.open_partitions()[0]


async def test_an_acked_event_leaves_no_record_or_row_of_its_own(autojump_clock):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await queue_up(db)
        assert await drained(db) == "abc"
        assert leader(node).outcomes.marks(0, 3) == []
    kinds = {record.kind for record in open_log(node.disk).scan()}
    assert kinds == {Kind.EPOCH, Kind.GROUP, Kind.ROSTER, Kind.PUBLISH, Kind.FIRE, Kind.SETTLE}


@pytest.mark.long
async def test_outcomes_last_as_long_as_their_events(clock):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, raw):
        await days(node, raw, 6)
        await all_of(raw, "other")
        async with node.library() as db:
            async with consume(db, start="latest", credits=1) as events:
                await queue_up(db)
                await (await anext(events)).dead_letter(error=key_error())
                await withdraw(db, "c")
            await all_of(raw, "other")
            await node.wait(3_600_000)
            before = [await db.story("t", name) for name in "ac"]
        assert first_offset(node) > 0
        await restart_and_wait(node, raw, "views deleted")
        async with node.library() as db:
            assert [await db.story("t", name) for name in "ac"] == before
            assert [story.of("g").state for story in before] == ["dead", "withdrawn"]
            for name in ("g", "other"):
                await db.delete_group("t", name)
        await days(node, raw, 7)
        outcomes = leader(node).outcomes
        assert len(outcomes.withdrawn) == 0
        assert list(outcomes._store.scan(b"row:")) == []


@pytest.mark.long
async def test_a_full_disk_takes_nacks_and_withdrawals_but_no_tracebacks(autojump_clock):
    async with topic_broker(autojump_clock, **SMALL) as (node, raw), node.library() as db:
        await db.create_group("t", "g")
        await queue_up(db)
        node.leave_free(700 * KB)
        await fill_up(raw)
        async with consume(db, credits=1) as events:
            for _ in range(100):
                await (await anext(events)).nack(0, "x" * 9000, counts=False)
            assert await withdraw(db, "c") == "cancelled"
        now = await outcome(db)
        assert now.state == "retrying"
        assert all(failure.attempt < 100 for failure in now.failures)


async def fail_in_groups(db, count):
    await queue_up(db, "a")
    for n in range(count):
        async with consume(db, f"g{n}") as events:
            await (await anext(events)).nack(3600, "x" * 1000)


async def test_a_story_reads_the_marks_of_all_groups_once(clock, monkeypatch):
    scans = []
    marks = Outcomes.marks
    async with topic_broker(clock) as (node, _), node.library() as db:
        await fail_in_groups(db, 5)
        monkeypatch.setattr(
            Outcomes, "marks", lambda *args, **more: scans.append(args) or marks(*args, **more)
        )
        story = await db.story("t", "a")
        assert [len(one.failures) for one in story.groups] == [1] * 5
        assert len(scans) == 1


async def test_a_story_holds_only_the_newest_failures_of_many_groups(clock, monkeypatch):
    monkeypatch.setattr(outcomes, "_FAILURE_BYTES", 1500)
    async with topic_broker(clock) as (node, _), node.library() as db:
        await fail_in_groups(db, 4)
        story = await db.story("t", "a")
        assert [(one.state, len(one.failures)) for one in story.groups] == [
            ("retrying", count) for count in (0, 0, 1, 1)
        ]


@pytest.mark.long
async def test_a_withdrawal_from_more_groups_than_a_record_holds_is_refused(clock):
    async with topic_broker(clock, **NODE) as (node, _), node.library() as db:
        await queue_up(db)
        for n in range(40):
            await db.create_group("t", f"{n:0200}")
        with pytest.raises(InvalidArgument, match=r"too many groups \(40\)"):
            await withdraw(db)
        assert await drained(db, f"{39:0200}") == "abc"
