"""Stored group controls: creation, pausing and a group's own retry policy."""

import pytest
import trio

from chronosdb.client import (
    Conflict,
    Event,
    GroupControls,
    InvalidArgument,
    NotFound,
    Overloaded,
    Worker,
)
from chronosdb.wire import messages as m
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker
from tests.support.raw_client import event


def ids(deliveries) -> list[str]:
    return [delivery.message_id for delivery in deliveries]


@pytest.mark.parametrize("mode", [None, "ordered", "keyed", "fair"])
async def test_a_consumer_of_any_mode_joins_a_created_group(client, db, mode):
    await db.create_group("t", "g", mode=mode)
    await client.publish(event("a"))
    async with db.consume("t", group="g", mode=None) as events:
        assert (await anext(events)).message_id == "a"
    assert (await db.group("t", "g")).mode == (mode or "shared")


@pytest.mark.usefixtures("client")
async def test_a_consumer_insists_on_order_by_default(db):
    await db.create_group("t", "g")
    with pytest.raises(Conflict, match="join it with mode shared"):
        async with db.consume("t", group="g"):
            pass


@pytest.mark.usefixtures("client")
async def test_a_consumer_of_any_mode_creates_an_ordered_group(db):
    async with db.consume("t", group="g", mode=None):
        assert (await db.group("t", "g")).mode == "ordered"


async def test_a_created_group_starts_at_its_creation_and_does_not_move(node, client, db):
    await client.publish(event("before"))
    await node.wait(10)
    assert await db.create_group("t", "g", start="latest") == GroupControls()
    await client.publish(event("after"))
    await node.wait(10)
    await db.create_group("t", "g", start="latest")
    assert [(g.mode, g.members, g.lag) for g in await db.groups("t")] == [("shared", 0, 1)]
    with pytest.raises(Conflict, match="mode shared"):
        await db.create_group("t", "g", mode="keyed")
    await client.subscribe(start="latest")
    assert ids(await client.drain(100)) == ["after"]


async def test_a_group_of_dead_letters_can_be_created_before_the_first_letter(db):
    await db.create_group("t.dlq", "g")
    assert [group.name for group in await db.groups("t.dlq")] == ["g"]
    with pytest.raises(NotFound, match="no topic"):
        await db.create_group("typo.dlq", "g")


async def test_a_pause_survives_a_crash_and_a_reset_and_uses_no_attempts(clock):
    async with topic_broker(clock, topic={"max_attempts": 1}) as (node, client):
        await client.publish(event("a"))
        async with node.library() as db:
            await db.create_group("t", "g")
            paused = await db.pause_group("t", "g", reason="incident")
            assert await db.pause_group("t", "g") == paused
        await node.crash()
        await node.start()
        later = await node.connect()
        await later.subscribe()
        async with node.library() as db:
            await db.reset_group("t", "g", to="earliest", force=True)
            assert await later.drain(40_000) == []
            assert (await db.group("t", "g")).controls == paused
            assert paused.paused is True
            assert paused.pause_reason == "incident"
            assert await db.resume_group("t", "g") == GroupControls()
        assert [(d.message_id, d.attempt) for d in await later.drain(10)] == [("a", 1)]


@pytest.mark.parametrize("mode", ["ordered", "shared", "keyed", "fair"])
async def test_a_pause_takes_back_buffered_events_and_lets_running_ones_finish(clock, mode):
    worker = Worker()
    started = []

    @worker.handler("t", group="g", mode=mode)
    async def handle(one):
        started.append((one.offset, one.attempt))
        await trio.sleep(1)

    async with topic_broker(clock) as (node, _), node.library() as db, worker.running(db):
        await db.publish_many("t", [Event(payload=b"") for _ in range(20)])
        await trio.sleep(1.5)
        await db.pause_group("t", "g")
        await trio.sleep(60)
        [row] = (await db.group("t", "g")).partitions
        assert len(started) == 2
        assert row.leased == 0
        assert row.lag == 18
        await db.resume_group("t", "g")
        await trio.sleep(20)
    assert started == [(offset, 1) for offset in range(20)]


async def test_a_paused_group_gives_a_pull_nothing_until_it_is_resumed(clock):
    async with topic_broker(clock) as (node, client), trio.open_nursery() as nursery:
        api = Api(node)
        path = "/topics/t/groups/g"
        await client.publish(event("a"))
        await api.put(path)
        assert (await api.post(f"{path}/pause", reason="<b>"))["pause_reason"] == "<b>"
        assert (await api.post(f"{path}/pull", wait=2))["events"] == []
        assert (await api.get(path))["controls"]["paused"] is True

        async def resume_soon():
            await trio.sleep(0.3)
            await api.post(f"{path}/resume")

        nursery.start_soon(resume_soon)
        with trio.fail_after(0.5):
            assert len((await api.post(f"{path}/pull", wait=30))["events"]) == 1


async def test_a_groups_retry_settings_override_the_topics_until_they_are_removed(client, db):
    await client.subscribe()
    await db.update_group("t", "g", max_attempts=1, ack_timeout_ms="2s")
    await db.update_topic("t", max_attempts=9, backoff_ms=0)
    await client.publish(event("a"))
    assert ids(await client.drain(3000)) == ["a"]
    assert [letter.attempts async for letter in db.dlq.list("t")] == [1]
    assert await db.update_group("t", "g", max_attempts=None) == GroupControls(ack_timeout_ms=2000)
    await client.publish(event("b"))
    assert ids(await client.drain(3000)) == ["b", "b"]


async def test_a_lower_backoff_cap_of_the_topic_caps_the_groups_backoff(client, db):
    await client.subscribe()
    await db.update_group("t", "g", backoff_ms=50_000)
    await db.update_topic("t", backoff_max_ms=1000)
    await client.publish(event("a"))
    await client.nack(await client.next_event())
    assert ids(await client.drain(1100)) == ["a"]


async def test_bad_controls_are_refused_and_change_nothing(clock):
    bad = [
        ({"rate": 0}, "pause the group"),
        ({"rate": float("nan")}, "rate must be"),
        ({"rate": True}, "rate must be"),
        ({"concurrency": 1.5}, "whole number"),
        ({"max_attempts": 2**16}, "65,535"),
        ({"retention_ms": 5}, "not a group setting"),
        ({"rate": 1, "reset": ["rate"]}, "both set and reset"),
        ({"backoff_ms": "2h"}, "more than backoff_max_ms"),
    ]
    async with topic_broker(clock) as (node, _), node.library() as db:
        await db.create_group("t", "g")
        for settings, message in bad:
            with pytest.raises(InvalidArgument, match=message):
                await db.update_group("t", "g", **settings)
        with pytest.raises(NotFound, match="no group"):
            await db.pause_group("t", "typo")
        await db.create_group("t", "k", mode="kafka")
        with pytest.raises(Conflict, match="Kafka"):
            await db.pause_group("t", "k")
        assert {group.controls for group in await db.groups("t")} == {GroupControls()}


async def test_a_full_disk_refuses_a_pause_and_deliveries_go_on(node, client):
    await client.subscribe()
    await client.publish(event("a"))
    node.leave_free(500_000)
    with pytest.raises(Overloaded, match="no disk space"):
        await client.call(m.PauseGroup, "t", "g", "")
    assert ids(await client.drain(200)) == ["a"]


async def test_a_deleted_group_loses_its_controls(client, db):
    subscription = await client.subscribe()
    await db.pause_group("t", "g")
    await client.unsubscribe(subscription)
    await db.delete_group("t", "g")
    await client.subscribe()
    await client.publish(event("a"))
    assert ids(await client.drain(100)) == ["a"]


@pytest.mark.long
async def test_a_created_and_paused_group_stays_so_through_a_failover(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        topic = await nodes.topic()
        await db.create_group("t", "g", start="latest")
        await db.pause_group("t", "g")
        assert len((await db.group("t", "g")).partitions) == 3
        await db.publish_many("t", [Event(payload=b"") for _ in range(30)])
        async with db.consume("t", group="g", mode="shared") as events:
            await nodes[topic.leaders[0]].kill()
            with trio.move_on_after(6):
                pytest.fail(f"delivered {await anext(events)}")
            await db.resume_group("t", "g")
            with trio.fail_after(5):
                assert [(await anext(events)).attempt for _ in range(30)] == [1] * 30
