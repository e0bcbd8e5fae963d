"""Outdated timers leave the store long before they are due, and all others stay (I13, I38)."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.views import timer_runs
from tests.support.in_process import START_MS
from tests.support.timers import count_indexed

COUNT = 70


def due_ms(day, n):
    return START_MS + (100 + day) * 86_400_000 + 5000 * n


async def replace(db, day):
    events = [
        Event(payload=b"", message_id=f"e{n}", schedule_ts=due_ms(day, n)) for n in range(COUNT)
    ]
    await db.publish_many("t", events, replace=True)


async def reschedule(db, day):
    for n in range(COUNT):
        await db.reschedule("t", f"e{n}", at=due_ms(day, n))


def stored(node):
    [partition] = node.partitions()
    return count_indexed(partition.timers)


@pytest.mark.long
@pytest.mark.parametrize("step", [5, 1000])
@pytest.mark.parametrize("change", [replace, reschedule])
async def test_only_the_live_timers_stay_stored(node, db, monkeypatch, change, step):
    monkeypatch.setattr(timer_runs, "PAGE_TIMERS", step)
    monkeypatch.setattr(timer_runs, "_STEP_PAGES", 1)
    await db.publish("t", b"", at=due_ms(0, 0))  # It shares a row with timers that change.
    await replace(db, 0)
    for day in (1, 2):
        await trio.sleep(50)
        await change(db, day)
    await trio.sleep(50)
    assert stored(node) == COUNT + 1
    await node.restart()
    times = [one.schedule_ts async for one in db.pending("t")]
    assert times == [due_ms(0, 0), *(due_ms(2, n) for n in range(COUNT))]
