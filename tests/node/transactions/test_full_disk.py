"""Jobs that end with effects drain a full disk, within their part of its reserve (I16)."""

from contextlib import suppress

import pytest
import trio

from chronosdb.client import Delivery, Overloaded, Worker
from tests.node.partition.support import KB, SMALL
from tests.support.in_process import topic_broker
from tests.support.waiting import until

pytestmark = pytest.mark.long

#: The logs may use 768 KB of it.
RESERVE = 1024 * KB
BRIEF = {"retention_ms": 5000, "dedup_window_ms": 5000}


@pytest.fixture
async def node(clock):
    async with topic_broker(clock, topic=BRIEF, **SMALL | {"disk_reserve_bytes": RESERVE}) as both:
        await both[1].create_topic("next", 1)
        await both[1].get("none", topic="next")
        yield both[0]


@pytest.fixture
async def jobs(node, db):
    """The number of the jobs that have filled the disk. They are all in one segment."""
    await db.create_group("t", "g", mode="shared")
    node.leave_free(RESERVE + 600 * KB)
    count = 0
    with suppress(Overloaded):
        while await db.publish("t", b"x" * 10 * KB):
            count += 1
    node.leave_free(RESERVE - KB)
    return count


def passing_on(topic, nbytes, starts):
    worker = Worker()

    @worker.handler("t", group="g", concurrency=10)
    async def pass_on(event: Delivery):
        starts.append(event.offset)
        async with event.transaction() as tx:
            tx.publish(topic, b"y" * nbytes, after="1d")

    return worker


async def lag(db, group="g"):
    return (await db.group("t", group)).lag


@pytest.mark.parametrize("topic", ["t", "next"])
async def test_retention_frees_the_disk_once_the_jobs_have_ended(db, jobs, topic):
    starts = []
    async with passing_on(topic, 1500, starts).running(db):
        await trio.sleep(120)
    assert sorted(starts) == list(range(jobs))
    assert await db.count_pending(topic) == jobs
    await db.publish("t", b"x" * 100 * KB)


async def test_committed_effects_do_not_keep_retention_from_freeing_the_disk(node, db):
    await db.create_group("t", "g", mode="shared")
    await db.publish("t", b"x" * 300 * KB)
    node.leave_free(RESERVE - KB)
    async with passing_on("next", 100 * KB, []).running(db):
        await trio.sleep(120)
    assert await db.count_pending("next") == 1
    await db.publish("t", b"x" * 100 * KB)


async def test_large_effects_wait_and_leave_room_for_results(node, db, jobs):
    async def has_ended():
        return not await lag(db)

    starts = []
    node.leave_free(2 * RESERVE)
    await db.update_topic("t", retention="1d")
    await db.create_group("t", "other", mode="shared")
    node.leave_free(RESERVE - KB)
    async with passing_on("next", 50 * KB, starts).running(db):
        await trio.sleep(30)
        assert 0 < await db.count_pending("next") == jobs - await lag(db) < 6
        async with db.consume("t", group="other", mode="shared") as events:
            for _ in range(jobs):
                (await anext(events)).report("succeeded", result="x" * 2000)
        assert await lag(db, "other") == 0
        node.leave_free(100 * RESERVE)
        await until(has_ended, 60)
    assert sorted(starts) == list(range(jobs))


async def test_a_transaction_without_a_job_is_refused(node, db):
    async def transact(nbytes):
        async with db.transaction() as tx:
            tx.publish("t", b"x" * nbytes)

    await transact(1)
    node.leave_free(RESERVE - KB)
    with pytest.raises(Overloaded, match="no disk space for more events"):
        await transact(100 * KB)
