"""A standalone node with many partitions serves first what is asked for, then what is due (I40)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.node.broker import start_order
from chronosdb.node.broker.standalone_partitions import StandalonePartitions
from chronosdb.wal import LogCorrupt
from chronosdb.wire.errors import ChronosError
from tests.node.groups.running_jobs import Line, received, start
from tests.support.fixtures import fixture_of
from tests.support.http_api import Api
from tests.support.in_process import broker

pytestmark = pytest.mark.long
TOPICS = [f"t{n}" for n in range(24)]
LAST = TOPICS[-1]


@pytest.fixture(autouse=True)
def opened(monkeypatch):
    """Make each opening take a second, and collect the topics in the order in which they open."""
    topics = []
    serve = StandalonePartitions._serve

    async def slowly(self, info, index, task_status):
        topics.append(info.name)
        await trio.sleep(1)
        await serve(self, info, index, task_status)

    monkeypatch.setattr(start_order, "FEW_PARTITIONS", 2)
    monkeypatch.setattr(StandalonePartitions, "_serve", slowly)
    return topics


@asynccontextmanager
async def _stopped(clock):
    async with broker(clock) as node:
        async with node.library() as db:
            for topic in TOPICS:
                await db.create_topic(topic)
                await db.publish(topic, b"", key="k", message_id="a", after="30d")
            await db.publish("t20", b"", after="1h")
            await db.create_group("t21", "g", mode="shared")
            await db.publish("t21", b"")
        await node.stop()
        yield node


node = fixture_of(_stopped)


async def launch(node, opened):
    opened.clear()
    node.launch()
    await trio.sleep(0.5)


async def is_ready(node):
    status, _, _ = await node.node._health.respond("/ready", None)
    return status == 200


async def test_a_request_is_served_before_the_node_is_ready(node, opened):
    await launch(node, opened)
    async with node.library() as db:
        assert (await db.get(LAST, "a")).state == "pending"
        assert len(opened) < len(TOPICS) / 2
        assert [one.kind for one in (await db.cluster.status()).notices] == ["starting"]
    assert not await is_ready(node)
    await node.settled()
    assert await is_ready(node)
    assert sorted(opened) == sorted(TOPICS)


async def test_a_backlog_and_the_next_timer_go_first(node, opened):
    await launch(node, opened)
    assert {"t20", "t21"} < set(opened)
    assert len(opened) == 4


async def test_records_after_the_checkpoint_go_first(node, opened):
    await node.start()
    await node.advance(60_000)
    async with node.library() as db:
        await db.publish(LAST, b"", after="1m")
    await node.crash()
    await launch(node, opened)
    assert LAST in opened


async def test_a_deferred_partition_is_not_taken_for_empty(node, opened):
    await launch(node, opened)
    assert not node.node.service._backend.broker.unused(LAST)
    async with node.library() as db:
        assert sum(topic.pending for topic in (await db.stats()).topics) == len(TOPICS) + 1


async def test_an_erasure_waits_for_every_possible_source(node, opened):
    await launch(node, opened)
    async with node.library() as db:
        await db.erase("t0", key="k")
    assert len(opened) == len(TOPICS)


async def test_a_deferred_topic_is_deleted_with_its_files(node, opened):
    before = {path.rpartition("/")[0] for path in node.disk.files() if path.endswith(".log")}
    await launch(node, opened)
    async with node.library() as db:
        await db.delete_topic(LAST)
    await node.settled()
    assert len(before - {path.rpartition("/")[0] for path in node.disk.files()}) == 1


@pytest.mark.parametrize("is_asked", [False, True])
async def test_damage_still_fails_the_start(node, opened, is_asked):
    await node.start()
    directory = node.partitions()[-1].id.directory
    await node.stop()
    for path in node.disk.files():
        if path.endswith("0.log") and f"/{directory}/" in path:
            node.disk.damage(path, 0, b"not a header")
    await launch(node, opened)
    if is_asked:
        async with node.library(timeout_s=2) as db:
            with pytest.raises(ChronosError):
                await db.get(LAST, "a")
        assert len(opened) < len(TOPICS)
    with pytest.raises(LogCorrupt):
        await node.settled()


async def test_a_stop_does_not_wait_for_the_deferred_partitions(node, opened):
    await launch(node, opened)
    await node.stop()
    assert len(opened) == 4
    await node.start()
    assert len(node.partitions()) == len(TOPICS)


@asynccontextmanager
async def _restarting_beside_a_job(clock, opened):
    """Yield a starting node, and the blocked line of a worker with a running job.

    The job's partition opens first, and the start takes longer than a grace.
    """
    async with _stopped(clock) as node:
        await node.start()
        line = Line(node)
        async with line.consume(topic="t21") as events:
            job = await start(events)
            line.block()
            await node.stop()
            await launch(node, opened)
            yield node, line
            line.unblock()
            await job.ack()


@asynccontextmanager
async def _other_worker(node):
    async with node.library() as db, db.consume("t21", group="g", mode="shared") as events:
        yield events


async def _probe(node):
    return (await Api(node).send("GET", "http://localhost/ready")).status_code


async def test_a_lease_grace_begins_when_a_worker_could_return(clock, opened):
    async with (
        _restarting_beside_a_job(clock, opened) as (node, line),
        _other_worker(node) as other,
    ):
        await node.settled()
        assert await received(other, 2) == []
        line.unblock()
        assert await received(other, 10) == []


async def test_a_lease_grace_begins_when_the_workers_balancer_has_probed(clock, opened):
    async with _restarting_beside_a_job(clock, opened) as (node, line):
        await node.settled()
        async with _other_worker(node):  # A group's first member opens it, which begins the grace.
            await trio.sleep(0.1)
        await trio.sleep(9)
        assert await _probe(node) == 200
        async with _other_worker(node) as other:
            assert await received(other, 4) == []
            line.unblock()
            assert await received(other, 10) == []


@pytest.mark.parametrize(("joins_after_s", "starts_after_s"), [(0, 5), (7.2, 7.2)])
async def test_a_lease_grace_does_not_wait_for_a_prober_that_stays_away(
    clock, opened, joins_after_s, starts_after_s
):
    async with _restarting_beside_a_job(clock, opened) as (node, _):
        assert await _probe(node) == 503
        await node.settled()
        ready_s = trio.current_time()
        await trio.sleep(joins_after_s)
        async with _other_worker(node) as other:
            (await other.receive(20)).keep_alive()
            assert trio.current_time() - ready_s == pytest.approx(starts_after_s, abs=0.15)
