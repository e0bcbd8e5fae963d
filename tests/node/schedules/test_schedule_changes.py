"""Pausing, replacing, deleting, listing, previewing and validating schedules."""

from typing import Any

import pytest
from trio.testing import MockClock

from chronosdb.node.broker.router import Router
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.schedules.schedule import Plan, _first_by_cron
from chronosdb.sched import zones
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, NotFound, Overloaded
from tests.support.fixtures import fixture_of
from tests.support.in_process import START_MS
from tests.support.schedule_owner import (
    DAY_MS,
    HOUR_MS,
    MINUTE_MS,
    SECOND_MS,
    ScheduleOwner,
    occurrences,
    owner,
    spec,
)

one = fixture_of(owner)


async def test_a_pause_cancels_pending_events_and_resume_continues_from_now(one) -> None:
    await one.put(every_ms=SECOND_MS)
    await one.receive_for(10 * SECOND_MS + 500)
    paused = await one.pause()
    assert paused.paused is True
    assert paused.next_ms is None
    assert await one.receive_for(MINUTE_MS) == []
    resumed = await one.pause(paused=False)
    resumed_ms = one.node.now_ms
    assert resumed.next_ms == START_MS + 71 * SECOND_MS
    got = await one.receive_for(5 * SECOND_MS)
    assert min(occurrences(got)) > resumed_ms
    assert occurrences(got) == [START_MS + n * SECOND_MS for n in range(71, 76)]


@pytest.mark.long
@pytest.mark.parametrize("change", ["replaced", "paused"])
async def test_occurrences_due_before_a_change_are_still_published(
    clock: MockClock, change: str
) -> None:
    """The disk is full for twenty seconds, and the change arrives as soon as there is space."""
    async with owner(clock, segment_bytes=150_000, disk_reserve_bytes=300 * 1024) as one:
        await one.put(every_ms=SECOND_MS, catch_up="all", payload=bytes(12 * 1024))
        got = await one.receive_for(2 * SECOND_MS + 500)
        one.node.disk.capacity = one.node.disk.used_bytes + 200 * 1024
        got += await one.receive_for(20 * SECOND_MS + 300)
        assert len(got) < 15
        one.node.disk.capacity = 1 << 40
        await (one.pause() if change == "paused" else one.put(every_ms=DAY_MS))
        got += await one.receive_for(30 * SECOND_MS)
        assert occurrences(got) == [START_MS + n * SECOND_MS for n in range(1, 23)]


async def test_a_cancelled_occurrence_fires_if_resumed_in_time(one) -> None:
    await one.put(every_ms=MINUTE_MS)
    await one.receive_for(MINUTE_MS - 2 * SECOND_MS)
    await one.pause()
    await one.pause(paused=False)
    assert occurrences(await one.receive_for(MINUTE_MS)) == [START_MS + MINUTE_MS]


@pytest.mark.long
async def test_a_deleted_schedule_fires_no_more(one) -> None:
    first = await one.put(every_ms=SECOND_MS)
    await one.receive_for(3 * SECOND_MS + 500)
    await one.delete()
    with pytest.raises(NotFound):
        await one.get()
    assert await one.receive_for(10 * SECOND_MS) == []
    await one.crash_and_restart(0)
    assert await one.receive_for(10 * SECOND_MS) == []
    second = await one.put(every_ms=MINUTE_MS)
    assert second.generation > first.generation


@pytest.mark.long
async def test_a_replacement_neither_repeats_nor_loses_occurrences(one) -> None:
    await one.put(cron="* * * * * *", payload=b"old")
    got = await one.receive_for(10 * SECOND_MS + 500)
    await one.put(cron="* * * * * *", payload=b"new")
    got += await one.receive_for(10 * SECOND_MS)
    assert occurrences(got) == [START_MS + n * SECOND_MS for n in range(1, 21)]
    assert [d.payload for d in got] == [b"old"] * 10 + [b"new"] * 10


@pytest.fixture
def refused_cancels(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a one-item list holding the number of upcoming cancellations that will fail."""
    remaining = [0]
    change = Router.change

    async def flaky_change(self: Router, *event: Any) -> Change:
        if remaining[0]:
            remaining[0] -= 1
            raise Overloaded("no leader now; try again")
        return await change(self, *event)

    monkeypatch.setattr(Router, "change", flaky_change)
    return remaining


async def test_a_change_that_failed_half_way_is_finished_when_it_is_repeated(
    one, refused_cancels: list[int]
) -> None:
    await one.put(cron="* * * * * *", payload=b"old")
    got = await one.receive_for(10 * SECOND_MS + 500)
    refused_cancels[0] = 3
    with pytest.raises(Overloaded):
        await one.put(cron="* * * * * *", payload=b"new")
    await one.put(cron="* * * * * *", payload=b"new")
    got += await one.receive_for(10 * SECOND_MS)
    assert occurrences(got) == [START_MS + n * SECOND_MS for n in range(1, 21)]
    assert [d.payload for d in got] == [b"old"] * 10 + [b"new"] * 10


@pytest.mark.long
async def test_jittered_events_survive_a_replacement_but_not_a_deletion(one) -> None:
    await one.put(every_ms=SECOND_MS, jitter_ms=MINUTE_MS)
    got = await one.receive_for(2 * MINUTE_MS + 500)
    await one.put(every_ms=DAY_MS)
    got += await one.receive_for(2 * MINUTE_MS)
    assert sorted(occurrences(got)) == [START_MS + n * SECOND_MS for n in range(1, 121)]
    await one.put(every_ms=SECOND_MS, jitter_ms=MINUTE_MS)
    await one.receive_for(MINUTE_MS)
    await one.put(every_ms=DAY_MS)
    await one.delete()
    assert await one.receive_for(2 * MINUTE_MS) == []


async def test_resuming_after_a_failed_pause_duplicates_nothing(
    one, refused_cancels: list[int]
) -> None:
    await one.put(every_ms=SECOND_MS)
    got = await one.receive_for(10 * SECOND_MS + 500)
    refused_cancels[0] = 3
    with pytest.raises(Overloaded):
        await one.pause()
    await one.pause(paused=False)
    got += await one.receive_for(10 * SECOND_MS)
    assert occurrences(got) == [START_MS + n * SECOND_MS for n in range(1, 21)]


@pytest.mark.long
async def test_a_deletion_that_failed_half_way_is_finished_when_it_is_repeated(
    one, refused_cancels: list[int]
) -> None:
    await one.put(cron="* * * * * *", jitter_ms=MINUTE_MS)
    await one.receive_for(2 * MINUTE_MS)
    refused_cancels[0] = 3
    with pytest.raises(Overloaded):
        await one.delete()
    assert (await one.get()).paused
    await one.delete()
    assert await one.receive_for(2 * MINUTE_MS) == []
    with pytest.raises(NotFound):
        await one.delete()


async def test_putting_an_identical_schedule_is_idempotent(one) -> None:
    first = await one.put(every_ms=MINUTE_MS)
    got = await one.receive_for(90 * SECOND_MS)
    assert (await one.put(every_ms=MINUTE_MS)).generation == first.generation
    got += await one.receive_for(MINUTE_MS)
    assert occurrences(got) == [START_MS + MINUTE_MS, START_MS + 2 * MINUTE_MS]


async def test_a_paused_schedule_put_again_stays_paused(one) -> None:
    """Applications put their schedules at every start, which must not undo an operator's pause."""
    await one.put(every_ms=SECOND_MS)
    await one.pause()
    assert (await one.put(every_ms=SECOND_MS)).paused
    assert await one.receive_for(MINUTE_MS) == []
    await one.pause(paused=False)
    assert len(await one.receive_for(10 * SECOND_MS + 500)) == 10


async def test_a_schedule_may_begin_paused(one) -> None:
    await one.put(every_ms=SECOND_MS, paused=True)
    assert await one.receive_for(MINUTE_MS) == []
    await one.pause(paused=False)
    assert len(await one.receive_for(10 * SECOND_MS + 500)) == 10


@pytest.mark.long
async def test_a_pause_cancels_events_delayed_by_jitter(one) -> None:
    await one.put(cron="* * * * * *", jitter_ms=60_000)
    await one.receive_for(2 * MINUTE_MS)
    await one.pause()
    assert await one.receive_for(5 * MINUTE_MS) == []


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_pause_drops_only_the_delayed_events_that_fall_due_in_it(one, restarts) -> None:
    await one.put("steady", cron="* * * * * *", jitter_ms=60_000)
    got = await one.receive_for(30 * SECOND_MS + 500)
    paused_ms = one.node.now_ms
    await one.pause("steady")
    if restarts:
        await one.crash_and_restart(0)
    assert await one.receive_for(10 * SECOND_MS) == []
    await one.pause("steady", paused=False)
    resumed_ms = one.node.now_ms
    got += await one.receive_for(70 * SECOND_MS)
    rule = Plan(one.node.node.mode.metadata.view.schedules["steady"]).rule
    before = range(START_MS + SECOND_MS, paused_ms, SECOND_MS)
    kept = [ms for ms in before if not paused_ms < rule.due_ms("steady", ms) <= resumed_ms]
    fired = sorted(int(event.message_id.rpartition("/")[2]) for event in got)
    assert [ms for ms in fired if ms < resumed_ms] == kept


@pytest.mark.long
async def test_a_schedule_whose_time_zone_was_removed_stops_but_can_be_deleted(
    one, monkeypatch: pytest.MonkeyPatch
) -> None:
    await one.put("lost", cron="* * * * *", tz="Europe/Uzhgorod")
    await one.put("fine", cron="* * * * *", tz="Europe/Kiev")
    monkeypatch.setattr(zones, "zone_names", lambda: frozenset({"Europe/Kiev"}))
    _first_by_cron.cache_clear()  # As a new process would begin.
    await one.crash_and_restart(0)
    got = await one.receive_for(2 * MINUTE_MS)
    assert {d.message_id.split("/")[0] for d in got} == {"fine"}
    assert (await one.get("lost")).next_ms is None
    await one.delete("lost")


async def test_schedules_are_deleted_with_their_topic(node, client) -> None:
    one = ScheduleOwner(node, client)
    await one.put(every_ms=SECOND_MS)
    await node.wait(3 * SECOND_MS)
    await client.call(m.DeleteTopic, "t")
    with pytest.raises(NotFound):
        await one.get()
    await one.node.wait(MINUTE_MS)


@pytest.mark.long
async def test_schedules_are_listed_in_pages_by_name(one) -> None:
    names = [f"s{n:03}" for n in range(230)]
    for name in names:
        await one.put(name, every_ms=DAY_MS)
    found: list[str] = []
    more = True
    while more:
        page = await one.client.call(m.ListSchedules, found[-1] if found else "")
        found += [schedule.name for schedule in page.schedules]
        more = page.more
    assert found == names


async def test_a_preview_matches_the_actual_occurrences(one) -> None:
    schedule = await one.put(cron="*/5 * * * * *", end_ms=START_MS + 12 * SECOND_MS)
    preview = await one.client.call(m.PreviewSchedule, "s", None, 10)
    same = await one.client.call(m.PreviewSchedule, schedule.spec.timetable, None, 10)
    got = occurrences(await one.receive_for(MINUTE_MS))
    assert preview.occurrences == same.occurrences == got
    assert len(got) == 2
    later = await one.client.call(m.PreviewSchedule, "s", got[0], 10)
    assert later.occurrences == got[1:]


@pytest.mark.parametrize(
    ("facts", "complaint"),
    [
        ({}, "cron expression or an interval"),
        ({"cron": "* * * * *", "every_ms": MINUTE_MS}, "not both"),
        ({"cron": "61 * * * *"}, "Bad minute"),
        ({"cron": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"cron": "0 0 */20 * 1L"}, "never occurs"),
        ({"cron": "0 0 * * *", "end_ms": START_MS + 1}, "never occurs"),
        ({"every_ms": 999}, "every is 999 ms"),
        ({"every_ms": MINUTE_MS, "end_ms": START_MS - 1}, "end is"),
        ({"every_ms": MINUTE_MS, "jitter_ms": HOUR_MS + 1}, "jitter is"),
        ({"cron": "0 0 * * *", "tz": "Europe/Atlantis"}, "no time zone 'Europe/Atlantis'"),
        ({"cron": "0 0 * * *", "tz": "../../etc/passwd"}, "no time zone"),
        ({"cron": "0 0 * * *", "gap": "jump"}, "gap is 'jump'"),
        ({"cron": "0 0 * * *", "fold": "none"}, "fold is 'none'"),
        ({"cron": "0 0 * * *", "catch_up": "some"}, "catch_up is 'some'"),
    ],
)
async def test_an_invalid_schedule_is_rejected_with_the_reason(
    one, facts: dict[str, Any], complaint: str
) -> None:
    with pytest.raises(InvalidArgument, match=complaint):
        await one.put(**facts)
    assert (await one.client.call(m.ListSchedules, "")).schedules == []


async def test_a_schedule_needs_its_topic(one) -> None:
    strayed = m.ScheduleSpec("gone", b"", None, b"", spec(every_ms=SECOND_MS).timetable, "all")
    with pytest.raises(NotFound, match="gone"):
        await one.client.call(m.PutSchedule, "s", strayed, False)
