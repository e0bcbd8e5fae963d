"""Over HTTP, a job has a status, a result and progress."""

import pytest
import trio

from chronosdb.wire.limits import MAX_PROGRESS_BYTES, MAX_RESULT_BYTES
from chronosdb.wire.statuses import ENDINGS
from tests.node.frontends.http.support import LETTERS, STORY, G, lag, pull, pulled, report, settle
from tests.support.http_api import everywhere, ids, publish


async def outcome(api, name="e0"):
    return (await api.get(STORY, message_id=name))["groups"][0]


@pytest.mark.long
@everywhere
async def test_a_story_has_the_result_as_a_value(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await report(api, await pulled(api), "succeeded", result={"é": [2**70]})
        assert (await outcome(api))["result"] == {"é": [2**70]}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_report_acks_with_its_status(api, ending):
    await report(api, await pulled(api), ending)
    story = await api.get(STORY, message_id="e0")
    assert story["status"] == ending
    assert story["has_ended"] is True
    assert story["groups"][0]["state"] == "acked"


async def test_a_report_takes_more_receipts_than_one_message_holds(api):
    await report(api, await pulled(api, 200), "failed")
    assert await lag(api) == 0


async def test_a_failure_has_its_error_and_its_worker(api):
    error = {"reason": "no", "error_type": "E", "error_place": "a.js:1", "traceback": "at a"}
    await report(api, await pulled(api), "failed", worker={"host": "h", "pid": 7}, **error)
    [failure] = (await outcome(api))["failures"]
    assert failure.items() >= error.items()
    assert failure["worker"]["pid"] == 7


async def test_a_repeated_report_changes_nothing(api):
    events = await pulled(api)
    for _ in range(2):
        await report(api, events, "failed", reason="no")
    assert len((await outcome(api))["failures"]) == 1


async def test_the_largest_result_is_stored(api):
    text = "x" * (MAX_RESULT_BYTES - 2)
    await report(api, await pulled(api), "succeeded", result=text)
    assert (await outcome(api))["result"] == text


@pytest.mark.parametrize(
    ("count", "ending", "fields", "problem"),
    [
        (1, "succeeded", {"result": "x" * MAX_RESULT_BYTES}, "the limit is 1048576: store"),
        (2, "succeeded", {"result": 1}, "give one receipt"),
        (1, "failed", {"result": 1}, "a result needs"),
        (1, "succeeded", {"reason": "why"}, "needs another status"),
        (1, "lost", {}, "status"),
    ],
)
async def test_a_bad_report_leaves_its_events_open(api, count, ending, fields, problem):
    refusal = await report(api, await pulled(api, count), ending, 400, **fields)
    assert problem in refusal["detail"]
    assert (await outcome(api))["status"] == "running"


@pytest.mark.long
@everywhere
async def test_progress_is_shown_while_its_attempt_runs(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        events = await pulled(api)
        await settle(api, "progress", events, progress={"rows": 5})
        assert (await outcome(api))["progress"] == {"rows": 5}
        [row] = await api.pages(G + "/events", status="running")
        assert row["outcome"]["progress"] == {"rows": 5}
        await settle(api, "release", events, started=True)
        assert (await outcome(api))["progress"] is None


async def test_large_progress_is_refused(api):
    refusal = await settle(api, "progress", await pulled(api), 400, progress="x" * 5000)
    assert f"the limit is {MAX_PROGRESS_BYTES}" in refusal["detail"]


@pytest.fixture
async def mixed(api):
    """The jobs e0 to e3, which have succeeded, have failed, are ignored and run."""
    for event, ending in zip(
        await pulled(api, 4), ["succeeded", "failed", "ignored"], strict=False
    ):
        await report(api, [event], ending)
    return api


async def test_a_group_lists_its_jobs_by_status(mixed):
    assert ids(await mixed.pages(G + "/events", status="failed,running")) == ["e1", "e3"]


async def test_a_replay_selects_by_status(mixed):
    rows = await mixed.pages("/topics/t/replay", by="fired", status="ignored,running")
    assert [row["status"] for row in rows] == ["ignored", "running"]


async def test_the_table_of_jobs_counts_statuses(mixed):
    [row] = (await mixed.get("/topics/t/tasks"))["tasks"]
    assert row["statuses"] == {"succeeded": 1, "failed": 1, "ignored": 1, "running": 1}


@pytest.mark.parametrize(
    "path",
    [
        G + "/events?status=succeeded",
        G + "/events?status=",
        G + "/events?status=failed&state=running",
        "/topics/t/replay?by=fired&status=fine",
        "/topics/t/replay?status=failed",
        STORY + "?message_id=e0&wait=61s",
    ],
)
async def test_a_bad_query_is_refused(api, path):
    await api.get(path, 400)


async def rerun(api, event, status=200):
    place = {name: event[name] for name in ("message_id", "partition", "offset")}
    return await api.post("/topics/t/rerun", status, **place)


async def test_a_rerun_is_the_next_attempt_of_its_job_and_happens_once(api):
    await publish(api, 1, key="k", meta={"n": 2**60, "b": {"base64": "/w=="}}, expires_after=60)
    [event] = await pull(api, wait=5)
    await report(api, [event], "failed")
    assert [(await rerun(api, event))["duplicate"] for _ in range(2)] == [False, True]
    [copy] = await pull(api, limit=2, wait=5)
    assert [copy[name] for name in ("key", "meta", "payload")] == ["k", event["meta"], "x"]
    assert [copy[name] for name in ("message_id", "offset", "attempt")] == ["e0", 0, 2]
    assert copy["expires_ts"] is None


async def test_a_rerun_of_a_retried_letter_has_its_own_headers(api):
    await settle(api, "nack", await pulled(api), dead_letter=True)
    await trio.sleep(1)
    await api.post(LETTERS + "/retry", all=True)
    await report(api, await pull(api, wait=5), "failed")
    await rerun(api, (await api.pages("/topics/t/replay", by="fired"))[-1])
    assert (await pull(api, wait=5))[0]["meta"] == {"task": "mail"}


async def test_a_job_that_has_never_failed_is_not_run_again(api):
    events = await pulled(api)
    await report(api, events, "succeeded")
    await rerun(api, events[0], 409)


async def test_a_rerun_takes_a_dead_letter_off_the_list(api):
    events = await pulled(api)
    await settle(api, "nack", events, dead_letter=True)
    assert (await rerun(api, events[0]))["groups"] == ["g"]
    assert [one["attempt"] for one in await pull(api, limit=2, wait=5)] == [2]
    assert (await api.get(LETTERS))["dead_letters"] == []


async def test_a_pending_event_is_not_run_again(api):
    await rerun(api, (await publish(api, 1, after=60))[0], 404)


async def test_a_failure_has_its_cause_and_its_time(api, node):
    events = await pulled(api)
    await trio.sleep(5)
    await report(api, events, "failed", error_type="KeyError", error_place="a.py:1")
    [row] = await api.pages("/topics/t/replay", by="fired", status="failed")
    assert row["cause"] == "KeyError at a.py:1"
    [row] = (await api.get("/topics/t/tasks"))["tasks"]
    assert row["last_failure_ts"] == pytest.approx(node.now_ms, abs=1000)


async def test_only_running_jobs_are_listed_by_their_duration(api):
    await pulled(api)
    refusal = await api.get(f"{G}/events", 400, order="longest", status="failed")
    assert "order=longest needs" in refusal["detail"]
