"""Over HTTP, a job has a status, a result and progress."""

import pytest

from chronosdb.wire.limits import MAX_PROGRESS_BYTES, MAX_RESULT_BYTES
from chronosdb.wire.statuses import ENDINGS
from tests.node.frontends.http.support import STORY, G, lag, pulled, report, settle
from tests.support.http_api import everywhere, ids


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
    assert [(row["status"], row["outcome"]) for row in rows] == [
        ("ignored", "finished"),
        ("running", "unfinished"),
    ]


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
