"""Cron dialects are translated, or refused with advice."""

import pytest

from chronosdb.common.cron_spellings import standard_cron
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
