"""`check_timing` refuses exactly what a node does."""

from contextlib import suppress

from chronosdb.client import InvalidArgument, check_timing

CRONS = ["@daily", "0 22-2 ? * SAT-SUN", "0 24 * * *", "*/90 * * * *", "0 0 */20 * 1L", "* *", ""]
OPTIONS = {
    "every": ["1s", "36600d", "999ms", "36601d", "1 fortnight", None],
    "tz": ["europe/berlin", "Europe/Berln"],
    "jitter": ["1h", "3601s"],
    "catch_up": ["latest", "some"],
    "expires_after": [1, 0],
    "overlap": ["skip", "forbid"],
}


async def test_the_check_agrees_with_a_node(chronos_broker):
    timings = [{"cron": cron} for cron in CRONS]
    timings += [{"every": 60, name: value} for name, values in OPTIONS.items() for value in values]
    checked = []
    stored = []
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        for timing in timings:
            with suppress(InvalidArgument):
                check_timing(**timing)
                checked.append(timing)
            with suppress(InvalidArgument):
                await db.schedules.put("s", "t", b"", **timing)
                stored.append(timing)
    assert checked == stored
    assert len(stored) == 9
