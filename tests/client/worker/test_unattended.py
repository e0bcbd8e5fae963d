"""A worker whose handlers hang, and middleware in threads and around timeouts."""

import threading
from asyncio import CancelledError

import pytest
import trio

from chronosdb.client import Event, Reject, RetryLater, Worker, WorkerStuck
from chronosdb.client.sync import SyncDelivery
from tests.client.worker.support import outcome, run_for, worker_of
from tests.support.waiting import until


@pytest.fixture
def unblock():
    yield (event := threading.Event())
    event.set()


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
async def test_a_hung_thread_is_replaced_in_the_end_and_the_log_shows_where(
    db, unblock, caplog
) -> None:
    handled = []

    def ask_the_bank() -> None:
        unblock.wait(30)

    def handle(text: str) -> None:
        handled.append(ask_the_bank() if text == "hang" else text)

    await db.publish_many("t", [Event(payload=b"hang"), Event(payload=b"fine")])
    async with (worker := worker_of(handle, timeout=0.2)).running(db):
        await trio.sleep(5)
        assert worker.status().lost_threads == 2
        assert worker.status().healthy is True
    assert handled == ["fine"]
    assert "in ask_the_bank" in caplog.text
    assert await outcome(db) == (0, ["TimeoutError: the handler exceeded its timeout of 0.2 s"])


@pytest.mark.long
async def test_a_call_that_timed_out_keeps_its_place(db, unblock) -> None:
    calls = []

    def handle(text: str) -> None:
        calls.append(text)
        if text == "hang":
            unblock.wait(30)

    await db.publish_many("t", [Event(payload=b"hang"), Event(payload=b"next")])
    async with worker_of(handle, timeout=0.2).running(db):
        await trio.sleep(1)
        assert calls == ["hang"]
        unblock.set()
        await until(lambda: "next" in calls, 3600, every_s=0.01)


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
async def test_a_worker_stops_past_its_limit_of_lost_threads(db, unblock) -> None:
    await db.publish_many("t", [Event(payload=b"")] * 9)
    worker = worker_of(lambda: unblock.wait(30), timeout=0.05, max_lost_threads=2)
    with pytest.raises(WorkerStuck, match="3 threads"):
        await worker.run(db, signals=False)


async def test_a_call_that_ignores_its_timeout_makes_the_worker_unhealthy(db) -> None:
    async def handle() -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(20)

    await db.publish("t", b"")
    async with (worker := worker_of(handle, timeout=5)).running(db):
        await trio.sleep(4)
        assert worker.status().healthy
        await trio.sleep(10)
        assert worker.status().stuck is True
        assert worker.status().healthy is False


async def test_def_middleware_runs_in_the_handlers_thread_inside_async_middleware(db) -> None:
    steps = []
    local = threading.local()
    worker = worker_of(lambda: steps.append(local.connection))

    @worker.middleware
    def connect(job, call_next):
        assert isinstance(job.event, SyncDelivery)
        local.connection = "open"
        call_next()
        steps.append("closed")

    @worker.middleware
    async def outer(_job, call_next):
        steps.append("outer")
        await call_next()

    await run_for(1, worker, db)
    assert steps == ["outer", "open", "closed"]
    assert await outcome(db) == (0, [])


@pytest.mark.long
@pytest.mark.parametrize("instead", [None, Reject("too slow")])
async def test_middleware_sees_a_timeout_and_cannot_make_it_a_success(db, instead, caplog) -> None:
    seen = []

    async def ask_the_bank() -> None:
        await trio.sleep_forever()

    worker = worker_of(ask_the_bank, timeout=10)

    @worker.middleware
    async def observe(_job, call_next):
        try:
            await call_next()
        except TimeoutError as error:
            await trio.sleep(1)
            seen.append(error)
            if instead:
                raise instead from None

    await run_for(60, worker, db)
    reason = "too slow" if instead else "TimeoutError: the handler exceeded its timeout of 10 s"
    assert len(seen) == (1 if instead else 2)
    assert await outcome(db) == (0, [reason])
    assert instead or "in ask_the_bank" in caplog.text


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
async def test_def_middleware_sees_a_return_after_it_was_given_up_as_a_timeout(db, unblock) -> None:
    failed = threading.Event()
    worker = worker_of(lambda: unblock.wait(30), timeout=0.1)

    @worker.middleware
    def roll_back(_job, call_next):
        with pytest.raises(TimeoutError):
            call_next()
        failed.set()

    await run_for(5, worker, db)
    unblock.set()
    assert failed.wait(10)


async def test_max_events_is_exact_and_every_call_is_reported(db) -> None:
    reports = []
    worker = Worker(grace=1)

    @worker.handler("t", group="g", concurrency=3)
    async def handle(text: str) -> None:
        await trio.sleep(10)  # Longer than the grace period.
        if text == "later":
            raise RetryLater(3600)

    await db.publish_many("t", [Event(payload=b"later"), *[Event(payload=b"")] * 9])
    await worker.run(db, signals=False, max_events=5, on_call=reports.append)
    assert sorted(report.outcome for report in reports) == ["ok"] * 4 + ["retry"]
    assert [round(report.duration_s) for report in reports] == [10] * 5
    assert [round(report.lateness_s) for report in reports] == [0, 0, 0, 10, 10]
    assert await outcome(db) == (6, [])


async def test_a_stall_past_the_ack_timeout_repeats_nothing(db, autojump_clock) -> None:
    attempts = []

    async def handle(event) -> None:
        attempts.append(event.attempt)
        autojump_clock.jump(10)  # Five ack timeouts, without a turn of the event loop.
        await trio.sleep(1)

    await run_for(60, worker_of(handle), db, events=3)
    assert attempts == [1, 1, 1]
    assert await outcome(db) == (0, [])


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 6])
async def test_the_buffer_is_bounded_in_bytes_without_limiting_concurrency(db, concurrency) -> None:
    async def handle() -> None:
        await trio.sleep(10)

    for size in [10] + [1_100_000] * 12:
        await db.publish("t", bytes(size))
    async with worker_of(handle, concurrency=concurrency, buffer_bytes=2_000_000).running(db):
        await trio.sleep(5)
        assert (await db.group("t", "g")).members[0].leased == concurrency + 2
        await trio.sleep(130)
    assert await outcome(db) == (0, [])


class Panic(BaseException):
    pass


@pytest.mark.long
@pytest.mark.parametrize("kind", ["async", "def"])
@pytest.mark.parametrize(
    "error",
    [Panic("x"), BaseExceptionGroup("x", [Panic("x")]), GeneratorExit("x"), CancelledError("x")],
    ids=repr,
)
async def test_whatever_a_handler_raises_uses_an_attempt(db, kind, error) -> None:
    def in_thread() -> None:
        raise error

    async def on_loop() -> None:
        raise error

    await run_for(60, worker_of(in_thread if kind == "def" else on_loop), db)
    lag, [reason] = await outcome(db)
    assert lag == 0
    assert reason.endswith(": x")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["keyed", "fair"])
async def test_a_call_that_timed_out_keeps_the_place_of_its_key(db, unblock, mode) -> None:
    calls = []

    def handle(text: str) -> None:
        calls.append(text)
        unblock.wait(30)

    await db.create_group("t", "g", mode=mode)
    if mode == "fair":
        await db.update_group("t", "g", key_concurrency=1)
    await db.publish_many("t", [Event(payload=text, key=b"a") for text in (b"1", b"2")])
    async with worker_of(handle, concurrency=2, timeout=0.2).running(db):
        await trio.sleep(2)
        assert calls == ["1"]
        unblock.set()
        await until(lambda: "2" in calls, 3600, every_s=0.01)


@pytest.mark.long
async def test_a_call_that_returns_after_its_timeout_has_succeeded(db, unblock) -> None:
    attempts = []
    reports = []

    def handle(event: SyncDelivery) -> None:
        attempts.append(event.attempt)
        reports.append(unblock.wait(30))

    await db.publish("t", b"")
    async with (worker := worker_of(handle, concurrency=2, timeout=0.2)).running(db):
        await trio.sleep(6)  # Longer than the timeout, its margin and the ack timeout.
        assert attempts == [1]
        assert worker.status().healthy
        unblock.set()
        await until(lambda: reports, 3600, every_s=0.01)
    assert attempts == [1]
    assert await outcome(db) == (0, [])
