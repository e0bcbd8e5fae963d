"""After a clock was years ahead, retention and dedup expiry continue, and drop nothing early."""

import pytest

from chronosdb.node.partition.stored.view import Cut
from chronosdb.node.partition.views.dedup_expiry import Place
from chronosdb.node.partition.views.log_age import LogAge
from chronosdb.wal import MemoryKV
from tests.node.partition.support import (
    DAY_MS,
    HOUR_MS,
    HOW,
    NODE,
    SHORT,
    days,
    first_offset,
    restart_and_wait,
)
from tests.support.in_process import topic_broker
from tests.support.raw_client import event

YEARS_MS = 5 * 365 * DAY_MS


async def jump_and_return(node, client, by_ms=YEARS_MS):
    """Keep the clock wrong through a checkpoint and a retention pass."""
    node.step_clock(by_ms)
    await client.publish(event("meanwhile"))
    await node.advance(2 * HOUR_MS)
    await node.wait(1000)
    node.step_clock(-by_ms)
    await node.wait(1000)


async def is_remembered(client, message_id):
    return any((await client.publish(event(message_id, 1))).duplicates or ())


@pytest.mark.long
@pytest.mark.parametrize("by_ms", [30 * DAY_MS, YEARS_MS])
async def test_retention_continues_over_daily_kills(clock, by_ms):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        await jump_and_return(node, client, by_ms)
        for day in range(1, 8):
            await days(node, client, 1, per_day=8)
            await node.end_process()
            node.disk.crash()
            await node.start()
            await client.reconnect()
            assert first_offset(node) <= 1 + 8 * max(0, day - 2)
        assert first_offset(node) >= 8 * 3


async def test_an_id_expires_at_the_end_of_its_window(clock):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        await jump_and_return(node, client)
        assert not await is_remembered(client, "a")
        await node.advance(2 * DAY_MS - 1000)
        assert await is_remembered(client, "a")
        await node.advance(3000)
        assert not await is_remembered(client, "a")


@pytest.mark.long
@HOW
async def test_the_jump_does_not_age_earlier_events(clock, how):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        assert not await is_remembered(client, "a")
        await days(node, client, 1, per_day=20)
        await jump_and_return(node, client)
        await restart_and_wait(node, client, how)
        assert await is_remembered(client, "a")
        assert first_offset(node) == 0
        await days(node, client, 3)
        assert first_offset(node) > 0


async def test_a_clock_that_was_years_behind_ages_nothing(clock):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, client):
        assert not await is_remembered(client, "a")
        await jump_and_return(node, client, -YEARS_MS)
        assert await is_remembered(client, "a")


async def test_a_long_retry_delay_survives_a_restart(clock):
    async with topic_broker(clock, **NODE) as (node, client):
        await jump_and_return(node, client)
        await client.subscribe()
        await client.nack(await client.next_event(), delay_ms=HOUR_MS)
        await restart_and_wait(node, client, "restart")
        await client.subscribe()
        assert await client.drain(1000) == []


def test_thinned_marks_are_never_early_and_little_late():
    age = LogAge(MemoryKV())
    seconds = 20_000
    for second in range(seconds + 1):
        age.observe(0, second * 1000, YEARS_MS, Place(second, second))
    [(_, saved)] = age.begin_checkpoint(Cut(0)).puts
    assert len(saved) < 25_000
    for age_s in range(1, 19_000, 7):
        assert age_s < seconds - age.older_than(age_s * 1000).lsn <= 1.04 * age_s + 1
