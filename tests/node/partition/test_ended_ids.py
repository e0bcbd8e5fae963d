"""An id stays known for the dedup window after its event fired or was cancelled (I5)."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.wire.errors import Conflict
from tests.node.partition.support import (
    DAY_MS,
    HOUR_MS,
    HOW,
    NODE,
    SHORT,
    change,
    days,
    first_offset,
    restart_and_wait,
)
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

pytestmark = pytest.mark.usefixtures("steady")

WINDOW = {"dedup_window_ms": 2 * DAY_MS}
DUE_MS = START_MS + 10 * DAY_MS - HOUR_MS
MOVED_MS = DUE_MS - HOUR_MS
ENDS = {"fired": "fired", "cancelled": "cancelled", "moved": "fired"}


async def end_long_timers(node, client):
    """Publish three timers ten days ahead, and end them on the tenth day."""
    await client.publish(*(event(name, DUE_MS, name.encode()) for name in ENDS))
    await days(node, client, 9, per_day=1)
    await node.advance(DAY_MS - 3 * HOUR_MS)
    await change(client, "cancelled")
    await change(client, "moved", MOVED_MS)
    await days(node, client, 1, per_day=1)


@pytest.mark.long
@HOW
@pytest.mark.parametrize("topic", [WINDOW, {**WINDOW, "retention_ms": 2 * DAY_MS}])
async def test_a_long_timer_is_known_for_the_window_after_it_ends(clock, how, topic):
    async with topic_broker(clock, topic=topic, **NODE) as (node, client):
        await end_long_timers(node, client)
        await node.advance(20 * HOUR_MS)
        await restart_and_wait(node, client, how)
        assert (first_offset(node) > 3) == ("retention_ms" in topic)
        async with node.library() as db:
            for offset, (name, state) in enumerate(ENDS.items()):
                found = await db.get("t", name)
                assert found.state == state
                assert found.payload == name.encode()
                assert found.schedule_ts == (MOVED_MS if name == "moved" else DUE_MS)
                outcome = "cancelled" if state == "cancelled" else "already_fired"
                assert await change(client, name) == outcome
                assert await change(client, name, node.now_ms + DAY_MS) == outcome
                again = await db.publish("t", name.encode(), message_id=name, at=DUE_MS)
                assert again.duplicate is True
                assert again.offset == offset
                assert again.state == state


@pytest.mark.long
@HOW
async def test_a_long_timer_is_forgotten_when_that_window_has_passed(clock, how):
    async with topic_broker(clock, topic=WINDOW, **NODE) as (node, client):
        await end_long_timers(node, client)
        await days(node, client, 2, per_day=1)
        await restart_and_wait(node, client, how)
        async with node.library() as db:
            assert not (await db.publish("t", b"fired", message_id="fired", at=DUE_MS)).duplicate
            assert await db.get("t", "cancelled") is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("payload", "when"),
    [
        (b"fired", {"at": DUE_MS + 30 * DAY_MS}),
        (b"fired", {"after": 60}),
        (b"fired", {}),
        (b"other", {"at": DUE_MS}),
    ],
)
async def test_any_other_event_takes_the_id_and_reserves_it(clock, payload, when):
    async with topic_broker(clock, topic=WINDOW, **NODE) as (node, client):
        await end_long_timers(node, client)
        async with node.library() as db:
            new = await db.publish("t", payload, message_id="fired", **when)
            assert not new.duplicate
            assert (await db.get("t", "fired")).offset == new.offset
            with pytest.raises(Conflict):
                await db.publish("t", b"third", message_id="fired")


@pytest.mark.long
async def test_a_batch_may_repeat_an_ended_event_and_arm_its_id_again(clock):
    async with topic_broker(clock, topic=WINDOW, **NODE) as (node, client):
        await end_long_timers(node, client)
        times = (DUE_MS, DUE_MS + 30 * DAY_MS, DUE_MS + 30 * DAY_MS)
        async with node.library() as db:
            events = [Event(payload=b"fired", message_id="fired", schedule_ts=at) for at in times]
            placed = await db.publish_many("t", events)
        assert [one.duplicate for one in placed] == [True, False, True]


@pytest.mark.long
async def test_a_transaction_follows_the_same_rule(clock):
    async with topic_broker(clock, topic=WINDOW, **NODE) as (node, client):
        await end_long_timers(node, client)
        async with node.library() as db:
            with pytest.raises(Conflict, match="would store nothing"):
                async with db.transaction() as tx:
                    tx.publish("t", b"fired", message_id="fired", at=DUE_MS)
            async with db.transaction() as tx:
                tx.publish("t", b"moved", message_id="moved", after=60)
            await node.wait(1000)
            assert (await db.get("t", "fired")).offset == 0
            assert (await db.get("t", "moved")).state == "pending"


@pytest.mark.long
async def test_a_rebuild_keeps_the_newer_event_of_a_reused_id(clock):
    """Retention copies the older event to a place in the log after the newer one."""
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        await end_long_timers(node, client)
        new = await client.publish(event("fired", DUE_MS + 30 * DAY_MS))
        await days(node, client, 2, per_day=1)
        await restart_and_wait(node, client, "views deleted")
        assert (await client.get("fired")).offset == new.first_offset


@pytest.mark.long
@HOW
async def test_a_copy_of_a_cancelled_event_outlives_its_cancel_record_as_cancelled(clock, how):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        await client.publish(event("a", DUE_MS))
        await days(node, client, 2, per_day=1)
        await change(client, "a")
        await days(node, client, 4, per_day=1)
        await restart_and_wait(node, client, how)
        [partition] = node.node.mode.partition_manager.open_partitions()
        assert first_offset(node) > 3
        assert partition._state.carried.find(0) is not None
        assert 0 in partition.timers.cancelled
        await days(node, client, 3, per_day=1)
        assert partition._state.carried.find(0) is None
        assert 0 not in partition.timers.cancelled


@pytest.mark.long
async def test_a_new_leader_knows_the_ended_event(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        info = await nodes.topic(partitions=1, dedup_window_ms=20_000)
        due_ms = nodes.any.now_ms + 25_000
        await db.publish("t", b"x", message_id="a", at=due_ms)
        await trio.sleep(27)
        await nodes[info.leaders[0]].kill()
        again = await db.publish("t", b"x", message_id="a", at=due_ms)
        assert again.duplicate is True
        assert again.state == "fired"
