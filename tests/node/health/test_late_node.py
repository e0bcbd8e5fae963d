"""A node that keeps delaying events is a problem. Lateness with any other cause is none."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.health.late_node import late_node
from chronosdb.node.partition.writing.lateness import Lateness
from tests.support.in_process import broker

HOUR_MS = 3_600_000


@asynccontextmanager
async def serving(clock, **settings):
    async with broker(clock, **settings) as node, node.library() as db:
        await db.create_topic("t")
        yield node, db


def commit_in(node, seconds):
    node.threads.delay_s = lambda: seconds / 2


async def schedule(node, db, count, every_ms):
    times = [node.now_ms + 1000 + n * every_ms for n in range(count)]
    await db.publish_many("t", [Event(payload=b"", schedule_ts=due_ms) for due_ms in times])


async def problems(db):
    return {one.kind: one for one in (await db.cluster.status()).problems}


@pytest.mark.long
async def test_slow_commits_are_a_problem_once_sustained_and_until_they_end(clock):
    async with serving(clock) as (node, db):
        await schedule(node, db, 80, every_ms=1000)
        commit_in(node, 0.4)
        await trio.sleep(20)
        assert not await problems(db)
        await trio.sleep(20)
        assert "check its disk" in (await problems(db))["node_late"].message
        commit_in(node, 0)
        await trio.sleep(35)
        assert not await problems(db)


@pytest.mark.long
async def test_a_node_that_fires_fewer_events_than_come_due_is_late(clock):
    async with serving(clock, segment_bytes=65_536) as (node, db):  # 32 timers in a commit.
        for _ in range(40):
            await schedule(node, db, 200, every_ms=1)
        commit_in(node, 0.2)
        await trio.sleep(40)
        assert "node_late" in await problems(db)


@pytest.mark.long
async def test_the_same_backlog_from_before_a_restart_is_not_lateness(clock):
    async with broker(clock, segment_bytes=65_536) as node:
        async with node.library() as db:
            await db.create_topic("t")
            for _ in range(40):
                await schedule(node, db, 200, every_ms=1)
        await node.stop()
        await trio.sleep(3600)
        commit_in(node, 0.2)
        await node.start()
        await trio.sleep(40)
        async with node.library() as db:
            assert not await problems(db)
            assert 0 < (await db.stats()).topics[0].pending < 3000


async def test_events_published_with_a_past_due_time_are_not_lateness(clock):
    async with serving(clock) as (node, db):
        for _ in range(40):
            await db.publish("t", b"", at=node.now_ms - HOUR_MS)
            await trio.sleep(1)
        assert not await problems(db)


@pytest.mark.long
async def test_events_that_wait_for_a_paused_group_or_a_slow_consumer_are_not_lateness(clock):
    async with serving(clock) as (node, db):
        await db.create_group("t", "g")
        await db.pause_group("t", "g")
        await schedule(node, db, 80, every_ms=1000)
        await trio.sleep(40)
        assert not await problems(db)
        await db.resume_group("t", "g")
        async with db.consume("t", group="g", mode="shared", credits=1) as events:
            for _ in range(40):
                event = await anext(events)
                assert event.lateness_ms > 30_000
                await trio.sleep(1)
                await event.ack()
        assert not await problems(db)


async def test_a_long_tick_is_not_lateness(clock):
    async with serving(clock, tick_ms=1000) as (node, db):
        await schedule(node, db, 100, every_ms=400)
        await trio.sleep(40)
        assert not await problems(db)


@pytest.mark.parametrize("jump", ["advance", "step_clock"])
async def test_one_stall_or_clock_step_is_not_sustained(clock, jump):
    async with broker(clock) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await schedule(node, db, 100, every_ms=1000)
        if jump == "advance":
            await node.advance(HOUR_MS)
        else:
            node.step_clock(HOUR_MS)
        await trio.sleep(1)
        async with node.library() as db:
            assert not await problems(db)


async def test_a_busy_node_is_a_problem_only_if_it_is_late_too(clock):
    lateness = Lateness()
    assert await late_node(lateness, lambda: 1.0) == []
    for _ in range(30):
        clock.jump(1)
        lateness.add(300)
    [problem] = await late_node(lateness, lambda: 0.97)
    assert "by up to 300 ms: its event loop is 97% busy" in problem.message
    assert "add workers or nodes" in problem.message
