"""With default settings, a lost worker's started jobs wait for it, and nothing else does."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.node.groups.running_jobs import (
    RECONNECT_S,
    Line,
    join,
    publish,
    received,
    standalone,
    start,
)


@asynccontextmanager
async def cut_off(clock, mode="shared", *, starts=1):
    """Yield another member, the line of a worker that has just lost it, and that worker's jobs.

    The worker held the events "a", "b" and "c", and has started the first `starts` of them.
    """
    async with (
        standalone(clock, *"abc") as (node, db),
        (line := Line(node)).consume(mode, slots=1) as lost,
    ):
        await trio.sleep(0.1)
        jobs = [await start(lost) for _ in range(starts)]
        await trio.sleep(0.1)
        line.block()
        await line.reset()
        async with join(db, mode) as other:
            yield other, line, jobs
        line.unblock()


@pytest.mark.parametrize("outage_s", [2, 7])
async def test_a_started_job_outlasts_a_proxys_restart(clock, outage_s):
    async with cut_off(clock) as (other, line, [job]):
        await trio.sleep(outage_s)
        line.unblock()
        assert "a" not in await received(other, 2 * RECONNECT_S)
        await job.extend(60)


@pytest.mark.parametrize("mode", ["shared", "keyed", "fair"])
async def test_a_dead_workers_buffered_events_move_within_a_second(clock, mode):
    async with cut_off(clock, mode) as (other, _, _):
        assert await received(other, 0.8) == ["b", "c"]


async def test_a_dead_workers_started_job_moves_after_the_grace(clock):
    async with cut_off(clock) as (other, _, _):
        assert "a" not in await received(other, RECONNECT_S - 0.2)
        assert await received(other, 0.5) == ["a"]


async def test_buffered_events_do_not_overtake_a_started_one_of_an_ordered_group(clock):
    async with cut_off(clock, "ordered") as (other, _, _):
        assert await received(other, RECONNECT_S + 1) == ["a", "b", "c"]


async def test_an_ordered_group_does_not_wait_for_a_worker_that_had_started_nothing(clock):
    async with cut_off(clock, "ordered", starts=0) as (other, _, _):
        assert await received(other, 0.8) == ["a", "b", "c"]


async def test_a_worker_that_leaves_in_good_order_delays_nothing(clock):
    async with standalone(clock, *"abc") as (node, db):
        async with Line(node).consume(slots=1) as leaving:
            await start(leaving)
        async with join(db) as other:
            assert sorted(await received(other, 0.1)) == ["a", "b", "c"]


async def test_the_silence_before_a_timeout_counts_towards_the_grace(clock):
    async with (
        standalone(clock, "a", idle_timeout_ms=20_000) as (node, db),
        (line := Line(node)).consume() as silent,
    ):
        await (await start(silent)).extend(3600)
        line.block()
        line.hold_back()
        async with join(db) as other:
            assert await received(other, 21) == ["a"]


async def test_a_job_stays_if_its_start_may_be_unread(clock):
    async with standalone(clock) as (node, db), (line := Line(node)).consume(slots=2) as lost:
        await trio.sleep(0.1)
        line.hold_back()
        await publish(db, "a")
        await start(lost)
        line.block()
        await line.reset()
        await publish(db, "b")  # This makes the node write to the worker.
        async with join(db) as other:
            assert "a" not in await received(other, RECONNECT_S - 1)


async def test_an_event_that_kills_its_workers_becomes_a_dead_letter(clock):
    async with standalone(clock, "a", max_attempts=1) as (node, db):
        for _ in range(3):
            async with (line := Line(node)).consume(slots=1) as killed:
                await start(killed)
                line.block()
                await line.reset()
                await trio.sleep(RECONNECT_S + 1)
        assert [letter.message_id async for letter in db.dlq.list("t")] == ["a"]
