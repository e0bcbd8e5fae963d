"""Defaults of new schedules, and the properties that an edit keeps."""

import datetime as dt
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise

import pytest
import trio

from chronosdb.client import InvalidArgument, ScheduleWarning
from chronosdb.node.schedules.defaults import complete_timetable
from tests.support.fixtures import fixture_of, parts_of
from tests.support.in_process import START_MS, broker
from tests.support.schedule_owner import DAY_MS, spec


@asynccontextmanager
async def schedules(clock):
    async with broker(clock) as node, node.library(timeout_s=60) as db:
        await db.create_topic("t")
        yield db.schedules, partial(db.schedules.put, "s", "t")


running = fixture_of(schedules)
api, put = parts_of("running", 2)


@pytest.mark.parametrize(
    ("cron", "day", "minutes"),
    [
        ("30 2 * * *", "03-22", {23 * 60, 24 * 60}),
        ("30 2 * * *", "10-25", {24 * 60, 25 * 60}),
        ("*/5 * * * *", "03-25", {5}),
        ("*/5 * * * *", "10-28", {5}),
        ("@hourly", "10-28", {60}),
    ],
)
async def test_clock_changes_are_handled_as_in_a_crontab(api, put, cron, day, minutes):
    await put(b"", cron=cron, tz="Europe/Berlin")
    after = dt.datetime.fromisoformat(f"2040-{day}T00:00Z")
    times = await api.preview("s", after=after, count=40)
    assert {(b - a) // 60_000 for a, b in pairwise(times)} == minutes
    assert times == await api.preview(cron=cron, tz="Europe/Berlin", after=after, count=40)


async def test_a_stored_policy_survives_a_put_that_names_none(put):
    stored = await put(b"", cron="30 2 * * *", gap="skip", fold="first")
    assert await put(b"", cron="30 2 * * *") == stored


async def test_a_default_policy_follows_a_new_expression(put):
    await put(b"", cron="*/5 * * * *")
    daily = await put(b"", cron="30 2 * * *")
    assert daily.gap == "shift"
    assert daily.fold == "first"


async def test_an_edit_keeps_the_phase_of_an_interval(put):
    first = await put(b"1", every=60)
    await trio.sleep(70)
    edited = await put(b"2", every=60)
    assert edited.next_ts == first.next_ts + 60_000
    await trio.sleep(1)
    assert await put(b"2", every=60) == edited


async def test_an_edit_can_remove_a_distant_start(put):
    await put(b"", every=60, start=START_MS + DAY_MS)
    assert (await put(b"", every=60)).next_ts == START_MS + 60_000


async def test_an_edit_keeps_the_pause_unless_told_to_resume(api, put):
    await put(b"1", every=60)
    await api.pause("s")
    assert (await put(b"2", every=60)).paused
    assert (await put(b"2", every=60, paused=False)).paused
    assert not (await put(b"3", every=60, paused=False)).paused


async def test_an_edit_ends_a_pause_that_only_a_put_asked_for(put):
    await put(b"draft 1", every=60, paused=True)
    await put(b"draft 2", every=60, paused=True)
    assert (await put(b"draft 2", every=60)).paused
    assert not (await put(b"final", every=60)).paused


@pytest.mark.parametrize("steps", ["draft pause", "draft resume pause", "final pause draft"])
async def test_an_operators_pause_outlasts_drafts(api, put, steps):
    for step in steps.split():
        if step in {"draft", "final"}:
            await put(step.encode(), every=60, paused=step == "draft" or None)
        else:
            await getattr(api, step)("s")
    assert (await put(b"edited", every=60)).paused


async def test_an_interval_in_a_zone_without_clock_changes_needs_no_warning(put):
    assert (await put(b"", every=7200, tz="Asia/Tokyo")).next_ts == START_MS + 7_200_000


async def test_an_interval_in_a_zone_with_clock_changes_runs_with_a_warning(api, put):
    with pytest.warns(ScheduleWarning, match="use a cron expression"):
        stored = await put(b"", every=86_400, tz="Europe/Berlin")
    with pytest.warns(ScheduleWarning):
        times = await api.preview(every=86_400, tz="Europe/Berlin", count=1)
    assert times == [stored.next_ts] == [START_MS + DAY_MS]


def test_a_misleading_rule_is_refused_unless_it_is_stored():
    timetable = spec(cron="*/90 * * * *").timetable
    with pytest.raises(InvalidArgument, match="--every"):
        complete_timetable(timetable)
    assert complete_timetable(timetable, stored=timetable) == timetable


async def test_a_rule_whose_times_are_all_skipped_is_answered(api, put):
    rule = {"cron": "* * 2 * 3 0L", "tz": "Europe/Berlin"}
    assert await api.preview(**rule) == []
    with pytest.raises(InvalidArgument, match="never occurs"):
        await put(b"", **rule)
