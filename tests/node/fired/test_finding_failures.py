"""The lists and the table of jobs find failures, whatever else a topic holds."""

import random

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.fired import tallying
from chronosdb.node.frontends.http.routes import replay
from chronosdb.node.partition.views import outcomes
from chronosdb.node.partition.views.failed_jobs import FailedJobs
from tests.node.fired.support import consume
from tests.support.http_api import Api, ids
from tests.support.in_process import topic_broker
from tests.support.kafka import kafka_broker

REPLAY = "/topics/t/replay"
TASKS = "/topics/t/tasks"


async def publish(db, start, stop, payload=b""):
    await db.publish_many(
        "t", [Event(payload=payload, message_id=str(n)) for n in range(start, stop)]
    )


async def run(db, count, ending_of):
    """End the next `count` jobs with the status that a function gives for their numbers."""
    async with consume(db) as events:
        for _ in range(count):
            event = await anext(events)
            if (ending := ending_of(int(event.message_id))) == "succeeded":
                event.ack_nowait()
            else:
                event.report(ending)


def failing(numbers, others="succeeded"):
    return lambda n: "failed" if n in numbers else others


@pytest.mark.long
@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("others", ["succeeded", "retried"])
@pytest.mark.parametrize("count", [0, 4, 400])
async def test_a_search_finds_each_failure_once(node, db, *, count, others, is_saved):
    failed = sorted(random.Random(count).sample(range(1500), count))
    await publish(db, 0, 1500)
    await run(db, 1500, failing(set(failed), others))
    if is_saved:
        await node.restart()
    for newest_first in (False, True):
        query = {"by": "fired", "status": "failed", "newest_first": newest_first, "limit": 90}
        found = ids(await Api(node).pages(REPLAY, **query))
        assert list(map(int, found)) == sorted(failed, reverse=newest_first)


@pytest.mark.long
@pytest.mark.parametrize("newest_first", [False, True])
async def test_a_search_keeps_to_its_period_also_among_large_events(node, db, newest_first):
    times = []
    for start in (0, 8, 16):
        await publish(db, start, start + 8, b"x" * 500_000)
        await trio.sleep(1)
        times.append(node.now_ms - 500)
    await run(db, 24, failing({7, 8, 11, 15, 16}))
    query = {"start": times[0], "end": times[1], "newest_first": newest_first, "max_payload": 0}
    found = await Api(node).pages(REPLAY, by="fired", status="failed", **query)
    assert sorted(ids(found)) == ["11", "15", "8"]


@pytest.mark.long
@pytest.mark.parametrize("newest_first", [False, True])
async def test_a_search_reads_no_successes_on_its_way(node, db, monkeypatch, newest_first):
    await publish(db, 0, 3000)
    await run(db, 3000, failing({0, 1500, 2999}))
    read = []
    make_row = replay._row
    monkeypatch.setattr(replay, "_row", lambda *args: read.append(1) or make_row(*args))
    await Api(node).pages(REPLAY, by="fired", status="failed", newest_first=newest_first)
    assert len(read) == 3


async def test_the_table_counts_the_failures_behind_a_backlog(node, db):
    await publish(db, 0, 300)
    await run(db, 10, lambda _: "failed")
    table = await Api(node).get(TASKS, sample=20)
    assert table["tasks"][0]["statuses"] == {"failed": 10, "waiting": 30}
    assert table["backlog"] == table["uncounted"] == 260


async def test_the_table_counts_the_retries_behind_a_backlog(node, db):
    await publish(db, 0, 300)
    async with consume(db) as events:
        for _ in range(30):
            await (await anext(events)).nack("1h")
    table = await Api(node).get(TASKS, sample=40)
    assert table["tasks"][0]["statuses"]["retrying"] == 30


@pytest.mark.long
async def test_the_table_says_that_retention_has_shortened_its_period(clock):
    settings = {"retention_ms": 3000, "dedup_window_ms": 1000}
    async with (
        topic_broker(clock, topic=settings, segment_bytes=16 * 1024) as (node, _),
        node.library() as db,
    ):
        for n in range(20):
            await publish(db, n, n + 1, b"x" * 2000)
        await run(db, 20, lambda _: "failed")
        await trio.sleep(120)
        table = await Api(node).get(TASKS)
        assert table["tasks"] == []
        assert table["more"]
        assert not (await Api(node).get(TASKS, since="now"))["more"]


async def test_failures_are_found_in_a_checkpoint_that_does_not_list_them(node, db, monkeypatch):
    monkeypatch.setattr(FailedJobs, "to_bytes", lambda _: b"\x90")
    monkeypatch.setattr(outcomes, "_FAILED_LSN", b"failed:former")
    await publish(db, 0, 10)
    await run(db, 10, failing({1, 3, 5, 7, 9}))
    await node.stop()
    monkeypatch.undo()
    await node.start()
    assert ids(await Api(node).pages(REPLAY, by="fired", status="failed")) == list("13579")


async def test_a_job_below_a_committed_offset_is_unknown_as_in_its_story(clock):
    async with kafka_broker(clock) as (node, db, raw):
        await publish(db, 0, 3)
        for offset in 0, 2:
            topics = [{"name": "t", "partitions": [{"committed_offset": offset}]}]
            await raw.request("offset_commit", 8, group_id="g", topics=topics)
        [task] = (await Api(node).get(TASKS))["tasks"]
        found = await Api(node).pages(REPLAY, by="fired", status="unknown")
        assert (await db.story("t", "0")).status == "unknown"
    assert task["statuses"] == {"unknown": 2, "waiting": 1}
    assert ids(found) == ["0", "1"]


async def test_the_table_says_how_many_jobs_have_a_name_too_many(node, db, monkeypatch):
    monkeypatch.setattr(tallying, "_NAMES_MAX", 1)
    await db.publish_many("t", [Event(payload=b"", meta={"task": name}) for name in "abab"])
    table = await Api(node).get(TASKS)
    assert [task["statuses"] for task in table["tasks"]] == [{"waiting": 2}]
    assert table["uncounted"] == 2


async def test_the_table_takes_a_smaller_sample_if_the_groups_are_far_apart(node, db, monkeypatch):
    monkeypatch.setattr(tallying, "_OUTCOMES_MAX", 20)
    await publish(db, 0, 100)
    await run(db, 10, lambda _: "failed")
    table = await Api(node).get(TASKS)
    statuses = table["tasks"][0]["statuses"]
    assert set(statuses) == {"failed", "waiting"}
    assert sum(statuses.values()) <= 20
    assert table["uncounted"] == 90 - statuses["waiting"]
