"""A split multiplies a topic's partitions, and changes nothing else that users can see (I33)."""

from itertools import count

import pytest
import trio

from chronosdb.client import Event, RestoreResult
from tests.node.splitting.support import KEYS, drain, fill, home
from tests.support.in_cluster import cluster
from tests.support.in_process import broker
from tests.support.searching import searchable

pytestmark = pytest.mark.long


async def test_events_ids_and_progress_carry_over(site):
    async with site() as (nodes, db):
        await fill(db, "done")
        assert len(await drain(db, start="earliest")) == len(KEYS)
        await fill(db, "due")
        await fill(db, "later", at=nodes[0].now_ms + 10_000)
        assert (await db.split_topic("t", 4)).phase == "done"
        assert (await db.topic("t")).partitions == 4
        assert (await db.group("t", "g")).lag == len(KEYS)
        assert await db.count_pending("t") == len(KEYS)
        assert all(result.duplicate for result in await fill(db, "done"))
        await trio.sleep(10)
        found = await drain(db)
    assert sorted(one.message_id for one in found) == sorted(
        f"{prefix}-{key}" for prefix in ("due", "later") for key in KEYS
    )
    assert all(one.partition == home(one.key.decode(), 4) for one in found)


async def test_a_connected_consumer_goes_on_in_key_order(site):
    seen = []

    async def consume(task_status):
        async with db.consume("t", group="g", mode="keyed", start="earliest") as events:
            task_status.started()
            async for event in events:
                await trio.sleep(0.01)
                seen.append((event.key, event.message_id))
                await event.ack()

    async with site() as (_, db), trio.open_nursery() as nursery:
        await nursery.start(consume)
        for step, partitions in enumerate((2, 8, 8)):
            await fill(db, f"{step}a")
            nursery.start_soon(db.split_topic, "t", partitions)
            await fill(db, f"{step}b")
            await trio.sleep(3)
        nursery.cancel_scope.cancel()
    assert len(seen) == len(set(seen)) == 6 * len(KEYS)
    assert sorted(seen, key=lambda one: one[0]) == sorted(seen)


async def test_without_a_lease_grace_a_running_job_ends_before_the_split_and_starts_once(clock):
    async with cluster(clock, lease_grace_ms=0) as nodes, nodes.library(timeout_s=30) as db:
        await nodes.topic(partitions=1)
        await fill(db, "job")
        async with db.consume("t", group="g", mode="shared") as events:
            running = await events.receive(1)
            await db.split_topic("t", 2, wait=False)
            await trio.sleep(5)
            status = await db.split_status("t")
            assert status.phase == "draining"
            assert "group 'g' has 1 running events" in status.detail
            await running.ack()
            await db.split_topic("t", 2)
        found = await drain(db, mode="shared")
    assert (
        len({running.message_id, *(one.message_id for one in found)}) == len(found) + 1 == len(KEYS)
    )
    assert {one.attempt for one in found} == {1}


async def test_a_retry_keeps_its_attempt_and_its_time(site):
    async with site() as (_, db):
        await fill(db, "job")
        async with db.consume("t", group="g", mode="shared") as events:
            for _ in KEYS:
                await (await events.receive(1)).nack(8)
        await db.split_topic("t", 4)
        assert sum(row.retrying for row in (await db.group("t", "g")).partitions) == len(KEYS)
        assert await drain(db, mode="shared") == []
        await trio.sleep(8)
        assert [one.attempt for one in await drain(db, mode="shared")] == [2] * len(KEYS)


async def test_a_batch_that_meets_the_split_is_stored_once_and_has_no_duplicates(site):
    async with site(partitions=2) as (_, db), trio.open_nursery() as nursery:
        nursery.start_soon(db.split_topic, "t", 4)
        for number in count():
            assert not any(result.duplicate for result in await fill(db, number))
            await trio.sleep(0.02)
            if not nursery.child_tasks:
                break
        assert len([one async for one in db.replay("t")]) == (number + 1) * len(KEYS)


async def test_a_batch_does_not_resend_what_it_has_stored_before_the_split(clock):
    def timers(prefix, keys):
        return [Event(payload=b"", schedule_ts=later, message_id=prefix + k, key=k) for k in keys]

    async with broker(clock) as node, node.library() as db, trio.open_nursery() as nursery:
        later = node.now_ms + 600_000
        crowd = [key for key in KEYS if home(key, 2) == 1]
        await db.create_topic("t", 2, max_pending=len(crowd))
        await db.publish_many("t", timers("old", crowd))
        nursery.start_soon(after_a_second, db.split_topic, "t", 8)
        # Partition 0 stores its event at once, and partition 1 is full until the split.
        keys = [next(key for key in KEYS if home(key, 2) == 0), crowd[0]]
        results = await db.publish_many("t", timers("new", keys))
        assert [one.duplicate for one in results] == [False, False]


async def after_a_second(call, *arguments):
    await trio.sleep(1)
    await call(*arguments)


async def test_retention_frees_the_copies(clock):
    hour = {"retention_ms": 3_600_000, "dedup_window_ms": 3_600_000}
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", **hour)
        later = node.now_ms + 10 * 86_400_000
        events = [Event(payload=b"<%d>" % n, schedule_ts=later) for n in range(100)]
        await db.publish_many("t", events)
        await db.split_topic("t", 4)
        for _ in range(6):
            clock.jump(3600)
            await trio.sleep(30)
            await db.create_group("t", "passing", start="latest")
            await db.delete_group("t", "passing")
        logs = [
            searchable(node.disk.read_file(path))
            for path in node.disk.files()
            if path.endswith(".log")
        ]
        assert [sum(one.payload in log for log in logs) for one in events] == [1] * 100
        assert await db.count_pending("t") == 100


async def test_the_counts_of_a_restore_and_a_reset_leave_out_moved_events(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.create_group("t", "g")
        await fill(db, "due")
        await fill(db, "later", at=node.now_ms + 60_000)
        await db.cancel_where("t")
        await db.split_topic("t", 4)
        assert await db.restore_cancelled("t") == RestoreResult(restored=len(KEYS))
        assert sum(move.lag for move in await db.reset_group("t", "g", to="earliest")) == len(KEYS)


async def test_a_former_count_still_creates_the_topic(site):
    async with site() as (_, db):
        await db.split_topic("t", 2)
        assert (await db.create_topic("t", 1)).partitions == 2
