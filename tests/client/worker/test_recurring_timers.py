"""docs/examples/recurring_timers.py, in virtual time."""

import datetime as dt
import runpy
from zoneinfo import ZoneInfo

import pytest

from chronosdb.testing import Broker
from tests.tidy.repository import ROOT

START = dt.datetime(2027, 3, 25, tzinfo=dt.UTC)
BERLIN = ZoneInfo("Europe/Berlin")


@pytest.mark.long
async def test_timers_keep_local_time_through_clock_changes_crashes_and_outages(
    autojump_clock,
) -> None:
    del autojump_clock
    example = runpy.run_path(str(ROOT / "docs/examples/recurring_timers.py"))
    worker = example["worker"]
    preferences = example["preferences"]
    async with Broker(START) as broker, broker.connect() as db:
        async with worker.running(db):
            for user in ("ada", "bob"):
                preferences[user] = dt.time(9), BERLIN
                await example["arm"](db, user, START)
            for day in range(10):  # Longer than the dedup window.
                await broker.advance(days=1)
                if day == 2:
                    del preferences["bob"]
                    await broker.crash()
                    await broker.restart()
        await broker.advance(days=3)
        async with worker.running(db):
            await broker.advance(days=1)
        jobs = [
            (event.payload, dt.datetime.fromtimestamp(event.schedule_ts / 1000, BERLIN).hour)
            async for event in db.replay("digests")
        ]
    assert jobs.count((b"bob", 9)) == 3
    assert [hour for user, hour in jobs if user == b"ada"] == [9] * 10 + [2, 9]
