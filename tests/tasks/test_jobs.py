"""Sending a job, following it, and each way in which it can end."""

import datetime as dt
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from typing import Annotated

import pydantic
import pytest
import trio
import trio.lowlevel

from chronosdb.client import Conflict, Delivery, InvalidArgument, NotFound, Reject
from chronosdb.tasks import JobFailed, JobTimeout, Status, current_event, progress, transaction


@dataclass
class Point:
    x: int
    when: dt.date


class Order(pydantic.BaseModel):
    cents: Annotated[int, pydantic.Field(gt=0)]


@pytest.fixture
def double(jobs):
    @jobs.task
    async def double(number: int) -> int:
        return 2 * number

    return double


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (str, '"b1"'),
        (bytes, b"\xff"),
        (int | None, None),
        (bool, False),
        (set[int], {1, 2}),
        (list[Point], [Point(1, dt.date(2030, 1, 2))]),
        (Order, Order(cents=1)),
    ],
)
@pytest.mark.parametrize("is_async", [True, False])
async def test_arguments_and_results_keep_their_types(jobs, db, kind, value, is_async):
    got = []

    def in_thread(given: kind) -> kind:
        got.append(given)
        return given

    async def on_loop(given: kind) -> kind:
        return in_thread(given)

    echo = jobs.task(on_loop if is_async else in_thread)
    async with jobs.running(db):
        assert await (await echo.send(value)).result() == value
    assert got == [value]


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ((), TypeError, "missing a required argument: 'number'"),
        ((1, 2), TypeError, "too many"),
        (("1",), InvalidArgument, "'number' does not fit: Expected `int`"),
        ((object(),), InvalidArgument, "type object is unsupported"),
    ],
)
async def test_a_wrong_argument_fails_at_the_sender(jobs, db, double, *, arguments, error, text):
    async with jobs.running(db, worker=False):
        with pytest.raises(error, match=f"cannot send double: .*{text}"):
            await double.send(*arguments)
    assert [one async for one in db.replay("app.double")] == []


async def test_any_producer_can_send_a_job(jobs, db, double):
    async with jobs.running(db):
        await db.publish("app.double", '{"number": 4}', message_id="a")
        assert await double.job("a").result() == 8


@pytest.mark.parametrize("payload", [b"4", b"{}", b'{"number": "x"}', b"\xff"])
async def test_undecodable_arguments_fail_at_once(jobs, db, double, payload):
    async with jobs.running(db):
        await db.publish("app.double", payload, message_id="a")
        with pytest.raises(JobFailed, match="cannot decode the arguments"):
            await double.job("a").result(timeout=1)


async def test_a_job_names_its_task(jobs, db, double):
    async with jobs.running(db, worker=False):
        job = await double.using(meta={"tenant": "t"}).send(1)
    assert (await db.get("app.double", job.id)).meta == {"tenant": "t", "task": "double"}


async def test_a_direct_call_runs_the_function(jobs):
    @jobs.task
    async def step() -> int:
        await progress(1)
        return 7

    assert await step() == 7


async def test_a_task_without_a_result_stores_none(jobs, db):
    @jobs.task
    async def quiet() -> None:
        return 5

    async with jobs.running(db):
        assert await (job := await quiet.send()).result() is None
    assert (await db.story("app.quiet", job.id)).of("tasks").result_bytes == 0


@pytest.mark.parametrize("value", [object(), "x" * 2**20], ids=["no JSON", "too large"])
async def test_a_result_that_cannot_be_stored_fails_without_a_second_run(jobs, db, value):
    runs = []

    @jobs.task
    async def make():
        runs.append(1)
        return value

    async with jobs.running(db):
        with pytest.raises(JobFailed, match="the task has run, but the result"):
            await (await make.send()).result()
        await trio.sleep(100)
    assert runs == [1]


async def test_a_result_of_the_wrong_type_fails_its_job(jobs, db):
    @jobs.task
    async def count() -> int:
        return None

    async with jobs.running(db):
        with pytest.raises(JobFailed, match="does not fit its type"):
            await (await count.send()).result(timeout=1)


@pytest.mark.parametrize(("text", "data"), [(b"ab", b"ab"), ("abcd", "abcd")])
async def test_text_and_bytes_are_not_taken_for_each_other(jobs, db, text, data):
    @jobs.task
    async def store(text: str, data: bytes): ...

    async with jobs.running(db):
        with pytest.raises(InvalidArgument, match="would arrive as"):
            await store.send(text, data)


async def test_a_taken_id_in_a_transaction_does_not_show_the_other_jobs_result(jobs, db, double):
    async with jobs.running(db):
        await (await double.using(message_id="a").send(1)).result()
        async with db.transaction() as tx:
            job = double.using(message_id="a").send_in(tx, 2)
        with pytest.raises(Conflict, match="other arguments"):
            await job.result()


async def test_only_the_first_cancel_finds_the_job_unfinished(jobs, db, double):
    async with jobs.running(db):
        await double.using(message_id="a", after=5).send(1)
        assert [await double.job("a").cancel() for _ in range(2)] == [True, False]


async def test_a_status_follows_its_job(jobs, db):
    @jobs.task(backoff=10)
    async def export() -> str:
        await progress(current_event().attempt)
        await trio.sleep(2)
        if current_event().attempt == 1:
            raise OSError("full")
        return "done"

    async with jobs.running(db):
        job = await export.using(after=1).send()
        seen = [await job.status()]
        for pause_s in 2, 2, 20:
            await trio.sleep(pause_s)
            seen.append(await job.status())
    assert seen == [
        Status("waiting"),
        Status("running", progress=1),
        Status("retrying", error="OSError: full"),
        Status("succeeded", result="done"),
    ]


ENDINGS = {
    "cancelled": lambda _db, task: task.job("a", key="k").cancel(),
    "replaced": lambda _db, task: task.using(message_id="a", key="k", replace=True).send(2),
    "expired": lambda db, _task: db.ping(),
    "erased": lambda db, _task: db.erase("app.double", key="k"),
    "deleted": lambda db, _task: db.delete_topic("app.double"),
}


@pytest.mark.parametrize(
    ("ending", "state"),
    [
        ("cancelled", "cancelled"),
        ("replaced", "cancelled"),
        ("expired", "expired"),
        ("erased", "unknown"),
        ("deleted", "unknown"),
    ],
)
async def test_every_ending_ends_the_wait(jobs, db, double, ending, state):
    async def end():
        await trio.sleep(1)
        await ENDINGS[ending](db, double)

    async with jobs.running(db, worker=False), trio.open_nursery() as nursery:
        job = await double.using(message_id="a", key="k", after=5, expires_after=5).send(1)
        nursery.start_soon(end)
        with pytest.raises(JobFailed) as failure:
            await job.result(timeout=20)
    assert failure.value.state == state


async def test_a_timeout_of_zero_asks_once(jobs, db, double):
    async with jobs.running(db):
        job = await double.using(after=10).send(1)
        with pytest.raises(JobTimeout):
            await job.result(timeout=0)
        await job.result()
        assert await double.job(job.id).result(timeout=0) == 2


async def test_a_timeout_of_zero_shows_another_ending(jobs, db, double):
    async with jobs.running(db):
        job = await double.using(after=10).send(1)
        await job.cancel()
        with pytest.raises(JobFailed, match="cancelled"):
            await job.result(timeout=0)
        with pytest.raises(NotFound, match="never published"):
            await db.wait(job.topic, "other", timeout=0)


@pytest.mark.parametrize("place", [(0,), (0, 0, 0), 0, "00"])
async def test_a_place_must_be_a_pair(db, place):
    with pytest.raises(InvalidArgument, match="pair"):
        await db.wait("t", "a", place=place)


async def test_a_wait_can_time_out_and_begin_again(jobs, db, double):
    async with jobs.running(db):
        job = await double.using(after=10).send(1)
        with pytest.raises(JobTimeout):
            await job.result(timeout=1)
        assert await job.result() == 2


async def test_a_wait_outlasts_a_crash(jobs, db, double, chronos_broker):
    async def crash():
        await trio.sleep(1)
        await chronos_broker.crash()
        await trio.sleep(60)
        await chronos_broker.restart()

    async with jobs.running(db), trio.open_nursery() as nursery:
        job = await double.using(after=10).send(1)
        nursery.start_soon(crash)
        assert await job.result() == 2


async def test_a_handle_outlasts_a_split(jobs, db, double):
    async with jobs.running(db):
        sent = [await double.using(message_id=f"{n}", after=60).send(n) for n in range(4)]
        await db.split_topic("app.double", 4)
        assert [(await job.status()).state for job in sent] == ["waiting"] * 4
        assert [await job.result() for job in sent] == [0, 2, 4, 6]


async def test_a_handle_outlasts_a_split_and_a_later_job_of_its_id(jobs, db, double):
    async with jobs.running(db):
        sent = [await double.using(message_id=f"{n}").send(n) for n in range(4)]
        await trio.sleep(1)
        for n in range(4):
            await double.using(message_id=f"{n}", after="1h", replace=True).send(9)
        await db.split_topic("app.double", 4)
        assert [(await job.status()).result for job in sent] == [0, 2, 4, 6]


async def test_the_sender_can_tell_a_repeated_id(jobs, db, double):
    async with jobs.running(db):
        first = await double.using(message_id="a").send(1)
        await first.result()
        again = await double.using(message_id="a").send(1)
    assert not first.duplicate
    assert again.duplicate


@pytest.mark.parametrize("reuse", [{"replace": True}, {"if_pending": "keep"}])
async def test_a_reused_id_never_shows_the_earlier_result(jobs, db, double, reuse):
    async with jobs.running(db):
        first = await double.using(message_id="a").send(1)
        await first.result()
        await trio.sleep(1)
        async with db.transaction() as tx:
            second = double.using(message_id="a", **reuse).send_in(tx, 2)
            assert await second.status() == Status("waiting")
        assert [await second.result(), await first.result()] == [4, 2]


async def test_an_ended_job_does_not_cancel_its_successor(jobs, db, double):
    async with jobs.running(db):
        first = await double.using(message_id="a", after=5).send(1)
        second = await double.using(message_id="a", after=5, replace=True).send(2)
        assert not await first.cancel()
        assert await second.result() == 4


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("partitions", [1, 4])
async def test_a_running_job_does_not_cancel_its_successor(jobs, db, key, partitions):
    @jobs.task
    async def export(version: int) -> int:
        await trio.sleep(100 if version == 1 else 0)
        return version

    async with jobs.running(db):
        senders = [export.using(message_id=f"{n}", key=key, replace=True) for n in range(4)]
        first = [await sender.send(1) for sender in senders]
        await trio.sleep(1)
        second = [await sender.using(after=50).send(2) for sender in senders]
        if partitions > 1:
            await db.split_topic("app.export", partitions)
        assert [await job.cancel() for job in first] == [True] * 4
        assert [await job.result() for job in second] == [2] * 4
        assert [(await job.status()).state for job in first] == ["cancelled"] * 4


async def test_a_handle_by_id_stays_with_the_job_that_it_has_found(jobs, db, double):
    async with jobs.running(db):
        await double.using(message_id="a").send(1)
        job = double.job("a")
        assert await job.result() == 2
        later = await double.using(message_id="a", after=5, replace=True).send(2)
        assert await job.status() == Status("succeeded", result=2)
        assert not await job.cancel()
        assert await later.result() == 4


async def test_a_job_that_never_arrives_does_not_wait_for_ever(jobs, db, double):
    async with jobs.running(db):
        with pytest.raises(OSError, match="rolled back"):  # noqa: PT012
            async with db.transaction() as tx:
                job = double.send_in(tx, 1)
                raise OSError("rolled back")
        assert await job.status() == Status("waiting")
        await trio.sleep(300)
        with pytest.raises(NotFound, match="never sent"):
            await job.status()


async def test_cancel_stops_a_running_job(jobs, db):
    @jobs.task
    async def hang() -> int:
        await trio.sleep_forever()

    async with jobs.running(db):
        job = await hang.send()
        await trio.sleep(1)
        assert await job.cancel()
        with pytest.raises(JobFailed, match="cancelled"):
            await job.result(timeout=5)


async def test_an_unknown_job_has_no_status(jobs, db, double):
    async with jobs.running(db):
        with pytest.raises(NotFound, match="never sent"):
            await double.job("a").status()


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_tasks_transaction_commits_once_with_its_result(jobs, db, double, is_async):
    def in_thread() -> str:
        child = double.send_in(transaction(), current_event().attempt)
        if current_event().attempt == 1:
            raise OSError
        return child.id

    async def on_loop() -> str:
        return in_thread()

    parent = jobs.task(on_loop if is_async else in_thread)
    async with jobs.running(db):
        child = await (await parent.send()).result()
        await trio.sleep(1)
    assert [(one.message_id, one.json()) async for one in db.replay("app.double")] == [
        (child, {"number": 2})
    ]


async def test_a_job_goes_into_the_outbox(double):
    from chronosdb.contrib import outbox  # noqa: PLC0415

    with closing(sqlite3.connect(":memory:")) as sql:
        outbox.create_table(sql)
        job = double.send_in(sql, 3)
        rows = sql.execute("select topic, message_id, payload from chronos_outbox").fetchall()
    assert rows == [("app.double", job.id, b'{"number":3}')]


async def test_a_wait_for_a_job_that_never_arrives_ends(jobs, db, double):
    from chronosdb.contrib import outbox  # noqa: PLC0415

    with closing(sqlite3.connect(":memory:")) as sql:
        outbox.create_table(sql)
        job = double.send_in(sql, 3)
    async with jobs.running(db, worker=False):
        with pytest.raises(JobTimeout, match="has not arrived"):
            await job.result(timeout=2)
        with pytest.raises(JobFailed, match="committed and relayed"):
            await job.result()


def test_blocking_code_follows_and_cancels_through_its_own_client(jobs, double, chronos_node):
    with jobs.connect_sync(chronos_node.address) as client:
        assert jobs.db_sync is client
        job = double.using(after="1h").send_sync(1)
        assert job.status_sync() == Status("waiting")
        assert job.cancel_sync()
        assert job.status_sync() == Status("cancelled")


async def test_threads_send_and_wait_through_the_running_client(jobs, db, double):
    @jobs.task
    def outer() -> int:
        return double.send_sync(2).result_sync(timeout=5)

    async with jobs.running(db):
        assert await (await outer.send()).result() == 4


@pytest.mark.parametrize("cause", ["error", "reject", "timeout"])
async def test_the_hook_gets_each_final_failure(jobs, db, cause):
    failed = []

    @jobs.task(max_attempts=2, timeout=1)
    async def pay(order: str, cents: int = 1):
        if cause == "timeout":
            await trio.sleep_forever()
        raise {"error": OSError, "reject": Reject}[cause](f"{order} owes {cents}")

    @pay.on_failure
    async def give_up(order: str, cents: int = 1):
        failed.append((order, cents))
        if len(failed) == 1:
            raise OSError

    async with jobs.running(db):
        await pay.send("a", cents=5)
        await trio.sleep(30)
    assert failed == [("a", 5)] * 2
    assert len([one async for one in db.dlq.list("app.pay")]) == 1


@pytest.mark.parametrize("is_async", [True, False])
async def test_the_hook_is_not_called_with_undecodable_arguments(
    jobs, db, double, caplog, is_async
):
    called = []

    def in_thread(number: int):
        called.append(number)

    async def on_loop(number: int):
        called.append(number)

    double.on_failure(on_loop if is_async else in_thread)
    async with jobs.running(db):
        await db.publish("app.double", json={"number": "x"}, message_id="a")
        await trio.sleep(5)
        assert (await db.group("app.double.dlq", "tasks")).lag == 0
    assert called == []
    assert "no hook is called for job 'a'" in caplog.text


@pytest.mark.usefixtures("double")
async def test_a_task_that_is_imported_too_late_is_refused(jobs, db):
    async with jobs.running(db):
        with pytest.raises(RuntimeError, match="import all tasks before"):
            jobs.task(_takes_one)


def test_a_worker_needs_a_task(jobs):
    with pytest.raises(InvalidArgument, match="import the modules"):
        jobs.worker()


def test_a_priority_needs_a_limit_for_the_process(jobs):
    jobs.task(priority=1)(_takes_one)
    with pytest.raises(InvalidArgument, match="concurrency="):
        jobs.worker()


@pytest.mark.parametrize("function", [current_event, transaction])
def test_a_jobs_functions_refuse_a_direct_call(function):
    with pytest.raises(RuntimeError, match="send the task instead"):
        function()


async def test_sending_without_a_connection_says_what_to_do(double):
    with pytest.raises(RuntimeError, match=r"jobs.running\(\)"):
        await double.send(1)


def _takes_event(event: Delivery): ...
def _takes_any(*values: int): ...
def _takes_one(value: int): ...


@pytest.mark.parametrize(
    ("function", "options", "text"),
    [
        (_takes_event, {}, "current_event"),
        (_takes_any, {}, "needs a name"),
        (_takes_one, {"cron": "@daily"}, "defaults"),
        (_takes_one, {"retries": 3}, "no option 'retries'; it has name, former_names"),
        (_takes_one, {"backoff": "1h", "max_backoff": "1m"}, "at least its backoff"),
        (_takes_one, {"tz": "UTC"}, "no effect without cron"),
        (_takes_one, {"concurrency": 0}, "concurrency"),
        (_takes_one, {"name": "double"}, "is taken"),
        (lambda: None, {"name": "x", "cron": "61 * * * *"}, "not a cron expression"),
    ],
)
@pytest.mark.usefixtures("double")
def test_a_mistake_is_refused_at_the_decorator(jobs, function, options, text):
    with pytest.raises((TypeError, InvalidArgument), match=text):
        jobs.task(**options)(function)


def test_a_hook_needs_its_tasks_parameters(double):
    with pytest.raises(TypeError, match="a hook needs the parameters of double"):
        double.on_failure(_takes_one)


def test_a_name_needs_its_keyword(jobs):
    with pytest.raises(TypeError, match=r"task\(name='pay'\)"):
        jobs.task("pay")


def test_a_task_has_one_hook(jobs):
    task = jobs.task(_takes_one)
    task.on_failure(_takes_one)
    with pytest.raises(TypeError, match="already"):
        task.on_failure(_takes_one)


@pytest.mark.parametrize(
    ("name", "ending"),
    [("delay", r"; use send\("), ("apply_async", r"; use using\("), ("other", "$")],
)
async def test_celerys_methods_are_missing_and_name_their_replacements(double, name, ending):
    for sender in (double, double.using(after=1)):
        with pytest.raises(AttributeError, match=f"object has no attribute '{name}'{ending}"):
            getattr(sender, name)
