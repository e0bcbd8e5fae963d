"""Jobs are listed, counted, cancelled and tallied by their name, which is the header `task`."""

import json

import pytest
import trio

from chronosdb.client import CancelPeriod, Event, InvalidArgument
from chronosdb.node.frontends.http import searching
from chronosdb.node.partition import pending
from chronosdb.node.peers.task_messages import Tally
from tests.node.fired.support import anywhere, consume, drained
from tests.support.http_api import Api, everywhere, ids
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS

TASKS = ("mail", "bill", None)
LATER = START_MS + 3_600_000


def job(n, **fields):
    meta = {"task": TASKS[n % 3]} if TASKS[n % 3] else {}
    return Event(payload=b"mail", message_id=f"e{n}", meta=meta, **fields)


async def plan(db, count=9, **fields):
    await db.publish_many("t", [job(n, **fields) for n in range(count)])


async def listed(events):
    return sorted([one.message_id async for one in events])


async def post_jobs(api, count, **fields):
    for n in range(count):
        meta = {"task": TASKS[n % 3]}
        await api.post("/topics/t/events", id=f"e{n}", payload="", meta=meta, **fields)
        await trio.sleep(0.01)


@pytest.mark.long
@anywhere
async def test_only_the_jobs_of_a_name_are_listed_counted_and_cancelled(autojump_clock, start):
    async with start(autojump_clock) as db:
        await plan(db, schedule_ts=LATER)
        assert await listed(db.pending("t", task="mail")) == ["e0", "e3", "e6"]
        assert await db.count_pending("t", task="bill") == 3
        assert await db.count_pending("t", task="mai") == 0
        assert await db.cancel_where("t", task="mail", dry_run=True) == 3
        assert await db.cancel_where("t", task="mail") == 3
        assert await listed(db.pending("t")) == ["e1", "e2", "e4", "e5", "e7", "e8"]


async def test_a_cancel_by_name_is_undone_by_its_id(db):
    await plan(db, schedule_ts=LATER)
    await db.cancel_where("t", task="bill")
    await db.cancel_where("t", task="mail", period=(period := CancelPeriod()))
    assert (await db.restore_cancelled("t", cancel_id=period.cancel_id)).restored == 3
    assert await db.count_pending("t", task="bill") == 0


async def test_a_key_narrows_a_name(db):
    await db.publish_many("t", [job(n, key="ab"[n % 2], schedule_ts=LATER) for n in range(12)])
    assert await listed(db.pending("t", task="mail", key="a")) == ["e0", "e6"]


@pytest.mark.long
async def test_a_rare_name_is_found_beyond_empty_pages(db, monkeypatch):
    monkeypatch.setattr(pending, "_STEP_NAMES", 2)
    await plan(db, 100, schedule_ts=LATER)
    await db.publish("t", b"", message_id="rare", meta={"task": b"rare"}, at=LATER + 1)
    assert await listed(db.pending("t", task="rare")) == ["rare"]
    assert await db.count_pending("t", task="mail") == 34
    assert await db.cancel_where("t", task="mail") == 34
    assert await db.cancel_where("t", task="rare") == 1


@pytest.mark.long
@pytest.mark.parametrize("others", [0, 400])
@pytest.mark.parametrize("key", [None, "k"])
async def test_queued_jobs_are_withdrawn_by_name_only_if_asked(db, key, others):
    await db.create_group("t", "g")
    await plan(db, 3, key="k")
    await db.publish_many("t", [Event(payload=b"", message_id=f"x{n}") for n in range(others)])
    assert await db.cancel_where("t", task="mail", key=key) == 0
    assert await db.cancel_where("t", task="mail", key=key, queued=True) == 1
    assert (await drained(db))[:4] == "e1e2"


async def test_running_jobs_are_stopped_by_name(db):
    await plan(db, 2)
    async with consume(db) as events:
        await anext(events)
        await anext(events)
        assert await db.cancel_where("t", task="bill", retries=True) == 0
        assert await db.cancel_where("t", task="bill", running=True) == 1
        running = [one async for one in db.group_events("t", "g")]
        assert [one.event.message_id for one in running if one.outcome.stop_ts] == ["e1"]


@pytest.mark.parametrize("task", ["", "x" * 513, b"mail", "\ud800"])
async def test_an_invalid_name_selects_nothing(db, task):
    with pytest.raises(InvalidArgument, match="job's name"):
        await db.cancel_where("t", task=task)
    with pytest.raises(InvalidArgument, match="job's name"):
        await db.dlq.purge("t", task=task)


@pytest.mark.long
async def test_dead_letters_are_selected_by_name_reason_and_time(node, db):
    await plan(db, 6)
    async with consume(db) as events:
        for n in range(6):
            if n == 3:
                await node.advance(1000)
                middle = node.now_ms
            await (await anext(events)).dead_letter("late" if n % 2 else "full")
            await trio.sleep(1)
    assert await listed(db.dlq.list("t", task="mail")) == ["e0", "e3"]
    assert await listed(db.dlq.list("t", task="mail", reason="late")) == ["e3"]
    assert await listed(db.dlq.list("t", since=middle)) == ["e3", "e4", "e5"]
    assert await db.dlq.retry("t", task="bill", before=middle) == 1
    assert await db.dlq.retry("t", task="bill") == 1
    assert await db.dlq.purge("t", task="mail", since=middle) == 1
    assert await listed(db.dlq.list("t")) == ["e0", "e2", "e5"]


@pytest.mark.long
async def test_dead_letters_are_selected_by_name_in_a_cluster(autojump_clock):
    async with cluster(autojump_clock) as nodes:
        await nodes.topic()
        async with nodes.library() as db:
            await plan(db, 3)
            async with db.consume("t", group="g") as events:
                for _ in range(3):
                    await (await anext(events)).dead_letter("no")
            await trio.sleep(5)
            assert await listed(db.dlq.list("t", task="bill")) == ["e1"]
            assert await db.dlq.purge("t", ids=["e0"], task="bill") == 0
            assert await db.dlq.purge("t", task="mail") == 1
            assert await listed(db.dlq.list("t")) == ["e1", "e2"]


@pytest.mark.long
@everywhere
async def test_http_selects_by_name(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await post_jobs(api, 9, after=60)
        assert ids(await api.pages("/topics/t/events", task="bill", limit=2)) == ["e1", "e4", "e7"]
        assert await api.get("/topics/t/count", task="mail") == {"count": 3}
        await api.post("/topics/t/cancel", 400, task="")
        assert (await api.post("/topics/t/reschedule", task="bill", at="now"))["count"] == 3
        assert (await api.post("/topics/t/cancel", task="mail"))["count"] == 3
        assert ids(await api.pages("/topics/t/events")) == ["e2", "e5", "e8"]
        assert sorted(ids(await api.pages("/topics/t/replay", task="bill"))) == ["e1", "e4", "e7"]


@pytest.mark.long
@everywhere
async def test_fired_events_have_outcomes_and_a_table(autojump_clock, start):
    group = "/topics/t/groups/g"
    async with start(autojump_clock) as (api, _):
        await api.call("PUT", group, start="earliest")
        await api.call("PATCH", group, settings={"history": True})
        await post_jobs(api, 6)
        receipts = {}
        while len(receipts) < 6:
            pulled = (await api.post(f"{group}/pull", limit=6, wait=1))["events"]
            receipts |= {one["message_id"]: one["receipt"] for one in pulled}
        await trio.sleep(2)
        await api.post(f"{group}/ack", 204, receipts=[receipts["e0"], receipts["e3"]])
        await api.post(f"{group}/nack", 204, receipts=[receipts["e4"]], delay="1h", reason="busy")
        await api.post(
            f"{group}/nack", 204, receipts=[receipts["e1"]], dead_letter=True, reason="no"
        )
        await trio.sleep(2)
        query = {"by": "fired", "newest_first": True, "limit": 2}
        events = await api.pages("/topics/t/replay", outcomes=True, **query)
        assert [(one["status"], one.get("reason")) for one in reversed(events)] == [
            ("succeeded", None),
            ("failed", "no"),
            ("running", None),
            ("succeeded", None),
            ("retrying", "busy"),
            ("running", None),
        ]
        assert ids(await api.pages("/topics/t/replay", status="failed", **query)) == ["e1"]
        table = await api.get("/topics/t/tasks")
        assert [(row["task"], row["runs"], row["statuses"]) for row in table["tasks"]] == [
            ("bill", 2, {"failed": 1, "retrying": 1}),
            (None, 2, {"running": 2}),
            ("mail", 2, {"succeeded": 2}),
        ]
        assert 2000 <= table["tasks"][2]["mean_ms"] <= table["tasks"][2]["max_ms"] < 3000
        assert table["tasks"][2]["p95_ms"] == table["tasks"][2]["max_ms"]
        assert table["tasks"][2]["mean_wait_ms"] is not None
        assert not table["more"]
        letters = await api.pages("/topics/t/dead-letters", "dead_letters", task="bill")
        assert [one["task"] for one in letters] == ["bill"]
        assert (await api.post("/topics/t/dead-letters/purge", task="mail"))["count"] == 0


@pytest.mark.long
@everywhere
async def test_a_table_that_is_cut_short_counts_exactly_the_period_that_it_names(
    autojump_clock, start
):
    async with start(autojump_clock) as (api, _):
        await post_jobs(api, 60)
        table = await api.get("/topics/t/tasks", sample=15)
        fired = await api.pages("/topics/t/replay", by="fired", start=table["since_ts"])
        assert table["more"]
        assert 0 < sum(row["runs"] for row in table["tasks"]) == len(fired) <= 15


@pytest.mark.long
@everywhere
async def test_the_smallest_sample_is_served_beside_a_group_that_has_finished_nothing(
    autojump_clock, start
):
    async with start(autojump_clock) as (api, _):
        await api.call("PUT", "/topics/t/groups/g", start="earliest")
        await post_jobs(api, 60)
        await api.post("/topics/t/groups/g/pull", limit=1, wait=1)
        table = await api.get("/topics/t/tasks", sample=1)
        assert table["more"]
        assert sum(row["runs"] for row in table["tasks"]) > 0


@pytest.mark.parametrize("depth", [0, 1, 2])
@pytest.mark.parametrize(
    ("stored", "wanted"),
    [
        ("Zürich", "ZÜRICH"),
        ("ЖИЗНЬ", "жизнь"),
        ("ΟΔΟΣ", "οδος"),
        ("STRASSE", "straße"),
        ("Größe", "GRÖSSE"),
        ("東京", "京"),
        ("go 🚀", "🚀"),
        ('say "hi"', 'Y "H'),
        ("C:\\users\\new", "\\users\\n"),
    ],
)
async def test_a_search_finds_any_script_in_any_case_and_in_json(node, db, stored, wanted, depth):
    for _ in range(depth):
        stored = json.dumps([stored])
    await db.publish("t", stored, message_id="hit", after=60)
    await db.publish("t", b"Zurich \xff \\u12 \\", message_id="miss", after=60)
    assert ids(await Api(node).pages("/topics/t/events", contains=wanted)) == ["hit"]


async def test_a_search_decodes_only_events_with_the_plain_part_of_its_text(node, db, monkeypatch):
    decoded = []
    monkeypatch.setattr(searching, "_contains", lambda raw, _wanted: decoded.append(raw))
    await db.publish_many("t", [Event(payload=name.encode()) for name in ("Köln", "Keller")])
    await Api(node).pages("/topics/t/replay", contains="Müller")
    assert [raw[-6:] for raw in decoded] == [b"Keller"]


def test_a_percentile_of_merged_tallies_is_at_most_an_eighth_too_high():
    parts = [Tally(), Tally()]
    for duration_ms in range(1, 1001):
        parts[duration_ms % 2].add_duration(duration_ms)
    parts[0].add(parts[1])
    assert 950 <= parts[0].p95_ms <= 950 * 9 / 8
    assert len(parts[0].durations) < 100


async def test_the_table_has_the_time_until_the_first_attempt(node, db):
    await db.create_group("t", "g", mode="shared")
    await db.update_group("t", "g", history=True)
    await db.publish("t", b"", after=5)
    await trio.sleep(12)
    async with db.consume("t", group="g", mode="shared") as events:
        await (await anext(events)).ack()
    await trio.sleep(1)
    [row] = (await Api(node).get("/topics/t/tasks"))["tasks"]
    assert round(row["mean_wait_ms"] / 1000) == 7
