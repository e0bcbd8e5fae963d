"""However a handler ends, it leaves behind what the same code leaves as a plain asyncio task (I37)."""

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from chronosdb.client import Event, Reject, Worker, connect
from tests.contrib import handler_bodies as bodies
from tests.contrib.celery_brokers import redis_server

#: The cases in which a call ends by itself, and those in which something ends it.
ENDINGS = ("returns", "raises", "stop", "timeout", "grace", "worker cancelled", "task cancelled")
#: Each body, and the fixture that gives it its server.
BODIES = {
    bodies.redis_lock: "redis_url",
    bodies.psycopg_transaction: "postgresql",
    bodies.sqlalchemy_transaction: "postgresql",
    bodies.httpx_requests: None,
    bodies.subprocess: None,
    bodies.task_group: None,
    bodies.anyio_task_group: None,
    bodies.cleanup_beside_subtask: None,
    bodies.subtask_and_thread: None,
    bodies.subtask_and_shield: None,
    bodies.subtask_in_generator: None,
    bodies.anyio_process: None,
    bodies.process_in_subtask: None,
    bodies.process_in_awaited_task: None,
    bodies.awaited_task: None,
    bodies.own_timeouts: None,
    bodies.thread: None,
    bodies.async_generators: None,
}
_numbers = count()


class Call:
    """One call of a body."""

    def __init__(self, work, ending):
        self.work = work
        self.ending = ending
        self.blocked = asyncio.Event()
        self.ended = asyncio.Event()
        self.task = None
        #: The name of the exception that the body ended with.
        self.error = None

    async def run(self):
        self.task = asyncio.current_task()
        try:
            await self.work(self)
        except BaseException as error:
            self.error = type(error).__name__
            raise
        finally:
            self.ended.set()

    async def block(self, wait):
        if self.ending == "raises":
            raise ValueError("the work failed")
        if self.ending != "returns":
            # Later, so that a request has usually reached its server.
            asyncio.get_running_loop().call_later(0.05, self.blocked.set)
            await wait()


async def as_plain_task(call):
    deadline = asyncio.timeout(None)

    async def run():
        async with deadline:
            await call.run()

    task = asyncio.create_task(run())
    if call.ending not in {"returns", "raises"}:
        await call.blocked.wait()
        deadline.reschedule(0) if call.ending == "timeout" else task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.exception()
    call.task = None


async def in_worker(call, *, db, has_middleware, is_free):
    """Handle one event, and return what `is_free` gives. The worker still runs then, if it can."""
    topic = f"twin{next(_numbers)}"
    await db.create_topic(topic, max_attempts=1)
    await db.publish(topic, b"", message_id="job")
    worker = Worker(grace=0)
    worker.handler(topic, group="g", timeout=3600)(call.run)
    if has_middleware:
        worker.middleware(_pass_through)
    running = asyncio.create_task(worker.run(db, signals=False))
    if call.ending not in {"returns", "raises"}:
        await call.blocked.wait()
    match call.ending:
        case "stop":
            await db.cancel(topic, "job", running=True)
        case "timeout":
            _skip_to_timeout(worker)
        case "grace":
            worker.stop()
        case "worker cancelled":
            running.cancel()
        case "task cancelled":
            call.task.cancel()
    await call.ended.wait()
    call.task = None
    try:
        return await _comes_true(is_free)
    finally:
        worker.stop()
        await asyncio.wait([running])
        assert running.cancelled() or running.result() is None


def _skip_to_timeout(worker):
    """Do what the timer does at the deadline. A short timeout could strike before the body waits."""
    [consumer] = worker._supervisors[0]._consumers
    [slot] = consumer._running
    slot.expire(asyncio.get_running_loop().time())


async def _pass_through(_job, call_next):
    await call_next()


async def _comes_true(condition):
    with suppress(TimeoutError):
        async with asyncio.timeout(20):
            while not await condition():  # noqa: ASYNC110 - servers report no such event
                await asyncio.sleep(0.01)
            return True
    return False


async def compare(server, body, ending):
    """Return the exception and the state of a plain task, a worker, and one with middleware."""

    async def plain():
        async with body() as (work, is_free):
            await as_plain_task(call := Call(work, ending))
            return call.error, await _comes_true(is_free)

    async def handled(*, has_middleware):
        async with connect(server, timeout=60) as db, body() as (work, is_free):
            call = Call(work, ending)
            state = await in_worker(call, db=db, has_middleware=has_middleware, is_free=is_free)
            return call.error, state

    twins = plain(), handled(has_middleware=False), handled(has_middleware=True)
    return await asyncio.gather(*twins)


@pytest.fixture
def redis_url(tmp_path):
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    with redis_server(tmp_path) as url:
        yield url


@pytest.mark.long
@pytest.mark.parametrize("loop", ["asyncio", pytest.param("uvloop", marks=pytest.mark.long)])
@pytest.mark.parametrize("body", BODIES, ids=lambda body: body.__name__)
def test_a_handler_leaves_what_a_plain_task_leaves(server, request, body, loop):
    if needs := BODIES[body]:
        body = partial(body, request.getfixturevalue(needs))

    async def table():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(6 * len(ENDINGS)))
        async with asyncio.timeout(200):
            rows = await asyncio.gather(*(compare(server, body, ending) for ending in ENDINGS))
        return dict(zip(ENDINGS, rows, strict=True))

    with asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner:
        rows = runner.run(table())
    assert rows == {ending: [(row[0][0], True)] * 3 for ending, row in rows.items()}


@pytest.mark.long
def test_a_job_does_not_commit_the_scoped_session_of_a_failed_one(server, postgresql):
    url = postgresql.replace("postgresql:", "postgresql+asyncpg:")
    engine = create_async_engine(url)
    session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    worker = Worker()
    sessions = []

    @worker.handler("scoped", group="g")
    async def handle(customer: str):
        sessions.append(session())
        await session.execute(text("INSERT INTO scoped VALUES (:one)"), {"one": customer})
        if customer == "declined":
            raise Reject(customer)
        await session.commit()

    async def main():
        async with connect(server, timeout=60) as db:
            await db.create_topic("scoped")
            async with engine.begin() as sql:
                await sql.execute(text("CREATE TABLE scoped (customer text)"))
            await db.publish_many("scoped", [Event(payload=b"declined"), Event(payload=b"ann")])
            await worker.run(db, signals=False, max_events=2)
        rows = list(await sessions[-1].scalars(text("SELECT customer FROM scoped")))
        for one in sessions:
            await one.close()
        await engine.dispose()
        return rows

    assert asyncio.run(main()) == ["ann"]
