"""What a running job can do, and through which client a sender sends."""

import asyncio
import pickle
from contextlib import nullcontext
from contextvars import copy_context

import pytest
import trio

from chronosdb.client import Reject
from chronosdb.tasks import Status, Tasks, progress, transaction
from tests.tasks.sent_values import task_of


@Tasks("pickled").task
def square(number: int) -> int:
    return number * number


def test_a_task_is_pickled_by_its_name():
    assert pickle.loads(pickle.dumps(square)) is square


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_transaction_is_refused_after_its_task_has_returned(jobs, db, is_async):
    contexts = []

    def in_thread() -> None:
        contexts.append(copy_context())

    async def on_loop() -> None:
        in_thread()

    task = jobs.task(on_loop if is_async else in_thread)
    async with jobs.running(db):
        await (await task.send()).result()
        with pytest.raises(RuntimeError, match="task has returned"):
            contexts[0].run(transaction)


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("fails", [True, False])
async def test_a_kept_transaction_takes_no_job_after_its_end(jobs, db, is_async, fails):
    kept = []

    def in_thread() -> None:
        kept.append(transaction())
        if fails:
            raise Reject

    async def on_loop() -> None:
        in_thread()

    task = jobs.task(on_loop if is_async else in_thread)
    async with jobs.running(db):
        await db.wait(task.topic, (await task.send()).id)
        with pytest.raises(RuntimeError, match="has ended"):
            task.send_in(kept[0])


async def test_a_thread_of_an_async_task_shows_progress(jobs, db):
    @jobs.task
    async def export() -> None:
        await trio.to_thread.run_sync(progress, 50)
        reported.set()
        await trio.sleep(10)

    reported = trio.Event()
    async with jobs.running(db):
        job = await export.send()
        await reported.wait()
        await trio.sleep(1)
        assert await job.status() == Status("running", progress=50)


@pytest.mark.parametrize("is_enclosed", [True, False])
async def test_a_later_block_is_not_used_by_other_callers(jobs, db, chronos_broker, is_enclosed):
    async def hold(client, task_status):
        async with jobs.running(client, worker=False):
            task_status.started(jobs.db)
            await trio.sleep_forever()

    async with chronos_broker.connect() as other, trio.open_nursery() as nursery:
        if not is_enclosed:
            await nursery.start(hold, db)
        async with jobs.running(db, worker=False) if is_enclosed else nullcontext():
            assert await nursery.start(hold, other) is other
            assert jobs.db is db
        nursery.cancel_scope.cancel()


async def test_a_send_on_another_event_loop_is_refused_at_once(jobs, db):
    echo = task_of(int, int, jobs)
    async with jobs.running(db, worker=False):
        with pytest.raises(RuntimeError, match="another event loop: use the _sync methods"):
            await trio.to_thread.run_sync(asyncio.run, echo.send(1))


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_job_sends_a_task_of_another_application(jobs, db, monkeypatch, is_async):
    monkeypatch.delenv("CHRONOS_SERVER", raising=False)
    mail = task_of(int, int, Tasks("mail"))

    def in_thread() -> str:
        return mail.send_sync(7).id

    async def on_loop() -> str:
        return (await mail.send(7)).id

    task = jobs.task(on_loop if is_async else in_thread)
    async with jobs.running(db):
        sent = await (await task.send()).result()
    assert (await db.get("mail.work", sent)).json() == {"value": 7}


@pytest.mark.long
def test_an_application_with_its_own_server_borrows_no_client(jobs, chronos_node):
    other = Tasks("mail")
    mail = task_of(int, int, other)

    async def send():
        async with jobs.running(chronos_node.address, worker=False):
            assert other.db_sync is chosen
            await mail.send(1)

    chosen = other.connect_sync(chronos_node.address)
    with chosen, pytest.raises(RuntimeError, match="not connected"):
        asyncio.run(send())
