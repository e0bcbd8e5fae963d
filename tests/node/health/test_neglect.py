"""Status gives notice of what will hurt later, and its remedies are safe to follow."""

import pytest
import trio

from tests.node.health.support import gauges, notices, problems
from tests.node.partition.support import NODE, SHORT, days
from tests.support.in_process import topic_broker
from tests.support.secured import secured_broker, token_of


@pytest.fixture
async def expiring(clock):
    """A node and its administrator. The token of the user "shop" has a tenth of its life left."""
    async with secured_broker(clock) as (node, admin):
        await token_of(admin, "shop", expires_after="100s")
        assert not await notices(admin)
        await node.advance(90_000)
        yield node, admin


async def test_a_token_is_reported_until_it_is_rotated(expiring):
    node, admin = expiring
    [notice] = await notices(admin)
    assert "`chronos auth user rotate shop --grace 1d --expires-after" in notice.message
    assert (await gauges(node))["token_expiring"] == 1
    await admin.auth.rotate_token("shop", grace="1d", expires_after="100s")
    assert not await notices(admin)


async def test_only_an_administrator_learns_whose_token_expires(expiring):
    node, admin = expiring
    async with node.library(token=await token_of(admin, "other", "describe:*")) as db:
        [notice] = await notices(db)
    assert "shop" not in notice.message


async def block(node, db, skips):
    await db.create_group("t", "office")
    await db.schedules.put("s", "t", b"", every="10s", overlap="skip")
    await node.wait(10_000 * (skips + 1) + 500)


async def test_one_skipped_occurrence_is_not_reported(node, db):
    await block(node, db, 1)
    assert not await notices(db)


async def test_a_blocked_schedule_is_reported_until_its_run_ends(node, db):
    await block(node, db, 2)
    [notice] = await notices(db)
    assert notice.kind == "schedule_skipping"
    assert notice.topic == "t"
    assert notice.group == "office"
    assert (await gauges(node))["schedule_skipping"] == 1
    async with db.consume("t", group="office", mode="shared") as events:
        await (await anext(events)).ack()
    assert not await notices(db)


async def test_skips_add_up_across_a_restart(node, db):
    await block(node, db, 1)
    await node.restart()
    await trio.sleep(10)
    assert [one.kind for one in await notices(db)] == ["schedule_skipping"]


@pytest.mark.parametrize("action", ["pause", "delete"])
async def test_a_schedule_that_is_off_is_not_reported(node, db, action):
    await block(node, db, 2)
    await getattr(db.schedules, action)("s")
    assert not await notices(db)


async def test_the_gauges_of_the_disk_follow_a_publish(node, db):
    before = await gauges(node)
    await db.publish("t", bytes(500_000))
    after = await gauges(node)
    assert after["log_bytes"] - before["log_bytes"] == pytest.approx(500_000, rel=0.01)
    assert after["disk_free_bytes"] < before["disk_free_bytes"]


@pytest.fixture
async def pinned(clock, steady):  # noqa: ARG001
    """A node whose log is pinned by a postponed event."""
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        async with node.library() as db, db.consume("t", group="g") as events:
            await db.publish("t", b"")
            await (await anext(events)).nack("60d")
        await days(node, client, 5)
        yield node


async def test_a_postponed_event_that_pins_the_log_is_named(pinned):
    message = (await problems(pinned))["log_pinned"].message
    assert "position 0 of partition 0 waits for a retry" in message
    assert "delete" not in message


@pytest.mark.long
async def test_a_slow_read_does_not_hide_a_pinned_log(pinned):
    before = await problems(pinned)
    with pinned.threads.held("read_on_loop"):
        assert await problems(pinned) == before
