"""A pause drops no run that was due before it, even if a partition takes no writes."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import ScheduleWarning
from tests.support.in_cluster import cluster
from tests.support.in_process import broker

pytestmark = pytest.mark.long


@asynccontextmanager
async def behind(clock, partitions=1, every=10, **options):
    """Yield a cluster, a client, and a node that has been down with its partition for 32.5 s."""
    async with cluster(clock) as nodes, nodes.library(timeout_s=10) as db:
        await db.create_topic("t", partitions, replication=1)
        await db.schedules.put("s", "t", b"old", every=every, **options)
        await (down := nodes[nodes.any.view.topics["t"].leaders[0]]).kill()
        await trio.sleep(32.5)
        yield nodes, db, down


async def runs(db, schedule):
    """Return the second of each fired run that has the first content."""
    await trio.sleep(6)
    events = [one async for one in db.replay("t") if one.payload == b"old"]
    events = [one for one in events if (await db.get("t", one.message_id)).state != "cancelled"]
    return sorted(round((one.schedule_ts - schedule.put_ts) / 1000) for one in events)


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, [10, 20, 30]),
        ({"catch_up": "latest"}, [30]),
        ({"catch_up": "none"}, []),
        ({"catch_up": "20s"}, [20, 30]),
        ({"overlap": "skip"}, [10]),
    ],
)
async def test_overdue_runs_come_as_catch_up_says(clock, options, seconds):
    async with behind(clock, **options) as (nodes, db, down):
        schedule = await db.schedules.pause("s")
        await down.start()
        assert await runs(db, schedule) == seconds
        assert nodes.any.view.schedules["s"].overdue == ()


async def test_they_outlast_an_edit_a_resume_and_a_restart(clock):
    async with behind(clock) as (nodes, db, down):
        schedule = await db.schedules.pause("s")
        await db.schedules.put("s", "t", b"new", every=1000)
        await db.schedules.resume("s")
        leader = await nodes.raft_leader()
        await leader.kill()
        await down.start()
        await leader.start()
        assert await runs(db, schedule) == [10, 20, 30]


async def test_a_deletion_drops_them(clock):
    async with behind(clock) as (_, db, down):
        schedule = await db.schedules.pause("s")
        await db.schedules.delete("s")
        await down.start()
        assert await runs(db, schedule) == []


async def test_a_pause_succeeds_at_once_although_it_cannot_cancel_in_one_partition(clock):
    async with behind(clock, partitions=2, every=1) as (nodes, db, down):
        with trio.fail_after(1), pytest.warns(ScheduleWarning, match="may still fire"):
            schedule = await db.schedules.pause("s")
        [overdue] = (await nodes.raft_leader()).view.schedules["s"].overdue
        await down.start()
        assert len(await runs(db, schedule)) == (overdue.until_ms - schedule.put_ts) // 1000


async def test_a_full_partition_gets_them_once_it_has_room(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", max_pending=3)
        for name in "abc":
            await db.publish("t", b"", after="1d", message_id=name)
        await db.schedules.put("s", "t", b"old", every=10)
        await trio.sleep(32)
        schedule = await db.schedules.pause("s")
        for name in "abc":
            await db.cancel("t", name)
        assert await runs(db, schedule) == [10, 20, 30]
