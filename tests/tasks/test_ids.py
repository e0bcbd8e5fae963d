"""What a send does with the earlier job of its id: directly, in a transaction, and through the outbox."""

import sqlite3
from contextlib import closing

import pytest
import trio

from chronosdb.client import Conflict, Reject, sync
from chronosdb.client.network.connection import Connection
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table
from chronosdb.tasks import JobFailed, Status, transaction
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded
from tests.support.in_cluster import cluster


@pytest.fixture
def runs():
    return []


@pytest.fixture
def book(jobs, runs):
    """A task whose argument says how it behaves."""

    @jobs.task(backoff=1000, max_backoff=1000, concurrency=1)
    async def book(how: str) -> str:
        runs.append(how)
        if how == "retrying" and runs.count(how) == 1:
            raise OSError
        if how in {"failed", "purged"} or (how == "rerun" and runs.count(how) == 1):
            raise Reject("no room")
        if how in {"running", "stopped"}:
            with trio.CancelScope(shield=True):
                await trio.sleep(20)
            await trio.lowlevel.checkpoint()
        return how

    return book


@pytest.fixture
def sql():
    with closing(sqlite3.connect(":memory:", check_same_thread=False, autocommit=True)) as sql:
        outbox.create_table(sql)
        yield sql


async def relay(db, sql):
    def drain(client):
        own = Relay(client)
        while own.step(Table(adapt(sql))):
            pass

    async with sync.for_threads(db) as client:
        await trio.to_thread.run_sync(drain, client)
    assert sql.execute("select error from chronos_outbox").fetchall() == []


@pytest.fixture(params=["directly", "transaction", "outbox"])
def send(request, db, sql):
    async def send(sender, how):
        if request.param == "directly":
            return await sender.send(how)
        if request.param == "transaction":
            async with db.transaction() as tx:
                return sender.send_in(tx, how)
        job = sender.send_in(sql, how)
        await relay(db, sql)
        return job

    return send


async def reach(db, book, state):
    """Bring a job with the id "a" into a state. A worker must run."""
    sender = book.using(message_id="a")
    if state in {"queued", "withdrawn", "expired", "skipped"}:
        await db.pause_group(book.topic, "tasks")
    if state in {"pending", "cancelled"}:
        sender = sender.using(after=50)
    if state == "expired":
        sender = sender.using(expires_after=0.5)
    await trio.sleep(1)
    job = await sender.send(state)
    await trio.sleep(1)
    if state in {"cancelled", "withdrawn", "stopped"}:
        assert await job.cancel()
    if state == "purged":
        assert await db.dlq.purge(book.topic) == 1
    if state == "rerun":
        await db.pause_group(book.topic, "tasks")
        await trio.sleep(1)
        assert await db.dlq.retry(book.topic) == 1
    if state == "skipped":
        await db.reset_group(book.topic, "tasks", to="latest", force=True)
    return job


@pytest.mark.parametrize("state", ["pending", "queued", "retrying", "rerun"])
async def test_a_replacement_cancels_a_job_that_waits(jobs, db, book, send, *, runs, state):
    async with jobs.running(db):
        first = await reach(db, book, state)
        second = await send(book.using(message_id="a", replace=True), "new")
        await db.resume_group(book.topic, "tasks")
        assert await second.result() == "new"
        assert (await first.status()).state == "cancelled"
    assert runs == [state] * (state in {"retrying", "rerun"}) + ["new"]


@pytest.mark.parametrize("state", ["pending", "queued", "retrying", "rerun"])
async def test_a_keep_names_a_job_that_waits(jobs, db, book, send, *, runs, state):
    async with jobs.running(db):
        await reach(db, book, state)
        async with db.consume(book.topic, group="audit") as audit:  # Only the task's group counts.
            if state != "pending":
                await (await audit.receive(1)).ack()
        second = await send(book.using(message_id="a", if_pending="keep"), "new")
        await db.resume_group(book.topic, "tasks")
        assert await second.result() == state
    assert "new" not in runs


@pytest.mark.parametrize("reuse", [{"replace": True}, {"if_pending": "keep"}])
async def test_a_job_that_runs_is_neither_replaced_nor_kept(jobs, db, book, send, reuse):
    async with jobs.running(db):
        first = await reach(db, book, "running")
        second = await send(book.using(message_id="a", **reuse), "new")
        assert [await first.result(), await second.result()] == ["running", "new"]


@pytest.mark.parametrize("reuse", [{"replace": True}, {"if_pending": "keep"}])
async def test_until_due_leaves_a_queued_job_alone(jobs, db, book, send, reuse):
    async with jobs.running(db):
        first = await reach(db, book, "queued")
        second = await send(book.using(message_id="a", until="due", **reuse), "new")
        await db.resume_group(book.topic, "tasks")
        assert [await first.result(), await second.result()] == ["queued", "new"]


@pytest.mark.parametrize(
    "state", ["cancelled", "withdrawn", "stopped", "failed", "purged", "expired", "skipped"]
)
async def test_an_id_is_free_after_any_ending_but_success(jobs, db, book, send, state):
    async with jobs.running(db):
        first = await reach(db, book, state)
        second = await send(book.using(message_id="a"), "new")
        third = await send(book.using(message_id="a"), "new")
        await db.resume_group(book.topic, "tasks")
        assert [await second.result(), await third.result()] == ["new", "new"]
        with pytest.raises(JobFailed):
            await first.result()
    assert len([one async for one in db.replay(book.topic)]) == 2


async def test_the_same_call_runs_again_after_it_has_failed(jobs, db, book, send, runs):
    async with jobs.running(db):
        await reach(db, book, "failed")
        with pytest.raises(JobFailed):
            await (await send(book.using(message_id="a"), "failed")).result()
    assert runs == ["failed", "failed"]


@pytest.mark.parametrize("state", ["queued", "running", "retrying", "rerun", "succeeded"])
async def test_an_id_stays_taken_by_a_job_that_may_succeed(jobs, db, book, send, state):
    async with jobs.running(db):
        await reach(db, book, state)
        second = await send(book.using(message_id="a"), state)
        with pytest.raises(Conflict):
            await (await send(book.using(message_id="a"), "other")).status()
        await db.resume_group(book.topic, "tasks")
        assert await second.result() == state
    assert len([one async for one in db.replay(book.topic)]) == 1


async def test_a_plain_publish_does_not_revive_a_cancelled_job(jobs, db, book):
    async with jobs.running(db):
        await reach(db, book, "withdrawn")
        event = await db.get(book.topic, "a")
        again = await db.publish(book.topic, event.payload, message_id="a", meta=event.meta)
    assert again.duplicate


@pytest.mark.parametrize("options", [{}, {"message_id": "a"}, {"message_id": "a", "replace": True}])
@pytest.mark.parametrize("partitions", [1, 4])
async def test_a_handle_finds_its_job_behind_a_later_one(
    jobs, db, book, send, *, options, partitions
):
    async with jobs.running(db):
        first = await send(book.using(**options), "first")
        await trio.sleep(1)
        later = await book.using(message_id=first.id, replace=True, after="1h").send("later")
        if partitions > 1:
            await db.split_topic(book.topic, partitions)
        assert await first.status() == Status("succeeded", result="first")
        assert not await first.cancel()
        assert await later.status() == Status("waiting")


async def test_a_handle_does_not_take_the_cancelled_job_for_its_own(jobs, db, book, sql):
    async with jobs.running(db):
        await reach(db, book, "cancelled")
        job = book.using(message_id="a").send_in(sql, "cancelled")
        assert await job.status() == Status("waiting")
        await relay(db, sql)
        assert await job.result() == "cancelled"


async def test_one_transaction_cancels_a_job_and_sends_it_again(jobs, db, book):
    async with jobs.running(db):
        await reach(db, book, "pending")
        async with db.transaction() as tx:
            tx.cancel(book.topic, "a")
            job = book.using(message_id="a").send_in(tx, "new")
        assert await job.result() == "new"


@pytest.mark.parametrize("replace", [False, True])
async def test_a_job_that_sends_its_own_id_needs_replace(jobs, db, runs, replace):
    @jobs.task(max_attempts=1)
    async def tick() -> None:
        runs.append(1)
        if len(runs) == 1:
            tick.using(message_id="a", replace=replace).send_in(transaction())

    async with jobs.running(db):
        job = await tick.using(message_id="a").send()
        await trio.sleep(5)
        status = await job.status()
    assert len(runs) == 1 + replace
    assert status.state == ("succeeded" if replace else "failed")
    assert replace or "would store nothing" in status.error


async def test_a_batch_that_the_relay_repeats_sends_no_second_job(jobs, db, book, sql, runs):
    async with jobs.running(db):
        job = book.using(message_id="a").send_in(sql, "failed")
        sql.execute(
            "create trigger crash before delete on chronos_outbox"
            " begin select raise(abort, 'crash'); end"
        )
        with pytest.raises(sqlite3.IntegrityError, match="crash"):
            await relay(db, sql)
        with pytest.raises(JobFailed):
            await job.result()
        sql.execute("drop trigger crash")
        await relay(db, sql)
        await trio.sleep(5)
    assert runs == ["failed"]


@pytest.mark.long
@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_send_that_is_repeated_after_a_failover_stores_no_second_job(
    autojump_clock, jobs, book, runs, in_transaction
):
    async def send(db):
        sender = book.using(message_id="a")
        if not in_transaction:
            await sender.send("failed")
            return
        async with db.transaction() as tx:
            sender.send_in(tx, "failed")

    async with (
        cluster(autojump_clock, "n1", "n2", "n3") as nodes,
        nodes.library("worker") as own,
        jobs.running(own),
        nodes.library("sender", timeout_s=60) as db,
        jobs.running(db, worker=False),
    ):
        await (await book.send("first")).result()
        async with db.transaction() as tx:
            book.send_in(tx, "second")
        async with trio.open_nursery() as nursery:
            for name in "n1", "n2", "n3":
                nodes.hosts.cut(name, "sender")
            nursery.start_soon(send, db)
            await trio.sleep(2)
            assert runs == ["first", "second", "failed"]
            await nodes[(await nodes.wait_for_leaders(book.topic)).leaders[0]].kill()
            await trio.sleep(15)
            nodes.hosts.heal()
        await trio.sleep(10)
    assert runs == ["first", "second", "failed"]


async def send_twice(db, sender, how):
    for _ in range(2):
        async with db.transaction(id="same") as tx:
            job = sender.send_in(tx, how)
        await trio.sleep(1)
    return job


@pytest.mark.parametrize("options", [{}, {"message_id": "a", "replace": True}], ids=str)
async def test_the_job_of_a_repeated_transaction_says_that_it_was_not_stored(
    jobs, db, book, options
):
    async with jobs.running(db):
        job = await send_twice(db, book.using(**options), "new")
        for call in (job.status, job.result, job.cancel):
            with pytest.raises(Conflict, match="repeats an earlier one"):
                await call()


@pytest.mark.parametrize("state", ["succeeded", "failed", "running"])
async def test_a_repeated_transaction_names_the_first_job_by_its_id(jobs, db, book, state):
    async with jobs.running(db):
        job = await send_twice(db, book.using(message_id="a"), state)
        assert (await job.status()).state == state


async def test_a_commit_that_the_client_repeats_keeps_its_job(jobs, db, book, monkeypatch):
    async def lose_response(self, request):
        response = await call(self, request)
        if isinstance(request, m.Transact) and not response.duplicate:
            raise Overloaded("the response was lost")
        return response

    call = Connection.call
    monkeypatch.setattr(Connection, "call", lose_response)
    async with jobs.running(db):
        async with db.transaction(id="same") as tx:
            job = book.send_in(tx, "new")
        assert tx.duplicate
        assert await job.result() == "new"
