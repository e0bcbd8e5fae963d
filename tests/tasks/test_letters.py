"""What a dead letter does once its job's id was sent again, or its job was deleted (I47)."""

import pytest
import trio

from chronosdb.client import Conflict, InvalidArgument, NotFound, Reject
from chronosdb.node.fired.dead_letters import DeadLetters
from tests.support.http_api import Api
from tests.support.in_process import broker

HOUR_MS = 3_600_000


@pytest.fixture
async def node(clock):
    async with broker(clock) as node:
        yield node


@pytest.fixture
async def db(node):
    async with node.library() as db:
        yield db


@pytest.fixture
def runs():
    return []


@pytest.fixture
def book(jobs, runs):
    @jobs.task
    async def book(room: str) -> str:
        runs.append(room)
        if room.startswith("bad") and runs.count(room) == 1:
            raise Reject("no room")
        return room

    return book


async def fail(book, room="bad", name="a", **options):
    job = await book.using(message_id=name, **options).send(room)
    await trio.sleep(1)
    assert (await job.status()).state == "failed"
    return job


async def letters(db, book):
    return [one.message_id async for one in db.dlq.list(book.topic)]


async def run_again(node, db, book, how):
    """Return how many jobs a call has run again."""
    path = f"/topics/{book.topic}"
    if how == "http rerun":
        place = {"message_id": "a", "partition": 0, "offset": 0}
        count = len((await Api(node).post(f"{path}/rerun", **place))["groups"])
    elif how == "http retry":
        count = (await Api(node).post(f"{path}/dead-letters/retry", all=True))["count"]
    else:
        count = await getattr(db.dlq, how)(book.topic)
    await trio.sleep(1)
    return count


async def outlast(node, jobs, db, book, *rooms, **options):
    """Let some jobs with the id "a" fail, and have retention delete them."""
    async with jobs.running(db):
        await db.update_topic(book.topic, dedup_window_ms=HOUR_MS, retention_ms=HOUR_MS)
        for room in rooms:
            job = await fail(book, room, **options)
    for _ in range(3):
        await node.advance(2 * HOUR_MS)
        await db.publish(book.topic, b"", after="1000d")
        await node.wait(1000)
    async with jobs.running(db, worker=False):
        with pytest.raises(NotFound):
            await job.status()


@pytest.mark.parametrize("how", ["retry", "redrive", "http retry", "http rerun"])
@pytest.mark.parametrize("options", [{}, {"after": 50}, {"replace": True}], ids=str)
async def test_a_later_send_supersedes_a_failed_job(node, jobs, db, book, *, runs, how, options):
    async with jobs.running(db):
        first = await fail(book)
        second = await book.using(message_id="a", **options).send("good")
        await trio.sleep(1)
        assert await run_again(node, db, book, how) == 0
        assert await second.result() == "good"
        assert (await first.status()).state == "retried"
    assert runs == ["bad", "good"]
    assert await letters(db, book) == []


async def test_only_the_last_failed_job_of_each_id_runs_again(node, jobs, db, book, runs):
    async with jobs.running(db):
        for room, name in (("bad 1", "a"), ("bad 2", "b"), ("bad 3", "a")):
            await fail(book, room, name)
        assert await run_again(node, db, book, "retry") == 2
    assert sorted(runs[3:]) == ["bad 2", "bad 3"]


async def test_the_letter_of_a_superseded_job_can_be_purged(jobs, db, book):
    async with jobs.running(db):
        first = await fail(book)
        await book.using(message_id="a").send("good")
        assert await db.dlq.purge(book.topic) == 1
        assert (await first.status()).state == "purged"


@pytest.mark.long
@pytest.mark.parametrize("how", ["retry", "http retry"])
async def test_a_deleted_job_that_runs_again_is_awaited_by_its_id(node, jobs, db, book, how):
    await outlast(node, jobs, db, book, "bad")
    assert await run_again(node, db, book, how) == 1
    async with jobs.running(db, worker=False):
        assert (await book.job("a").status()).state == "waiting"
    async with jobs.running(db):
        assert await book.job("a").result(30) == "bad"


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"expires_after": 600}], ids=str)
async def test_a_deleted_job_that_runs_again_has_its_id(node, jobs, db, book, *, runs, options):
    await outlast(node, jobs, db, book, "bad", **options)
    await db.dlq.retry(book.topic)
    sender = book.using(message_id="a", **options)
    async with jobs.running(db):
        assert (await sender.send("bad")).duplicate
        with pytest.raises(Conflict):
            await sender.send("other")
        await trio.sleep(30)
    assert runs == ["bad", "bad"]


@pytest.mark.long
@pytest.mark.parametrize("how", ["cancel", "replace"])
async def test_a_deleted_job_that_runs_again_can_be_ended(node, jobs, db, book, *, runs, how):
    await outlast(node, jobs, db, book, "bad")
    await db.dlq.retry(book.topic)
    async with jobs.running(db, worker=False):
        job = book.job("a")
        await job.status()
        await (
            job.cancel() if how == "cancel" else book.using(message_id="a", replace=True).send("")
        )
        assert (await job.status()).state == "cancelled"
    async with jobs.running(db):
        await trio.sleep(30)
    assert runs.count("bad") == 1


@pytest.mark.long
async def test_a_deleted_job_runs_again_only_in_its_group(node, jobs, db, book):
    await outlast(node, jobs, db, book, "bad")
    await db.dlq.retry(book.topic)
    async with db.consume(book.topic, group="audit") as events:
        assert await events.receive(1) is None


@pytest.mark.long
@pytest.mark.parametrize("later", ["bad 2", "good"])
async def test_a_deleted_job_is_superseded_too(node, jobs, db, book, *, runs, later):
    await outlast(node, jobs, db, book, "bad", *[later] * (later != "good"))
    async with jobs.running(db):
        if later == "good":
            await book.using(message_id="a").send(later)
        await db.dlq.retry(book.topic)
        await trio.sleep(30)
        assert await book.job("a").result() == later
    assert runs.count("bad") == 1
    assert await letters(db, book) == []


@pytest.mark.long
@pytest.mark.parametrize("how", ["retry", "redrive", "purge"])
async def test_an_interrupted_retry_runs_a_deleted_job_once(node, jobs, db, book, *, runs, how):
    async def interrupt(*_):
        raise InvalidArgument("interrupted")

    await outlast(node, jobs, db, book, "bad")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeadLetters, "_finish", interrupt)
        with pytest.raises(InvalidArgument):
            await db.dlq.retry(book.topic)
    assert await run_again(node, db, book, how) == (how == "retry")
    async with jobs.running(db):
        await trio.sleep(30)
    assert runs == ["bad", "bad"]
