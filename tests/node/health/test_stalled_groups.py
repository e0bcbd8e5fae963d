"""Status reports due jobs that no worker takes, and jobs that keep failing."""

import pytest

from tests.node.health.support import gauges, notices


@pytest.fixture
async def db(db):
    await db.create_group("t", "g")
    return db


async def unserved(db):
    found = (await db.cluster.status()).problems
    assert {one.kind for one in found} <= {"group_unserved"}
    return [(one.topic, one.group) for one in found]


async def nack(db, *arguments, **options):
    async with db.consume("t", group="g", mode="shared") as events:
        await (await anext(events)).nack(*arguments, **options)


async def test_due_events_without_a_consumer_are_a_problem_until_one_joins(node, db):
    await db.publish("t", b"")
    await node.wait(31_000)
    assert await unserved(db) == [("t", "g")]
    async with db.consume("t", group="g", mode="shared"):
        assert not await unserved(db)


async def test_workers_may_scale_to_zero_and_take_a_while_to_start(node, db):
    await db.publish("t", b"", after="1h")
    await node.wait(3_600_000 + 29_000)
    assert not await unserved(db)


async def test_a_deploy_during_a_backlog_is_no_problem(node, db):
    await db.publish("t", b"")
    await node.wait(60_000)
    async with db.consume("t", group="g", mode="shared"):
        pass
    await node.wait(29_000)
    assert not await unserved(db)
    await node.wait(2_000)
    assert await unserved(db)


@pytest.mark.parametrize("remedy", ["pause", "delete", "cancel"])
async def test_each_remedy_ends_the_problem(node, db, remedy):
    await db.publish("t", b"", message_id="a")
    await node.wait(31_000)
    assert await unserved(db)
    if remedy == "cancel":
        await db.cancel("t", "a", queued=True)
    else:
        await getattr(db, f"{remedy}_group")("t", "g")
    assert not await unserved(db)


async def test_a_retry_counts_only_once_it_is_due(node, db):
    await db.publish("t", b"")
    await nack(db, "1h")
    await node.wait(3_600_000)
    assert not await unserved(db)
    await node.wait(31_000)
    assert await unserved(db)


async def test_a_postponed_retry_does_not_hide_later_events(node, db):
    await db.publish("t", b"")
    await nack(db, "1d")
    await node.wait(60_000)
    await db.publish("t", b"")
    assert not await unserved(db)
    await node.wait(31_000)
    assert await unserved(db)


async def test_a_job_that_keeps_failing_is_reported_until_it_succeeds(node, db):
    await db.publish("t", b"")
    for _ in range(5):
        assert not await notices(db)
        await nack(db)
    [notice] = await notices(db)
    assert notice.kind == "jobs_retrying"
    assert notice.group == "g"
    assert (await gauges(node))["jobs_retrying"] == 1
    async with db.consume("t", group="g", mode="shared") as events:
        await (await anext(events)).ack()
    assert not await notices(db)


async def test_a_job_that_waits_on_purpose_is_not_reported(db):
    await db.publish("t", b"")
    for _ in range(6):
        await nack(db, "1s", counts=False)
    assert not await notices(db)
