"""Timers that are due over a year are stored, counted and changed in bulk (I13, I40)."""

from random import Random

import pytest

from chronosdb.client import Event, InvalidArgument
from chronosdb.node.api import restoring
from chronosdb.node.partition import pending
from chronosdb.node.partition.writing.committer import Committer
from tests.support.in_process import START_MS

DAY_MS = 86_400_000
FIRST_MS = START_MS // DAY_MS * DAY_MS + 2 * DAY_MS


async def publish(db, count, span_ms=365 * DAY_MS):
    random = Random(count)
    times = [FIRST_MS + random.randrange(span_ms) for _ in range(count)]
    await db.publish_many("t", [Event(payload=b"", schedule_ts=at) for at in times])
    return sorted(times)


def rows(node, kind):
    return sum(b"timer:%s:" % kind in key for key, _ in node.views.store.scan())


async def listed(db):
    return [one.schedule_ts async for one in db.pending("t")]


async def test_the_rows_follow_the_number_of_timers(node, db):
    await publish(db, 3000)
    await node.restart()
    assert rows(node, b"run") == 2


@pytest.mark.long
@pytest.mark.parametrize("span_ms", [1, 200_000, 365 * DAY_MS])
async def test_a_count_is_exact_at_any_bounds(node, db, monkeypatch, span_ms):
    monkeypatch.setattr(pending, "_STEP_MAX", 16)
    times = await publish(db, 150, span_ms)
    await node.restart()
    times += await publish(db, 50, span_ms)
    await db.cancel_where("t", start=times[20], end=times[30])
    left = [at for at in times if not times[20] <= at < times[30]]
    bounds = sorted({FIRST_MS - 1, FIRST_MS, times[7], times[140] + 1, FIRST_MS + 100 * DAY_MS})
    for index, start in enumerate(bounds):
        assert await db.count_pending("t", start=start) == sum(at >= start for at in left)
        assert await db.count_pending("t", end=start) == sum(at < start for at in left)
        for end in bounds[index + 1 :]:
            expected = sum(start <= at < end for at in left)
            assert await db.count_pending("t", start=start, end=end) == expected


@pytest.mark.long
async def test_many_ids_are_cancelled_without_a_read_in_a_commit(node, db, monkeypatch):
    names = [(f"e{n}", f"k{n}") for n in range(200)]
    events = [Event(payload=b"", schedule_ts=FIRST_MS, message_id=i, key=key) for i, key in names]
    await db.publish_many("t", events)
    await node.restart()
    monkeypatch.delattr(Committer, "_read")
    results = await db.cancel_many("t", [("e0", "another"), *names[1:]])
    assert [one.outcome for one in results] == ["not_found"] + ["cancelled"] * 199


async def test_a_wrong_progress_is_refused_before_anything_is_cancelled(db):
    await publish(db, 3)
    with pytest.raises(InvalidArgument, match="progress"):
        await db.cancel_where("t", progress=True)
    assert await db.count_pending("t") == 3


async def test_a_cancel_and_its_undo_report_their_progress(db, monkeypatch):
    monkeypatch.setattr(restoring, "_STEP_EVENTS", 8)
    times = await publish(db, 30)
    seen = []
    await db.cancel_where("t", progress=seen.append)
    await db.restore_cancelled("t", since=START_MS, progress=seen.append)
    assert seen == [30, 30, 30]
    assert await listed(db) == times
