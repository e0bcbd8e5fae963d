"""Retention also deletes from logs that are far smaller than a segment."""

import pytest
import trio

from chronosdb.client import RetentionWarning
from tests.node.health.support import MIB, leave_free, problems
from tests.node.partition.support import (
    DAY_MS,
    HOUR_MS,
    HOW,
    NODE,
    SHORT,
    all_of,
    change,
    days,
    first_offset,
    restart_and_wait,
    segments,
)
from tests.support.fixtures import fixture_of
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS, topic_broker
from tests.support.partition_log import open_log
from tests.support.raw_client import event

pytestmark = pytest.mark.usefixtures("steady")

#: Segments of the default size.
LARGE = {"idle_timeout_ms": NODE["idle_timeout_ms"]}
SECRET = b"personal data"
#: Just below the default reserve.
FULL_BYTES = 32 * MIB - 100_000
FAR_MS = START_MS + 1000 * DAY_MS


def on_disk(node, data):
    return any(data in node.disk.read_file(path) for path in node.disk.files())


topic_node = fixture_of(topic_broker, topic=SHORT, **LARGE)


async def test_a_quiet_topic_loses_its_events_when_they_are_past_retention(node, client):
    await client.publish(event("a", None, SECRET))
    await days(node, client, 2, per_day=0)
    assert on_disk(node, SECRET)
    await days(node, client, 2, per_day=0)
    assert not on_disk(node, SECRET)


@pytest.mark.long
async def test_a_trickle_of_events_does_not_keep_the_old_ones(node, client):
    await days(node, client, 10, per_day=1)
    assert 6 <= first_offset(node) <= 7


@pytest.mark.long
@pytest.mark.parametrize("due_ms", [None, START_MS + 12 * DAY_MS], ids=["cancelled", "fired"])
async def test_a_carried_event_is_deleted_after_it_ends_in_an_idle_log(node, client, due_ms):
    await client.publish(event("a", FAR_MS, SECRET))
    await days(node, client, 10, per_day=0)
    assert first_offset(node) == 1
    assert on_disk(node, SECRET)
    await change(client, "a", due_ms)
    await days(node, client, 11, per_day=0)
    assert not on_disk(node, SECRET)


@HOW
async def test_an_idle_log_comes_to_rest(node, client, how):
    await client.publish(event("a", FAR_MS))
    await days(node, client, 6, per_day=0)
    await restart_and_wait(node, client, how)
    end_lsn = open_log(node.disk).end_lsn
    await days(node, client, 10, per_day=0)
    assert open_log(node.disk).end_lsn == end_lsn
    assert segments(node) == 1
    assert (await client.get("a")).state == "pending"


@pytest.mark.long
async def test_segments_do_not_pile_up_behind_a_pinned_one(node, client):
    await all_of(client, "forgotten")
    await client.reconnect()
    await days(node, client, 20, per_day=1)
    assert first_offset(node) == 0
    assert segments(node) <= 5


@pytest.mark.long
async def test_a_size_limit_below_the_segment_size_applies(clock):
    topic = {"dedup_window_ms": DAY_MS, "retention_bytes": 20_000}
    async with topic_broker(clock, topic=topic, **LARGE) as (node, client):
        await days(node, client, 10)
        log = open_log(node.disk)
        assert 10_000 < log.end_lsn - log.start_lsn <= 21_000


@pytest.mark.long
async def test_a_retention_that_is_set_later_deletes_old_events_at_once(clock):
    async with topic_broker(clock, **LARGE) as (node, client):
        for n in range(9):
            await client.publish(event(f"old {n}", None, bytes(MIB)))
        await days(node, client, 5, per_day=1)
        await client.publish(event("new"))
        async with node.library() as db:
            await db.update_topic("t", **SHORT)
        await node.wait(1000)
        assert first_offset(node) >= 9


@pytest.mark.parametrize("crash", [False, True])
async def test_lowering_retention_frees_a_full_disk(clock, crash):
    async with topic_broker(clock, **LARGE) as (node, client):
        await client.publish(event("far", FAR_MS))
        await client.publish(*(event(str(n), None, bytes(MIB // 2)) for n in range(4)))
        leave_free(node, FULL_BYTES)
        await node.advance(2 * HOUR_MS)
        assert "disk_full" in await problems(node)
        async with node.library() as db:
            await db.update_topic("t", retention_ms=HOUR_MS, dedup_window_ms=HOUR_MS)
        await node.wait(100)
        if crash:  # No checkpoint covers the deleted segment yet.
            await restart_and_wait(node, client, "crash")
        assert (await client.publish(event("new", None, bytes(MIB)))).first_offset == 5
        assert (await client.get("far")).state == "pending"


@pytest.mark.long
@pytest.mark.parametrize("full", [False, True])
async def test_all_replicas_delete_the_same_records(clock, full):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=1)
        await db.publish("t", b"x", message_id="far", at=FAR_MS)
        await db.publish("t", SECRET + bytes(3 * MIB), acks="all")
        for node in nodes.running if full else ():
            leave_free(node, FULL_BYTES)
        await trio.sleep(5)
        await db.update_topic("t", retention_ms=1000, dedup_window_ms=1000)
        await trio.sleep(15)
        assert not [node.name for node in nodes.running if on_disk(node, SECRET)]
        assert len({open_log(node.disk).segments()[0].start for node in nodes.running}) == 1
        await db.publish("t", b"new", acks="all")
        assert (await db.get("t", "far")).state == "pending"


async def test_a_size_limit_that_the_dedup_window_overrides_says_so(clock, caplog):
    async with topic_broker(clock, **LARGE) as (node, client), node.library() as db:
        await db.create_topic("fits", retention_bytes=1000, dedup_window_ms=1000)
        with pytest.warns(RetentionWarning, match="topic other: .* set dedup_window_ms"):
            await db.create_topic("other", retention_bytes=1000)
        with pytest.warns(RetentionWarning):
            await db.update_topic("t", retention_bytes=1000)
        assert caplog.text.count("retention_bytes deletes nothing") == 2
        await client.publish(event("a", None, bytes(5000)))
        assert "the dedup window pins" in (await problems(node))["log_pinned"].message


async def test_a_default_window_that_was_raised_above_a_retention_is_reported(clock):
    async with topic_broker(
        clock, topic={"retention_ms": DAY_MS}, dedup_window_ms=DAY_MS, **LARGE
    ) as (node, client):
        await client.publish(event("a"))
        node.settings["dedup_window_ms"] = 7 * DAY_MS
        await restart_and_wait(node, client, "restart")
        assert not await problems(node)
        await days(node, client, 2, per_day=0)
        assert "the dedup window pins" in (await problems(node))["log_pinned"].message
