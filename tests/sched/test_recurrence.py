"""Recurrence against a minute-by-minute wall-clock model, across daylight saving changes."""

import datetime as dt
from contextlib import suppress
from itertools import islice, pairwise, takewhile
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.sched import Recurrence, RecurrenceError
from chronosdb.sched.cron import CronPattern
from chronosdb.sched.local_time import Fold, Gap
from chronosdb.sched.recurrence import TIME_MAX_MS
from chronosdb.sched.zones import zone
from tests.support.wall_clock_reference import Times, WallClock

DAY_MS = 86_400_000

#: A zone and a day, in UTC, on which its clocks change.
CHANGES = [
    ("Europe/Paris", "2030-03-31"),  # forward by an hour
    ("Europe/Paris", "2030-10-27"),  # back
    ("America/New_York", "2030-03-10"),
    ("America/New_York", "2030-11-03"),
    ("Australia/Lord_Howe", "2030-10-05"),  # by half an hour, in the southern hemisphere
    ("Australia/Lord_Howe", "2030-04-06"),
    ("America/Sao_Paulo", "2018-11-04"),  # at midnight: a day without its first hour
    ("Africa/Casablanca", "2025-02-23"),  # back for a month, not for a winter
    ("Pacific/Apia", "2011-12-30"),  # a whole day was skipped
    ("Antarctica/Troll", "2030-03-31"),  # by two hours
    ("Asia/Pyongyang", "2015-08-14"),  # the offset itself changed
    ("UTC", "2030-03-31"),
]


def ms(text: str) -> int:
    """Parse an ISO time, in UTC by default, to epoch ms."""
    time = dt.datetime.fromisoformat(text)
    return round((time if time.tzinfo else time.replace(tzinfo=dt.UTC)).timestamp() * 1000)


def iso(instant: int, name: str = "UTC") -> str:
    return dt.datetime.fromtimestamp(instant / 1000, zone(name)).isoformat(timespec="minutes")


def between(rule: Recurrence, after_ms: int, until_ms: int) -> list[int]:
    return list(takewhile(lambda o: o <= until_ms, rule.after(after_ms)))


def cron(expression: str, *, start_ms: int = 0, **options: Any) -> Recurrence:
    return Recurrence(start_ms=start_ms, cron=expression, **options)


def subsets(low: int, high: int) -> st.SearchStrategy[frozenset[int]]:
    return st.frozensets(st.integers(low, high), min_size=1, max_size=4)


times = st.builds(
    Times,
    subsets(0, 59),
    st.none() | subsets(0, 3) | subsets(0, 23),
    st.none() | subsets(1, 31),
    st.none() | subsets(0, 6),
)


@pytest.fixture(scope="module")
def clocks() -> dict[tuple[str, str], WallClock]:
    """Build a model clock for the three days before and after each change."""
    return {(name, day): _around(name, day) for name, day in CHANGES}


def _around(name: str, day: str) -> WallClock:
    midnight = dt.datetime.fromisoformat(day).replace(tzinfo=dt.UTC)
    three = dt.timedelta(days=3)
    return WallClock(zone(name), midnight - three, midnight + three)


@pytest.mark.long
@given(
    change=st.sampled_from(CHANGES),
    when=times,
    gap=st.sampled_from(["skip", "shift"]),
    fold=st.sampled_from(["first", "last", "both"]),
    after_minutes=st.integers(-30 * 60, 30 * 60),
)
@settings(max_examples=300, deadline=None)
def test_occurrences_match_the_wall_clock_model(  # noqa: PLR0917 - drawn by name
    clocks: dict[tuple[str, str], WallClock],
    change: tuple[str, str],
    when: Times,
    gap: Gap,
    fold: Fold,
    after_minutes: int,
) -> None:
    name, day = change
    after_ms = ms(day) + after_minutes * 60_000
    until_ms = ms(day) + int(1.5 * DAY_MS)
    rule = cron(when.cron, tz=name, gap=gap, fold=fold)
    expected = clocks[change].occurrences(when, gap, fold)
    assert between(rule, after_ms, until_ms) == [o for o in expected if after_ms < o <= until_ms]


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ({"gap": "skip"}, ["2030-03-30T02:30+01:00", "2030-04-01T02:30+02:00"]),
        (
            {"gap": "shift"},
            ["2030-03-30T02:30+01:00", "2030-03-31T03:30+02:00", "2030-04-01T02:30+02:00"],
        ),
    ],
)
def test_half_past_two_in_a_dst_gap(policy, expected):
    """Clocks in Paris jump from 02:00 to 03:00."""
    rule = cron("30 2 * * *", tz="Europe/Paris", **policy)
    found = between(rule, ms("2030-03-30"), ms("2030-04-01T12:00"))
    assert [iso(o, "Europe/Paris") for o in found] == expected


@pytest.mark.parametrize(
    ("fold", "expected"),
    [
        ("first", ["2030-10-27T02:30+02:00"]),
        ("last", ["2030-10-27T02:30+01:00"]),
        ("both", ["2030-10-27T02:30+02:00", "2030-10-27T02:30+01:00"]),
    ],
)
def test_half_past_two_in_a_dst_fold(fold, expected):
    """Clocks in Paris go back from 03:00 to 02:00."""
    rule = cron("30 2 * * *", tz="Europe/Paris", fold=fold)
    found = between(rule, ms("2030-10-27"), ms("2030-10-27T12:00"))
    assert [iso(o, "Europe/Paris") for o in found] == expected


def test_a_shifted_time_that_meets_another_is_one_occurrence():
    rule = cron("*/15 * * * *", tz="Europe/Paris", gap="shift")
    found = between(rule, ms("2030-03-31T00:00"), ms("2030-03-31T04:00"))
    assert {later - earlier for earlier, later in pairwise(found)} == {15 * 60_000}


def test_six_fields_begin_with_seconds():
    first, *others = islice(cron("*/20 1 8 * * *").after(ms("2030-01-01")), 4)
    assert iso(first) == "2030-01-01T08:01+00:00"
    assert [o - first for o in others] == [20_000, 40_000, DAY_MS]


@pytest.mark.parametrize(
    ("expression", "first"),
    [
        ("0 0 L * *", "2030-01-31T00:00+00:00"),
        ("0 0 LW * *", "2030-01-31T00:00+00:00"),
        ("0 0 * * MON#2", "2030-01-14T00:00+00:00"),
        ("0 0 * * 5L", "2030-01-25T00:00+00:00"),
        ("0 0 29 FEB *", "2032-02-29T00:00+00:00"),
        ("5-10/5 12 1 7 *", "2030-07-01T12:05+00:00"),
        ("0 0 13 * FRI", "2030-01-04T00:00+00:00"),
    ],
)
def test_cron_syntax(expression, first):
    assert iso(next(cron(expression).after(ms("2030-01-01")))) == first


@pytest.mark.long
@given(
    every=st.integers(1_000, 10**10),
    start=st.integers(0, 10**12),
    after=st.integers(-1, 10**13),
)
@settings(max_examples=100, deadline=None)
def test_an_interval_counts_from_its_start(every, start, after):
    first, second = islice(Recurrence(start_ms=start, every_ms=every).after(after), 2)
    assert first > after
    assert first >= start
    assert (first - start) % every == 0
    assert first - every < max(start, after + 1)
    assert second == first + every


def test_start_is_inclusive_and_end_is_exclusive():
    minute: dict[str, Any] = {"start_ms": 60_000, "end_ms": 240_000}
    for rule in (Recurrence(every_ms=60_000, **minute), cron("* * * * *", **minute)):
        assert list(rule.after(-1)) == [60_000, 120_000, 180_000]
        assert list(rule.after(120_000)) == [180_000]
        assert list(rule.after(10**17)) == []


def test_occurrences_end_before_the_year_9999():
    for rule in (cron("0 0 31 12 *"), Recurrence(start_ms=0, every_ms=DAY_MS)):
        last = list(rule.after(TIME_MAX_MS - 2 * 366 * DAY_MS))[-1]
        assert iso(last).startswith("9998-12-31")


def test_an_expression_that_never_matches_ends():
    assert list(cron("0 0 */20 * 1L").after(0)) == []


@pytest.mark.long
@given(st.text(alphabet="0123456789*/,-#LW MONFRI?", max_size=40) | st.text(max_size=300))
@settings(max_examples=300, deadline=None)
def test_any_text_is_an_expression_or_refused(text):
    with suppress(RecurrenceError):
        list(islice(cron(text).after(0), 2))


@pytest.mark.parametrize("name", ["", ".", "..", "../UTC", "/etc/localtime", "Mars", "UTC\0"])
def test_only_names_of_the_database_are_zones(name):
    with pytest.raises(RecurrenceError, match="no time zone"):
        zone(name)


def test_jitter_is_bounded_spread_and_deterministic():
    rule = Recurrence(start_ms=0, every_ms=60_000, jitter_ms=10_000)
    occurrences = list(islice(rule.after(0), 500))
    delays = [rule.due_ms("a", o) - o for o in occurrences]
    assert delays == [rule.due_ms("a", o) - o for o in occurrences]
    assert delays != [rule.due_ms("b", o) - o for o in occurrences]
    assert 0 <= min(delays) < 500
    assert 9_500 < max(delays) <= 10_000
    assert Recurrence(start_ms=0, every_ms=60_000).due_ms("a", 7) == 7


def test_jitter_is_stable_across_versions():
    """Different values would move the occurrences of existing schedules."""
    rule = Recurrence(start_ms=0, every_ms=60_000, jitter_ms=10_000)
    delays = [rule.due_ms("backup", n * 60_000) - n * 60_000 for n in range(4)]
    assert delays == [1_262, 2_715, 8_831, 1_445]


@pytest.mark.parametrize("cron", ["* * 2 * 3 0L", "30 2 * 3 0L"])
def test_a_rule_that_matches_only_skipped_times_ends_after_fifty_years(cron, monkeypatch):
    matches = CronPattern.matches
    starts = []
    monkeypatch.setattr(CronPattern, "matches", lambda p, at: starts.append(at) or matches(p, at))
    assert list(Recurrence(0, cron, tz="Europe/Berlin").after(ms("2030-01-01"))) == []
    assert starts[1:3] == [
        dt.datetime.fromisoformat(f"{d}T03") for d in ("2030-03-31", "2031-03-30")
    ]
    assert starts[-1].year == 2080


@pytest.mark.parametrize("gap", ["skip", "shift"])
def test_a_search_hours_away_from_a_clock_change_takes_no_extra_steps(gap):
    rule = Recurrence(0, "* * * * * *", tz="Europe/Berlin", gap=gap)
    now_ms = ms("2030-03-31T12:00")
    assert now_ms + 1000 in islice(rule.search(now_ms), 2)
