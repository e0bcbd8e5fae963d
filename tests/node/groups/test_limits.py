"""A group's rate and concurrency limits, over all members, partitions and nodes."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from chronosdb.client import Event, Worker
from tests.client.slow_network import slow_line
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker
from tests.support.raw_client import event


class Calls:
    """The start times, partitions and peak concurrency of a handler's calls."""

    def __init__(self, duration_s: float = 0) -> None:
        self.duration_s = duration_s
        self.times: list[float] = []
        self.partitions = Counter[int]()
        self.running = self.peak = 0

    async def handle(self, one) -> None:
        self.times.append(trio.current_time())
        self.partitions[one.partition] += 1
        self.running += 1
        self.peak = max(self.peak, self.running)
        try:
            await trio.sleep(self.duration_s)
        finally:
            self.running -= 1

    async def during(self, seconds: float) -> int:
        before = len(self.times)
        await trio.sleep(seconds)
        return len(self.times) - before

    @asynccontextmanager
    async def workers(self, db, count: int = 3, **options):
        async with AsyncExitStack() as stack:
            for _ in range(count):
                worker = Worker()
                worker.handler("t", group="g", **options)(self.handle)
                await stack.enter_async_context(worker.running(db))
            yield


def backlog(count: int, key: bytes | None = None) -> list[Event]:
    return [Event(payload=b"", key=key) for _ in range(count)]


@pytest.mark.long
@pytest.mark.parametrize(("rate", "seconds"), [(0.1, 95), (2, 9.75), (300, 1)])
async def test_the_rate_holds_for_all_members_together(clock, rate, seconds):
    calls = Calls()
    async with (
        topic_broker(clock) as (node, _),
        node.library() as db,
        calls.workers(db, group_rate=rate, concurrency=4),
    ):
        await db.publish_many("t", backlog(400))
        await trio.sleep(seconds)
        assert rate * (seconds - 0.02) <= len(calls.times) <= rate * (seconds + 0.1) + 1


async def test_an_idle_group_saves_up_no_burst_and_delivers_its_first_event_at_once(
    node, client, db
):
    await client.subscribe()
    await db.update_group("t", "g", rate=1)
    await client.publish(event("first"))
    assert len(await client.drain(5)) == 1
    await node.wait(30_000)
    await client.publish(*(event(str(i)) for i in range(10)))
    assert len(await client.drain(500)) == 1


async def test_an_operators_rate_outlasts_a_workers_restart(db):
    await db.create_group("t", "g")
    await db.update_group("t", "g", rate=1)
    async with Calls().workers(db, 1, group_rate=50):
        assert (await db.group("t", "g")).controls.rate == 1
        assert (await db.update_group("t", "g", rate=None)).rate == 50


@pytest.mark.long
async def test_new_limits_apply_to_events_that_members_have_buffered(clock):
    calls = Calls(0.1)
    async with topic_broker(clock) as (node, _), node.library() as db, calls.workers(db):
        await db.publish_many("t", backlog(300))
        await trio.sleep(1.05)
        await db.update_group("t", "g", rate=1)
        assert await calls.during(3.5) == 4
        await db.update_group("t", "g", rate=None)
        assert await calls.during(1) >= 25


async def test_a_slot_is_freed_by_an_ack_a_nack_a_timeout_a_departure_and_a_reset(client, db):
    subscription = await client.subscribe()
    await db.update_group("t", "g", concurrency=1, ack_timeout_ms=2000, backoff_ms=60_000)
    await client.publish(*(event(name) for name in "abcde"))
    await client.ack(*await client.drain(1000))
    await client.nack(*await client.drain(10))
    assert [one.message_id for one in await client.drain(2100)] == ["c", "d"]
    await client.unsubscribe(subscription)
    await client.subscribe()
    assert [one.message_id for one in await client.drain(10)] == ["d"]
    await db.reset_group("t", "g", to="earliest", force=True)
    assert [one.message_id for one in await client.drain(10)] == ["a"]


async def test_pulls_obey_the_limits_and_do_not_outwait_their_time(node, client):
    api = Api(node)
    path = "/topics/t/groups/g"
    await client.publish(*(event(name) for name in "abc"))
    await api.put(path)
    await api.send("PATCH", path, json={"settings": {"rate": 0.2}})
    assert len((await api.post(f"{path}/pull", limit=3))["events"]) == 1
    with trio.fail_after(0.2):
        assert (await api.post(f"{path}/pull", limit=3, wait=0))["events"] == []
    with trio.fail_after(5):
        assert len((await api.post(f"{path}/pull", limit=3, wait=30))["events"]) == 1


@pytest.mark.long
@pytest.mark.parametrize("limit", [1, pytest.param(7, marks=pytest.mark.soak)])
async def test_the_concurrency_holds_in_a_cluster_and_all_partitions_get_turns(clock, limit):
    calls = Calls(0.2)
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=6)
        await db.create_group("t", "g")
        await db.update_group("t", "g", concurrency=limit)
        await db.publish_many("t", backlog(100 * limit))
        async with calls.workers(db, concurrency=8):
            await trio.sleep(2)
            assert await calls.during(5) >= 0.8 * 25 * limit
        assert calls.peak == limit
        assert len(calls.partitions) == 6


@pytest.mark.long
async def test_the_rate_holds_in_a_cluster_through_the_loss_of_its_keeper(clock):
    calls = Calls()
    async with cluster(clock) as nodes, nodes.library() as db:
        topic = await nodes.topic()
        await db.publish_many("t", backlog(200))
        async with calls.workers(db, group_rate=5, concurrency=4):
            await trio.sleep(2)
            assert 14 <= await calls.during(3) <= 16
            assert len(calls.partitions) == 3
            await nodes[topic.leaders[0]].kill()
            assert await calls.during(6) <= 30
            assert 14 <= await calls.during(3) <= 16


@pytest.mark.soak
@pytest.mark.parametrize("key", [b"a", b"b", b"d"])
async def test_one_busy_partition_gets_the_whole_rate(clock, key):
    calls = Calls()
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic()
        await db.publish_many("t", backlog(400, key))
        async with calls.workers(db, group_rate=50, concurrency=4):
            await trio.sleep(2)
            assert 147 <= await calls.during(3) <= 156


async def test_raising_a_limit_keeps_an_ordered_group_in_order(node, db):
    node.network.dial = slow_line(node.network.dial, 2000)  # Returned events take a while.
    await db.create_group("t", "g", mode="ordered")
    await db.update_group("t", "g", rate=1)
    await db.publish_many("t", backlog(10))
    async with node.library() as slow, slow.consume("t", group="g") as events:
        await trio.sleep(2.5)
        await db.update_group("t", "g", rate=1000)
        await trio.sleep(1)
        assert [(await anext(events)).offset for _ in range(10)] == [*range(10)]


@pytest.mark.long
@pytest.mark.parametrize("limit", [{"rate": 20}, {"concurrency": 4}], ids=str)
@pytest.mark.parametrize("partition", [0, 1])
async def test_a_limited_group_goes_on_through_a_planned_stop(clock, limit, partition):
    calls = Calls(duration_s=0.2)
    async with cluster(clock) as nodes, nodes.library() as db:
        leaders = (await nodes.topic()).leaders
        async with calls.workers(db, concurrency=4):
            await db.update_group("t", "g", **limit)
            await db.publish_many("t", backlog(400))
            await trio.sleep(3)
            await nodes[leaders[partition]].stop()
            assert 32 <= await calls.during(2) <= 44
    assert calls.peak <= limit.get("concurrency", 12)


async def test_an_event_that_comes_back_unstarted_costs_none_of_the_rate(node, db):
    api = Api(node)
    await db.create_group("t", "g")
    await db.update_group("t", "g", rate=0.1)
    await db.publish("t", b"", message_id="a")
    path = "/topics/t/groups/g"
    [event] = (await api.post(f"{path}/pull", wait=1))["events"]
    await api.post(f"{path}/release", 204, receipts=[event["receipt"]], started=False)
    [event] = (await api.post(f"{path}/pull", wait=1))["events"]
    assert event["attempt"] == 1
