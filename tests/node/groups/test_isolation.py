"""Events that must run alone do not idle a group's workers (I19)."""

from contextlib import suppress

import pytest
import trio

from chronosdb.wire import partition_for
from tests.support.fleet import LONG_S, fleet_of, jobs


async def crash(node, count, after_s=0):
    """End a consumer by an error while it runs the group's first events."""
    async with node.library() as db:
        with suppress(ZeroDivisionError):
            async with db.consume("t", group="g", mode="shared") as events:
                for _ in range(count):
                    await anext(events)
                await trio.sleep(after_s)
                raise ZeroDivisionError


async def isolate(node, db, seconds):
    await db.publish_many("t", jobs(seconds, "killed"))
    for _ in range(2):
        await crash(node, len(seconds))


@pytest.mark.long
async def test_free_slots_work_while_killed_jobs_run_again(node, db):
    await isolate(node, db, [40] * 4)
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add(concurrency=8)
        await trio.sleep(2)
        await db.publish_many("t", jobs([5] * 8))
        await trio.sleep(1)
        assert all(str(n) in fleet.starts for n in range(8))
        await trio.sleep(4 * 41)
        assert len(fleet.starts) == 12


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
async def test_a_job_that_outlasts_its_crashes_no_longer_runs_alone(node, db, workers):
    await db.publish_many("t", jobs([LONG_S], "killed"))
    for _ in range(2):
        await crash(node, 1, after_s=10)
    async with fleet_of(node) as fleet:
        for _ in range(workers):
            await fleet.add(concurrency=4)
        await trio.sleep(1)
        await db.publish_many("t", jobs([LONG_S] * (4 * workers - 1)))
        await trio.sleep(22)
        assert len(fleet.starts) == 4 * workers - 3
        await trio.sleep(4)
        assert len(fleet.starts) == 4 * workers


async def test_an_event_that_crashes_later_than_before_is_isolated_for_longer(node, db):
    await isolate(node, db, [1])
    await db.update_group("t", "g", max_attempts=1)
    await crash(node, 1, after_s=20)
    assert not [letter async for letter in db.dlq.list("t")]
    await crash(node, 1, after_s=20)
    await trio.sleep(1)
    assert [letter.message_id async for letter in db.dlq.list("t")] == ["killed0"]


@pytest.mark.long
async def test_an_isolated_event_runs_although_no_worker_is_ever_empty(node, db):
    await isolate(node, db, [1])
    await db.update_group("t", "g", backoff_ms=3000, backoff_max_ms=3000)
    await crash(node, 1)
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add(concurrency=4)
        await db.publish_many("t", jobs(2 + n % 7 / 4 for n in range(200)))
        await trio.sleep(10)
        assert "killed0" in fleet.starts


@pytest.mark.long
async def test_an_isolated_event_does_not_keep_others_in_a_busy_worker(node, db):
    await isolate(node, db, [1])
    await db.update_group("t", "g", backoff_ms=3000, backoff_max_ms=3000)
    await crash(node, 1)
    async with fleet_of(node) as fleet:
        await fleet.add()
        await db.publish_many("t", jobs([LONG_S], "first"))
        await trio.sleep(4)
        await db.publish_many("t", jobs([1], "short"))
        await trio.sleep(1)
        await db.publish_many("t", jobs([LONG_S], "second"))
        await fleet.add(concurrency=4)
        await trio.sleep(5)
        assert "short0" in fleet.starts


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
async def test_a_worker_goes_on_while_its_long_job_keeps_an_isolated_event_out(node, db, workers):
    await isolate(node, db, [1])
    await db.update_group("t", "g", backoff_ms=3000, backoff_max_ms=3000)
    await crash(node, 1)
    async with fleet_of(node) as fleet:
        for _ in range(workers):
            await fleet.add(concurrency=2)
        await trio.sleep(0.5)
        for n in range(workers):
            await db.publish_many("t", jobs([30], f"long{n}"))
            await trio.sleep(0.5)
        await trio.sleep(3)
        await db.publish_many("t", jobs([1] * 20 * workers))
        await trio.sleep(21)
        assert len(fleet.starts) == 21 * workers
        await trio.sleep(7)
        assert "killed0" in fleet.starts


@pytest.mark.long
async def test_an_isolated_event_goes_to_an_empty_worker(node, db):
    await isolate(node, db, [1])
    await db.update_group("t", "g", backoff_ms=3000, backoff_max_ms=3000)
    await crash(node, 1)
    async with fleet_of(node) as fleet:
        await fleet.add(concurrency=4)
        await db.publish_many("t", jobs([LONG_S]))
        await trio.sleep(0.5)
        await fleet.add(concurrency=4)
        await trio.sleep(4)
        assert "killed0" in fleet.starts


async def test_a_reset_frees_the_worker_of_an_isolated_event(node, db):
    await isolate(node, db, [1])
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add()
        await db.reset_group("t", "g", to="latest", force=True)
        await trio.sleep(2)
        await db.publish_many("t", jobs([LONG_S] * 2))
        await trio.sleep(1)
        assert len(fleet.starts) == 3


@pytest.mark.long
async def test_a_worker_goes_on_after_its_isolated_event_has_run_through_a_split(node, db):
    await db.publish_many("t", jobs([10], "killed"))
    for _ in range(2):
        await crash(node, 1, after_s=20)
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add()
        await trio.sleep(2)
        assert "killed0" in fleet.starts
        await db.split_topic("t", 2)
        await trio.sleep(10)
        await db.publish_many("t", jobs([1] * 8))
        await trio.sleep(5)
        assert len(fleet.starts) == 9


@pytest.mark.long
async def test_a_worker_goes_on_after_its_isolated_event_has_changed_its_leader(nodes):
    # The leader keeps another partition, so that the workers stay subscribed to it.
    partition = partition_for(b"k", b"", 6)
    first = (await nodes.topic(partitions=6)).leaders[partition]
    second = "n1" if first != "n1" else "n2"
    async with nodes.library() as db, fleet_of(nodes) as fleet:
        await db.publish_many("t", jobs([10], "killed", key="k"))
        for _ in range(2):
            await crash(nodes, 1, after_s=20)
        for _ in range(2):
            await fleet.add()
        await trio.sleep(2)
        assert "killed0" in fleet.starts
        for leader in (second, first):
            await db.cluster.transfer(leader, topic="t", partition=partition)
            await trio.sleep(5)
        await db.publish_many("t", jobs([1] * 8, key="k"))
        await trio.sleep(5)
        assert len(fleet.starts) == 9
