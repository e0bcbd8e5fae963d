"""Cron dialects are translated, or refused with advice."""

import datetime as dt
from itertools import takewhile

import pytest

from chronosdb.common.cron_spellings import cron_warning, standard_cron
from chronosdb.sched.cron import CronPattern
from chronosdb.wire.errors import InvalidArgument


@pytest.mark.parametrize(
    ("given", "standard"),
    [
        ("@daily", "0 0 * * *"),
        (" @HOURLY\n", "0 * * * *"),
        ("0 0 12 * * ?", "0 0 12 * * *"),
        ("0 15 10 ? * MON-FRI *", "0 15 10 * * MON-FRI"),
        ("cron(0 12 * * ? *)", "0 12 * * *"),
        ("0 18 ? * MON#2 *", "0 18 * * MON#2"),
        ("0 9 * * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * 7-2", "0 9 * * 0,1,2"),
        ("0 22-4/2 * NOV-FEB *", "0 22,0,2,4 * 11,12,1,2 *"),
        ("0 9 * January,sept monday-Thurs", "0 9 * Jan,sep mon-Thu"),
        ("0 9 * * FRIL", "0 9 * * 5L"),
        ("*/60  9 LW * 5L", "*/60  9 LW * 5L"),
    ],
)
def test_a_dialect_is_translated(given, standard):
    assert standard_cron(given) == standard
    assert standard_cron(standard) == standard
    CronPattern(standard)


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ("*/90 * * * *", "--every 90m"),
        ("0 */36 * * *", "--every 36h"),
        ("0 0 12 ? * 2-6", "use names"),
        ("0 0 12 * * ? 2031", "start and an end"),
        ("@reboot", "@daily"),
        ("@every 5m", "--every"),
        ("CRON_TZ=Asia/Tokyo 0 9 * * *", "--tz"),
    ],
)
def test_a_misleading_expression_is_refused(given, advice):
    with pytest.raises(InvalidArgument, match=advice):
        standard_cron(given)


def runs_in_2040(expression):
    times = CronPattern(standard_cron(expression)).matches(dt.datetime(2040, 1, 1))  # noqa: DTZ001
    return set(takewhile(lambda time: time.year == 2040, times))


@pytest.mark.parametrize(
    ("day", "weekday", "advice"),
    [
        ("1-7", "MON", "* * MON#1"),
        ("8-14,29-31", "SAT-SUN", "* * SUN#2,SAT#2,SUN#5,SAT#5"),
        ("15-21", "7", "* * SUN#3"),
        ("1/1", "MON-FRI", "* * MON-FRI"),
        ("L", "1-7", "L * *"),
    ],
)
def test_the_advice_for_a_spring_rule_matches_both_day_fields(day, weekday, advice):
    assert cron_warning(f"0 0 12 {day} * {weekday}").endswith(f"write '0 0 12 {advice}'")
    both = runs_in_2040(f"0 0 12 {day} * *") & runs_in_2040(f"0 0 12 * * {weekday}")
    assert runs_in_2040(f"0 0 12 {advice}") == both


def test_days_that_no_rule_selects_are_left_to_the_handler():
    assert "'0 0 12 13 * *', and check the weekday" in cron_warning("0 0 12 13 * FRI")


@pytest.mark.parametrize(
    "given",
    [
        "0 12 1-7 * MON",
        "0 0 12 ? * MON",
        "0 0 12 */2 * MON",
        "0 12 1 JAN ? *",
        "0 0 0 1-31 * 0-6",
        "@no",
    ],
)
def test_other_rules_give_no_warning(given):
    assert cron_warning(given) is None


def test_a_step_applies_to_a_range_of_names():
    assert {time.month for time in runs_in_2040("0 0 12 1 JUL-OCT/2 ?")} == {7, 9}
