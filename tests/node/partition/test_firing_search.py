"""Finding the position at which an event fired."""

import random

import pytest
import trio

from chronosdb.client import Event
from chronosdb.wal import Log
from tests.support.in_process import topic_broker

pytestmark = pytest.mark.long


async def test_every_event_is_found_however_it_came_to_fire(autojump_clock):
    rng = random.Random(1)
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        for step in range(60):
            times = [node.now_ms + rng.choice([-9000, -1, 0, 700, 700, 5000]) for _ in range(3)]
            names = [f"{step}.{n}" for n in range(3)]
            events = zip(names, times, strict=True)
            await db.publish_many(
                "t", [Event(payload=b"", message_id=n, schedule_ts=at) for n, at in events]
            )
            await db.reschedule("t", f"{rng.randint(0, step)}.0", at=node.now_ms - 20_000)
            if step == 30:
                node.step_clock(-3000)
            await trio.sleep(rng.choice([0, 0, 0.3]))
        await trio.sleep(10)
        fired = [event.message_id async for event in db.replay("t", by="fired")]
        assert [(await db.story("t", name)).position for name in fired] == list(range(180))


@pytest.mark.parametrize(("spread", "limit"), [(True, 1), (False, 10)])
async def test_a_story_reads_few_records_and_scans_none(autojump_clock, monkeypatch, spread, limit):
    async with topic_broker(autojump_clock, segment_bytes=2**20) as (node, _), node.library() as db:
        for batch in range(20):  # Here a FIRE record holds at most 512 events.
            at = node.now_ms + 60_000 + batch * 100 * spread
            names = (f"{batch}.{n}" for n in range(500))
            await db.publish_many(
                "t", [Event(payload=b"", message_id=n, schedule_ts=at) for n in names]
            )
        await trio.sleep(70)
        reads = []
        at_position = Log.at_position
        monkeypatch.setattr("chronosdb.node.partition.stored.firing._scan", None)
        monkeypatch.setattr(Log, "at_position", lambda *a: reads.append(a) or at_position(*a))
        for batch in range(20):
            reads.clear()
            assert (await db.story("t", f"{batch}.499")).position == batch * 500 + 499
            assert len(reads) <= limit
