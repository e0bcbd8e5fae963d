"""No wait depends on its leader's disk, or on one message between nodes (I22, I31)."""

from contextlib import asynccontextmanager, contextmanager
from math import inf

import pytest
import trio

from chronosdb.client import Overloaded
from chronosdb.node.fired.leader_waits import LeaderWaits
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.task_messages import NoteEnd
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Timeout
from tests.node.fired.support import consume
from tests.support.busy import overloaded
from tests.support.http_api import Api
from tests.support.kafka import RawKafka, kafka_cluster
from tests.support.raw_client import event
from tests.support.sick_disks import sick_disks

pytestmark = pytest.mark.long


@asynccontextmanager
async def one_job(clock):
    """Yield a cluster, its client, and the leader and the partition of a waiting job "a"."""
    async with kafka_cluster(clock) as nodes, nodes.library(timeout_s=60) as db:
        await db.create_group("t", "g", mode="shared")
        partition = (await db.publish("t", b"", message_id="a")).partition
        leader = nodes[(await nodes.wait_for_leaders()).leaders[partition]]
        yield nodes, db, leader, partition


@asynccontextmanager
async def in_background(call, *arguments, **options):
    """Begin a call that must block, and yield a list that gets its result."""
    results = []

    async def run():
        results.append(await call(*arguments, **options))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.sleep(2)
        assert results == []
        yield results
        nursery.cancel_scope.cancel()


@pytest.fixture
def hang(monkeypatch):
    """A function that lets a partition's next write hang for a minute."""

    async def begin(node, partition):
        client = await node.connect()
        disks.slow(node, inf, 60)
        with trio.move_on_after(1):
            await client.publish(event("stuck"), partition=partition)

    with sick_disks(monkeypatch) as disks:
        yield begin


async def succeed(db):
    async with consume(db) as events:
        (await anext(events)).report("succeeded", result=7)


@pytest.mark.parametrize("is_reading", [False, True])
async def test_a_waiter_leaves_a_leader_whose_disk_hangs(
    autojump_clock, hang, monkeypatch, is_reading
):
    step = LeaderWaits._step

    async def hanging_step(waits, wait):
        if waits is leader.node.service._backend.waits.local:
            await trio.sleep(60)
        return await step(waits, wait)

    async with one_job(autojump_clock) as (_, db, leader, partition):
        if is_reading:
            monkeypatch.setattr(LeaderWaits, "_step", hanging_step)
        async with in_background(db.wait, "t", "a") as ended:
            await hang(leader, partition)
            await trio.sleep(20)
            await succeed(db)
            await trio.sleep(5)
            assert [one.of("g").result for one in ended] == [7]


async def test_a_following_replay_leaves_a_leader_whose_disk_hangs(autojump_clock, hang):
    async def later_event(db):
        async for one in db.replay("t", by="fired", follow=True):
            if one.payload == b"later":
                return one.payload
        return None

    async with (
        one_job(autojump_clock) as (_, db, leader, partition),
        in_background(later_event, db) as found,
    ):
        await hang(leader, partition)
        await trio.sleep(20)
        await db.publish("t", b"later", message_id="a", replace=True)
        await trio.sleep(5)
        assert found == [b"later"]


async def test_a_kafka_fetch_leaves_a_leader_whose_disk_hangs(autojump_clock, hang):
    async with one_job(autojump_clock) as (_, _, leader, partition):
        kafka = await RawKafka.connect(leader)
        async with in_background(kafka.fetch, 1, wait_s=60, partition=partition) as fetched:
            await hang(leader, partition)
            await trio.sleep(20)
            assert [one.error_code.name for one in fetched] == ["not_leader_or_follower"]


async def test_a_kafka_fetch_leaves_a_leader_that_has_lost_its_peers(autojump_clock):
    async with one_job(autojump_clock) as (nodes, _, leader, partition):
        kafka = await RawKafka.connect(leader)
        async with in_background(kafka.fetch, 1, wait_s=60, partition=partition) as fetched:
            nodes.cut_off(leader.name)
            await trio.sleep(20)
            assert [one.error_code.name for one in fetched] == ["not_leader_or_follower"]
        nodes.hosts.heal()


def http_wait(nodes, leader):
    entry = next(one for one in nodes.running if one is not leader)
    query = {"message_id": "a", "group": "g", "wait": "60s"}
    return entry, in_background(Api(entry).send, "GET", "/topics/t/story", params=query)


@contextmanager
def dropped_notes(monkeypatch, count):
    """Lose the first messages that tell of a job's end, while the connections stay."""
    request = Fanout.request
    dropped = []

    async def unreliable(fanout, node, message, *arguments, **options):
        if isinstance(message, NoteEnd) and len(dropped) < count:
            dropped.append(message)
            raise Timeout("no answer")
        return await request(fanout, node, message, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Fanout, "request", unreliable)
        yield
    assert dropped


async def test_a_leader_repeats_its_word_of_an_end(autojump_clock, monkeypatch):
    async with one_job(autojump_clock) as (nodes, db, leader, _):
        _, wait = http_wait(nodes, leader)
        with dropped_notes(monkeypatch, 2):
            async with wait as answers:
                await succeed(db)
                await trio.sleep(5)
                assert [one.json()["status"] for one in answers] == ["succeeded"]


async def test_a_lost_peer_connection_wakes_a_remote_wait(autojump_clock, monkeypatch):
    async with one_job(autojump_clock) as (nodes, db, leader, _):
        entry, wait = http_wait(nodes, leader)
        with dropped_notes(monkeypatch, 1000):
            async with wait as answers:
                await succeed(db)
                nodes.cut_off(entry.name)
                await trio.sleep(12)
                nodes.hosts.heal()
                await trio.sleep(5)
                assert len(answers) == 1


async def test_a_busy_node_refuses_a_new_wait_and_its_client_waits_all_the_same(node, client, db):
    await db.publish("t", b"", message_id="a")
    with overloaded(node.node.admission):
        with pytest.raises(Overloaded):
            await client.call(m.AwaitEnd, "t", 0, b"a")
        with pytest.raises(Timeout):
            await db.wait("t", "a", place=(0, 0), timeout=30)
    async with in_background(db.wait, "t", "a", place=(0, 0)) as ended:
        with overloaded(node.node.admission):
            await trio.sleep(30)
        await succeed(db)
        await trio.sleep(1)
        assert [one.status for one in ended] == ["succeeded"]
