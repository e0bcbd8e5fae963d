"""What the author of a misleading rule or zone is told, at each entrance."""

import datetime as dt
import re
from zoneinfo import ZoneInfo

import pytest

from chronosdb.client import InvalidArgument, ScheduleWarning, check_timing
from tests.support.http_api import Api
from tests.support.in_process import broker

SPRING = "0 0 12 1-7 * MON"


async def test_the_client_warns_of_a_spring_rule_and_keeps_its_meaning(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        with pytest.warns(ScheduleWarning, match="MON#1"):
            await db.schedules.put("s", "t", b"", cron=SPRING)
        with pytest.warns(ScheduleWarning, match="MON#1"):
            await db.schedules.preview(cron=SPRING)
        assert await db.schedules.preview("s") == await db.schedules.preview(cron="0 12 1-7 * MON")


def test_the_check_without_a_node_warns_of_a_spring_rule():
    with pytest.warns(ScheduleWarning, match="MON#1"):
        check_timing(cron=SPRING)


async def test_http_warns_of_a_spring_rule(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        body = {"topic": "t", "cron": SPRING, "payload": ""}
        response = await Api(node).send("PUT", "/schedules/s", json=body)
        assert "MON#1" in response.headers["chronos-warning"]
        assert "MON#1" in (await Api(node).send("GET", "/schedules/s")).json()["warning"]


@pytest.mark.parametrize(
    ("zone", "hours"), [("GMT+2", 2), ("gmt-5", -5), ("UTC+14", 14), ("-03:00", -3)]
)
def test_the_zone_that_is_suggested_for_an_offset_has_that_offset(zone, hours):
    with pytest.raises(InvalidArgument) as caught:
        check_timing(cron="@daily", tz=zone)
    name = re.search(r'such as "(.*?)"', str(caught.value))[1]
    assert ZoneInfo(name).utcoffset(None) == dt.timedelta(hours=hours)


@pytest.mark.parametrize("zone", ["GMT+5:30", "GMT-14", "GMT+0:30"])
def test_no_other_offset_is_suggested(zone):
    with pytest.raises(InvalidArgument, match="Europe/Paris"):
        check_timing(cron="@daily", tz=zone)
