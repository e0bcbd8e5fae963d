"""A worker with several topics fetches what it will start, and serves them in turn (I24)."""

from collections import Counter

import pytest
import trio

from chronosdb.client import Worker
from chronosdb.node.groups.subscription import Subscription
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from tests.ideal.real import run_real
from tests.ideal.workloads import Event, Topic, Workload
from tests.support.fleet import fleet_of, jobs
from tests.support.raw_client import COOPERATIVE

pytestmark = pytest.mark.long


def backlogs(topics, events, length_s, **options):
    return [
        Topic(f"t{n}", [Event(0)] * events, [length_s] * events, **options) for n in range(topics)
    ]


@pytest.mark.parametrize("length_s", [0.27, 0.6])
def test_a_worker_receives_one_event_for_each_start(length_s):
    _, _, wasted_s = run_real(Workload(2, 1, backlogs(12, 6, length_s)), 60)
    assert [at_s for at_s in wasted_s if 8 < at_s / length_s < 24] == []


def test_the_partitions_of_three_topics_on_three_nodes_take_turns():
    topics = backlogs(3, 36, 0.5, partitions=3)
    starts_s, _, _ = run_real(Workload(2, 1, topics, nodes=3, detours_s=(0, 0.025, 0.05)), 12)
    counts = Counter(
        (topic.name, place)
        for topic, own in zip(topics, starts_s, strict=True)
        for place, at_s in zip(topic.places, own, strict=True)
        if at_s is not None and at_s > 2
    )
    assert len(counts) == 9
    assert min(counts.values()) >= 3


@pytest.mark.parametrize("length_s", [0.1, 0.2, 0.28])
def test_short_jobs_do_not_wait_for_a_distant_node(length_s):
    urgent = Topic("urgent", [], [], priority=1)
    workload = Workload(2, 1, backlogs(1, 100, length_s), 0.05, idle=(urgent,))
    [starts_s], _, _ = run_real(workload, 60)
    assert max(starts_s) < 50 * length_s + 0.4


def test_an_only_worker_does_not_ping_for_each_of_its_topics():
    starts_s, _, _ = run_real(Workload(1, 1, backlogs(12, 10, 0.05), 0.05), 60)
    assert max(map(max, starts_s)) < 7


async def test_an_idle_topic_is_asked_only_once_it_has_an_event(node, db, monkeypatch):
    asked = set()
    set_window = Subscription.set_window

    def noting(member, until, *, is_idle):
        asked.add(member.topic)
        set_window(member, until, is_idle=is_idle)

    await db.create_topic("idle")
    async with fleet_of(node) as fleet:
        for _ in range(2):
            await fleet.add("idle", "t")
        await db.publish_many("t", jobs([1] * 50))
        await trio.sleep(1.5)
        monkeypatch.setattr(Subscription, "set_window", noting)
        await trio.sleep(5)
        assert asked == {"t"}
        await db.publish("idle", "0", message_id="lone")
        await trio.sleep(0.6)
        assert "lone" in fleet.starts


async def test_a_buffered_event_waits_while_an_urgent_one_is_fetched(node, db):
    await db.create_topic("urgent")
    await db.publish("urgent", "200", message_id="long")
    async with fleet_of(node) as fleet:
        await fleet.add("urgent")
        await trio.sleep(1)
        await fleet.add("urgent", "t")
        await db.publish_many("t", jobs([2] * 5))
        await trio.sleep(1)
        await db.publish("urgent", "0", message_id="lone")
        await trio.sleep(2)
        assert list(fleet.starts) == ["long", "0", "lone", "1"]


async def test_a_handler_at_its_own_concurrency_leaves_the_other_slots_in_use(node, db):
    await db.create_topic("urgent")
    async with fleet_of(node) as fleet, node.library() as other:
        worker = Worker(concurrency=2, grace=0)
        worker.handler("urgent", group="g", priority=1)(fleet.handle)
        worker.handler("t", group="g")(fleet.handle)
        async with worker.running(db), worker.running(other):
            await db.publish_many("urgent", jobs([0.05] * 400, "urgent"))
            await db.publish_many("t", jobs([1] * 20, "plain"))
            await trio.sleep(5.5)
            assert sum(name.startswith("plain") for name in fleet.starts) == 12


async def test_a_busy_worker_keeps_its_buffer_once_it_is_the_only_member(node, db):
    async with fleet_of(node) as fleet:
        await fleet.add()
        async with fleet_of(node) as others:
            await others.add()
            await db.publish_many("t", jobs([9] * 10))
            await trio.sleep(1)
        await trio.sleep(1)
        assert (await db.group("t", "g")).partitions[0].leased == 10


async def test_a_partition_keeps_its_turn_if_its_event_is_handed_back(client, db):
    await db.create_topic("wide", 3)
    events = jobs([0] * 30)
    assert len({partition_for(None, one.message_id.encode(), 3) for one in events}) == 3
    await db.publish_many("wide", events)
    join = m.Subscribe(
        0, 1, "wide", "g", "shared", "earliest", 1, "o", slots=0, holds_nothing=True, **COOPERATIVE
    )
    await client.call(join.numbered)
    [first] = await client.drain(20)
    runs = memoryview((0).to_bytes(8, "little") + (1).to_bytes(8, "little"))
    await client.call(m.Release(0, 1, first.partition, runs, 1, "unstarted", 0).numbered)
    await client.post(m.Credit(1, 1))
    [second] = await client.drain(20)
    assert second.partition == first.partition
