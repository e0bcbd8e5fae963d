"""A job is kept for the retention time after its end, however long it has waited (I47)."""

import pytest

from tests.support.in_process import topic_broker

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000
KEPT = {"retention_ms": 24 * HOUR_MS, "dedup_window_ms": 24 * HOUR_MS, "max_attempts": 1}


@pytest.fixture
async def node(clock):
    async with topic_broker(clock, topic=KEPT) as (node, _):
        yield node


async def pass_hours(node, hours, topics=("t",)):
    """Let time pass, with events that fill further segments and that no group waits for."""
    for _ in range(hours // 2):
        await node.advance(2 * HOUR_MS)
        async with node.library() as db:
            for topic in topics:
                await db.publish(topic, b"", after="1000d")
        await node.wait(1000)


async def end(node, group="g", **report):
    async with node.library() as db, db.consume("t", group=group, mode="shared") as events:
        event = await anext(events)
        event.report("succeeded", **report) if report else await event.dead_letter("no")


async def story(node, **where):
    async with node.library() as db:
        return await db.story("t", "a", **where)


async def wait_in_backlog(node, hours):
    async with node.library() as db:
        await db.create_group("t", "g", mode="shared")
        await db.publish("t", b"", message_id="a")
    await pass_hours(node, hours)


@pytest.mark.parametrize("restart", ["none", "stop", "crash", "rebuild"])
@pytest.mark.parametrize("waited", [12, 48])
async def test_the_id_and_the_result_last_for_the_retention_after_the_end(
    node, monkeypatch, waited, restart
):
    await wait_in_backlog(node, waited)
    await end(node, result=7)
    await pass_hours(node, 10)
    if restart != "none":
        await (node.crash() if restart == "crash" else node.stop())
        if restart == "rebuild":
            monkeypatch.setattr("chronosdb.node.partition.views.state._VIEWS_VERSION", 99)
        await node.start()
    await pass_hours(node, 12)
    assert (await story(node)).of("g").result == 7
    await pass_hours(node, 10)
    assert await story(node, place=(0, 0)) is None


async def test_new_groups_that_read_everything_do_not_keep_a_log_for_ever(node):
    await wait_in_backlog(node, 0)
    await end(node, result=1)
    for group in "hi":
        await pass_hours(node, 20)
        await end(node, group, result=1)
    await pass_hours(node, 14)
    assert await story(node, place=(0, 0)) is None


async def test_a_deleted_group_keeps_nothing(node):
    await wait_in_backlog(node, 48)
    await end(node, result=7)
    async with node.library() as db:
        await db.delete_group("t", "g")
    await pass_hours(node, 2)
    assert await story(node, place=(0, 0)) is None


@pytest.mark.parametrize("is_handled", [False, True])
async def test_only_a_handled_dead_letter_goes_with_its_job(node, is_handled):
    await wait_in_backlog(node, 0)
    await end(node)
    await node.wait(1000)
    async with node.library() as db:
        if is_handled:
            await db.dlq.purge("t")
    await pass_hours(node, 32, ["t", "t.dlq"])
    assert await story(node, place=(0, 0)) is None
    async with node.library() as db:
        assert len([one async for one in db.replay("t.dlq", by="fired")]) == (not is_handled)


async def test_a_dead_letter_topic_follows_the_retention_unless_it_has_its_own(node):
    await wait_in_backlog(node, 0)
    await end(node)
    await node.wait(1000)
    async with node.library() as db:
        for topic, days, wanted in (("t", 2, 2), ("t.dlq", 9, 9), ("t", 3, 9)):
            await db.update_topic(topic, retention=f"{days}d")
            assert (await db.topic("t.dlq")).settings["retention_ms"] == wanted * 24 * HOUR_MS


async def test_a_late_end_does_not_keep_an_id_from_being_used_again(node):
    await wait_in_backlog(node, 12)
    await end(node, result=7)
    await pass_hours(node, 16)
    async with node.library() as db:
        assert not (await db.publish("t", b"", message_id="a")).duplicate
