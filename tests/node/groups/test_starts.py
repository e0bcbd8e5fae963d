"""What a node does for I30. `tests/handlers` judges the starts of real workers."""

import pytest
import trio

from chronosdb.client import Event, NotFound, Worker
from chronosdb.contrib.celery.names import Names
from chronosdb.node.groups.priority_topics import queue_topic
from chronosdb.node.groups.unstarted import Unstarted
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from tests.node.groups.support import count_starts, freezable, ids, limited, publish
from tests.support.http_api import Api
from tests.support.in_process import topic_broker


async def test_a_rate_counts_starts_and_not_deliveries(db):
    await limited(db, key_rate=1)
    await db.publish_many("t", [Event(payload=b"", key=b"a")] * 9)
    async with db.consume("t", group="g", mode="fair") as events:
        await trio.sleep(10)
        assert await events.receive(0) is not None
        assert await events.receive(0.9) is None
        assert await events.receive(0.2) is not None


@pytest.mark.parametrize("limit", [{"key_concurrency": 1}, {"key_rate": 0.01}], ids=str)
async def test_a_key_goes_on_without_a_prefetched_event_and_keeps_its_limit(db, limit):
    await limited(db, **limit)
    for name in "12":
        await db.publish("t", b"", message_id=name, key=b"a")
    async with db.consume("t", group="g", mode="fair", credits=1, reserves=True) as busy:
        await trio.sleep(1)
        [prefetched] = await busy.poll(1, reserve=True)
        async with db.consume("t", group="g", mode="fair") as idle:
            running = await idle.receive(1)
            assert running.message_id == "2"
            assert not await prefetched.start()
            busy.close()
            assert await idle.receive(1) is None
            await running.ack()
            assert (await idle.receive(101)).message_id == "1"


@pytest.mark.long
async def test_a_rate_outlasts_an_orderly_restart(node, db):
    await limited(db, key_rate=0.01)
    await db.publish_many("t", [Event(payload=b"", key=b"a" * 40)] * 3)
    assert await count_starts(db) == 1
    for _ in range(2):
        await node.restart()
        assert await count_starts(db) == 0
    await trio.sleep(100)
    assert await count_starts(db) == 1


async def test_no_event_starts_that_a_handover_does_not_count(node, db):
    await limited(db, key_rate=0.01)
    await db.publish("t", b"", key=b"a")
    async with db.consume("t", group="g", mode="fair") as events:
        await trio.sleep(1)
        [event] = await events.poll(reserve=True)
        next(one for one in node.partitions() if one.id.topic == "t").deliveries.hand_over()
        assert not await event.start()
        assert (await anext(events)).attempt == 1


@pytest.mark.long
async def test_a_rate_outlasts_a_transfer_to_another_node(nodes):
    [leader] = (await nodes.topic(partitions=1)).leaders
    async with nodes.library() as db:
        await limited(db, key_rate=0.01)
        await db.publish_many("t", [Event(payload=b"", key=b"a")] * 3)
        assert await count_starts(db) == 1
        await nodes[leader].stop()
        await nodes.wait_for_leaders()
        assert await count_starts(db) == 0


@pytest.mark.parametrize(("group", "topic"), [("celery", "t__p3"), ("django", "t.high")])
async def test_a_priority_has_the_limits_of_its_queue_unless_it_has_its_own(db, group, topic):
    await limited(db, "t", group, key_rate=0.001)
    await db.create_topic(topic)
    await db.create_group(topic, group, mode="fair")
    await db.publish_many(topic, [Event(payload=b"", key=b"a")] * 9)
    assert (await db.group(topic, group)).controls.key_rate == 0.001
    assert await count_starts(db, topic, group) == 1
    await db.update_group("t", group, key_rate=None, rate=0.001)
    assert await count_starts(db, topic, group) == 1
    await db.update_group(topic, group, rate=100)
    assert await count_starts(db, topic, group) == 7


def test_the_node_knows_the_names_of_celerys_priorities():
    names = Names("shop")
    assert queue_topic(names.queue("mail", 3), "celery") == names.queue("mail")
    assert queue_topic(names.queue("mail", 3), "other") == names.queue("mail", 3)


async def test_an_expired_event_uses_no_turn(node, client, db):
    stale = Event(payload=b"", key=b"a", schedule_ts=node.now_ms - 9, expires_ts=node.now_ms - 1)
    await db.publish_many("t", [stale] * 3)
    await publish(client, "a0", "b0", "b1", "b2")
    await client.subscribe(mode="fair", credit=1)
    assert ids(await client.drain(100)) == ["a0"]


def test_a_member_that_announces_nothing_takes_bounded_memory():
    unstarted = Unstarted(1)
    frame = m.Deliver(1, 0, 0, 0, *[memoryview(b"")] * 5)
    for _ in range(1000):
        unstarted.add(frame, 100, dict)
    assert len(unstarted._frames) < 100


def hanging_worker(mode=None):
    worker = Worker()
    worker.handler("t", group="g", mode=mode)(trio.sleep_forever)
    return lambda db: worker.run(db, signals=False)


@pytest.mark.parametrize("entrance", ["client", "http"])
async def test_status_names_a_silent_member_until_it_is_evicted(node, db, entrance):
    await db.create_group("t", "g")
    await db.update_group("t", "g", reconnect_grace_ms=30_000)
    await db.publish("t", b"")
    async with freezable(node, hanging_worker()) as process:
        process.stop()
        await trio.sleep(60)
        [member] = (await db.group("t", "g")).members
        status = await db.cluster.status()
        assert not status.problems
        [notice] = status.notices
        assert notice.kind == "member_silent"
        assert "'frozen-host' with pid 7" in notice.message
        assert f"`chronos group evict t g {member.member}`" in notice.message
        if entrance == "http":
            await Api(node).post("/topics/t/groups/g/evict", 204, member=member.member)
        else:
            await db.evict_member("t", "g", member.member)
        async with db.consume("t", group="g", mode="shared") as events:
            assert (await events.receive(2)).attempt == 2
        assert not (await db.cluster.status()).notices


async def test_a_member_that_answers_again_is_no_longer_reported(node, db):
    await db.publish("t", b"")
    async with freezable(node, hanging_worker()) as process:
        process.stop()
        await trio.sleep(60)
        process.go_on()
        await trio.sleep(1)
        assert not (await db.cluster.status()).notices


@pytest.mark.long
async def test_an_eviction_reaches_every_node(nodes):
    await nodes.topic()
    async with nodes.library() as db, freezable(nodes, hanging_worker()) as process:
        process.stop()
        [member] = (await db.group("t", "g")).members
        await db.evict_member("t", "g", member.member)
        assert (await db.group("t", "g")).members == []
        with pytest.raises(NotFound, match="has no connected member"):
            await db.evict_member("t", "g", member.member)


async def test_a_silent_member_of_an_ordered_group_loses_its_partition(node, db):
    async with freezable(node, hanging_worker("ordered")) as process:
        process.stop()
        await db.publish_many("t", [Event(payload=b"1"), Event(payload=b"2")])
        async with db.consume("t", group="g") as events:
            assert (await events.receive(60)).payload == b"1"


async def test_a_consumer_does_not_start_what_it_reads_after_its_lease(clock):
    started = []

    async def consume(db):
        async with db.consume("t", group="g", mode="shared") as events:
            async for event in events:
                started.append(event.attempt)  # noqa: PERF401 - the loop never ends

    async with (
        topic_broker(clock, topic={"ack_timeout_ms": 2000}) as (node, _),
        node.library() as db,
        freezable(node, consume) as process,
    ):
        process.stop()
        await db.publish("t", b"")
        await trio.sleep(3)
        process.go_on()
        await trio.sleep(0.5)
    assert started == [2]


async def test_a_consumer_goes_on_after_the_nodes_clock_has_stepped_back(node, db):
    async with db.consume("t", group="g", mode="shared") as events:
        node.step_clock(-3_600_000)
        await trio.sleep(2)
        for _ in range(2):
            await db.publish("t", b"", at=node.now_ms)
            event = await events.receive(1)
            assert event.attempt == 1
            await event.ack()


@pytest.mark.parametrize(("group", "topic"), [("celery", "t__p3"), ("django", "t.high")])
async def test_a_priority_is_paused_with_its_queue(db, group, topic):
    await db.create_group("t", group)
    await db.pause_group("t", group, reason="the provider is down")
    await db.create_topic(topic)
    await db.create_group(topic, group, mode="fair")
    await db.publish(topic, b"", message_id="a")
    assert await count_starts(db, topic, group) == 0
    assert (await db.group(topic, group)).controls.pause_reason == "the provider is down"
    assert (await db.story(topic, "a")).of(group).paused
    await db.resume_group("t", group)
    assert await count_starts(db, topic, group) == 1


async def test_a_story_says_that_an_event_waits_for_the_groups_limit(db):
    await limited(db, concurrency=1)
    for name in "ab":
        await db.publish("t", b"", message_id=name)
    async with db.consume("t", group="g", mode="fair") as events:
        running = await anext(events)
        await trio.sleep(1)
        assert (await db.story("t", "a")).of("g").held_by is None
        assert (await db.story("t", "b")).of("g").held_by == "limit"
        await running.ack()
        await trio.sleep(1)
        assert (await db.story("t", "b")).of("g").held_by is None


async def test_a_story_says_that_an_event_waits_for_an_earlier_one(db):
    await db.publish("t", b"")
    async with db.consume("t", group="g", credits=1) as events:
        await anext(events)
        await db.publish("t", b"", message_id="b")
        await db.update_group("t", "g", rate=100)
        assert (await db.story("t", "b")).of("g").held_by == "order"


async def test_a_cooperative_client_of_an_older_version_is_told_to_upgrade(client):
    request = m.Subscribe(0, 1, "t", "g", "fair", "earliest", 256, "old", cooperative=True)
    with pytest.raises(InvalidArgument, match=r"needs inquiries, resumes, slots, .*: upgrade"):
        await client.call(request.numbered)
