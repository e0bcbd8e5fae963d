"""Callers that gather the results of many jobs share requests, and each gets its own job's."""

import pytest
import trio

from chronosdb.client import Reject
from chronosdb.node.fired.stories import Stories
from chronosdb.tasks import JobFailed

COUNT = 40


@pytest.fixture
def echo(jobs):
    @jobs.task
    async def echo(text: str | None, size: int = 1) -> str | None:
        if text == "fail":
            raise Reject("no")
        await trio.sleep(100 * (text == "slow"))
        return text and text * size

    return echo


async def gather(sent):
    found = ["gone"] * len(sent)

    async def read(at):
        try:
            found[at] = await sent[at].result()
        except JobFailed as failure:
            found[at] = failure.state

    async with trio.open_nursery() as nursery:
        for at in range(len(sent)):
            nursery.start_soon(read, at)
    return found


async def test_the_results_of_ended_jobs_need_no_stories(jobs, db, echo, monkeypatch):
    texts = [None, *map(str, range(COUNT))]
    async with jobs.running(db):
        sent = [await echo.send(text) for text in texts]
        await trio.sleep(5)
        monkeypatch.delattr(Stories, "story")
        assert await gather(sent) == texts


async def test_jobs_that_have_not_succeeded_get_their_own_ends(jobs, db, echo):
    async with jobs.running(db):
        sent = [await echo.send(text) for text in ["fail", "slow", *["ok"] * COUNT]]
        sent.append(await echo.using(key="ann").send("erased"))
        await trio.sleep(5)
        await db.erase(echo.topic, key="ann")
        assert await gather(sent) == ["failed", "slow", *["ok"] * COUNT, "unknown"]


@pytest.mark.long
async def test_results_that_do_not_fit_into_one_response_all_arrive(jobs, db, echo):
    texts = [chr(ord("a") + n) for n in range(20)]
    async with jobs.running(db):
        sent = [await echo.send(text, 900_000) for text in texts]
        await trio.sleep(5)
        assert await gather(sent) == [text * 900_000 for text in texts]


async def test_a_handle_gets_no_result_of_a_job_that_has_taken_its_offset(jobs, db, echo):
    async with jobs.running(db):
        sent = [await echo.send("old") for _ in range(COUNT)]
    await db.delete_topic(echo.topic)
    async with jobs.running(db):
        for _ in range(COUNT):
            await echo.send("new")
        await trio.sleep(5)
        assert await gather(sent) == ["unknown"] * COUNT
