"""The worker runtime against a real node in virtual time."""

import sys
import time
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import pytest
import trio

from chronosdb.client import (
    Client,
    Conflict,
    Delivery,
    Event,
    InvalidArgument,
    NotFound,
    Reject,
    RetryLater,
    Worker,
)
from chronosdb.client.sync import SyncClient, SyncDelivery
from tests.client.worker.support import outcome, run_for, worker_of


@dataclass
class Order:
    number: int


class Opaque: ...


async def test_concurrency_is_reached_and_not_exceeded(db) -> None:
    began = trio.current_time()
    starts = []

    async def handle(_event) -> None:
        starts.append(round(trio.current_time() - began))
        await trio.sleep(10)  # Five ack timeouts.

    await run_for(35, worker_of(handle, concurrency=3), db, events=7)
    assert starts == [0, 0, 0, 10, 10, 10, 20]
    assert await outcome(db) == (0, [])


@pytest.mark.parametrize("threaded", [False, True])
@pytest.mark.parametrize(
    ("error", "attempts", "reason"),
    [
        (ValueError("no"), [1, 2], "ValueError: no"),
        (SystemExit(3), [1, 2], "SystemExit: 3"),
        (StopAsyncIteration(), [1, 2], "StopAsyncIteration"),
        (RetryLater(1, "busy"), [1, 2], "busy"),
        (Reject("fraud"), [1], "fraud"),
        (ExceptionGroup("tasks", [Reject("fraud")]), [1], "fraud"),
    ],
)
async def test_an_exception_decides_the_outcome(db, threaded, error, attempts, reason) -> None:
    seen = []

    def handle(event) -> None:
        seen.append(event.attempt)
        raise error

    async def handle_async(event) -> None:
        handle(event)

    await run_for(5, worker_of(handle if threaded else handle_async), db)
    assert seen == attempts
    assert await outcome(db) == (0, [reason])


@pytest.mark.parametrize("explicit", [False, True])
async def test_a_retry_waits_for_the_requested_delay(db, explicit) -> None:
    times = []

    async def handle(event) -> None:
        times.append(trio.current_time())
        if event.attempt == 1:
            if not explicit:
                raise RetryLater("1m")
            await event.nack(60)

    await run_for(70, worker_of(handle), db)
    assert times[-1] - times[0] == pytest.approx(60, abs=0.1)


async def test_a_timeout_cancels_the_call_and_counts_as_a_failure(db) -> None:
    spans = []

    async def handle() -> None:
        began = trio.current_time()
        try:
            await trio.sleep_forever()
        finally:
            spans.append(trio.current_time() - began)

    await run_for(70, worker_of(handle, timeout=30), db)
    assert spans == pytest.approx([30, 30])
    assert await outcome(db) == (0, ["TimeoutError: the handler exceeded its timeout of 30 s"])


async def test_the_rate_limit_spaces_calls_and_does_not_delay_stopping(db) -> None:
    began = trio.current_time()
    calls = []

    async def handle(event) -> None:
        calls.append((round(trio.current_time() - began), event.attempt))

    await run_for(61, worker_of(handle, rate=1 / 30, concurrency=4), db, events=9)
    assert calls == [(0, 1), (30, 1), (60, 1)]
    assert trio.current_time() - began < 62


async def test_stopping_finishes_running_calls_and_starts_no_more(db) -> None:
    async def handle() -> None:
        await trio.sleep(3)

    await run_for(1, worker_of(handle, concurrency=2), db, events=10)
    assert await outcome(db) == (8, [])


@pytest.mark.long
async def test_the_end_of_the_grace_period_is_not_a_failure(db) -> None:
    async def handle() -> None:
        await trio.sleep_forever()

    began = trio.current_time()
    worker = worker_of(handle)
    for events in (1, 0, 0, 0, 0, 0):
        await run_for(1, worker, db, events)
    assert trio.current_time() - began == pytest.approx(36, abs=1)
    assert await outcome(db) == (1, [])


@pytest.mark.long
async def test_a_worker_outlives_an_outage(db, chronos_broker) -> None:
    async def handle() -> None:
        await trio.sleep(1)

    await db.publish_many("t", [Event(payload=b"")] * 5)
    async with worker_of(handle).running(db):
        await trio.sleep(1.5)
        await chronos_broker.crash()
        await trio.sleep(60)
        await chronos_broker.restart()
        await trio.sleep(20)
    assert await outcome(db) == (0, [])


async def test_annotations_select_the_arguments(db) -> None:
    seen = []

    async def handle(order: Order, event: Delivery, raw: bytes, *, client: Client, n=1) -> None:
        seen.append((order, event.attempt, raw, client, n))

    await run_for(1, worker_of(handle), db)
    assert seen == [(Order(7), 1, b'{"number": 7}', db, 1)]


@pytest.mark.parametrize(
    ("payload", "reason"),
    [(b'{"number": "x"}', "$.number"), (b"\xff", "malformed"), (b"", "trunc")],
)
async def test_an_undecodable_payload_is_a_dead_letter(db, chronos_broker, payload, reason) -> None:
    async def handle(_order: Order) -> None: ...

    await db.publish("t", payload)
    await run_for(1, worker_of(handle), db, events=0)
    _, [found] = await outcome(db)
    assert found.startswith("cannot decode the payload as Order: ")
    assert reason in found
    assert len(chronos_broker.deliveries) == 1


@pytest.mark.long
async def test_advancing_the_clock_waits_for_threads(db, chronos_broker) -> None:
    def handle(event: SyncDelivery, client: SyncClient) -> None:
        time.sleep(0.02)
        client.publish("t", event.payload, after="30d")

    await db.publish("t", b"", after="1d")
    async with worker_of(handle).running(db):
        await chronos_broker.advance(days=2)
        assert await db.count_pending("t") == 1
    assert await outcome(db) == (0, [])


async def test_lifespan_and_middleware_enclose_the_handler(db) -> None:
    steps = []
    topic = ContextVar("topic")

    @asynccontextmanager
    async def lifespan(_db):
        steps.append("start")
        yield
        steps.append("end")

    worker = Worker(lifespan=lifespan)

    @worker.middleware
    async def outer(job, call_next) -> None:
        topic.set(job.topic)
        steps.append(await call_next())

    @worker.middleware
    async def inner(job, call_next) -> str:
        return f"{job.handler} saw {await call_next()}"

    @worker.handler("t", group="g")
    def handle() -> str:
        worker.stop()
        return topic.get()

    await db.publish("t", b"")
    await worker.run(db)
    assert steps == ["start", "handle saw t", "end"]


async def test_on_call_sees_the_context_variables_of_its_own_call(db) -> None:
    tenant = ContextVar("tenant", default="nobody")
    reports = []
    worker = Worker()

    @worker.handler("t", group="g", timeout="1s", concurrency=1)
    async def handle(payload: bytes) -> None:
        if payload:
            tenant.set(payload.decode())
        if payload == b"slow":
            await trio.sleep_forever()

    for payload in (b"quick", b"", b"slow"):
        await db.publish("t", payload)
    await worker.run(db, max_events=3, on_call=lambda _: reports.append(tenant.get()))
    assert reports == ["quick", "nobody", "slow"]


async def test_a_missing_topic_fails_the_start(db) -> None:
    worker = worker_of(lambda: None)
    worker.handler("missing", group="g")(lambda: None)
    with pytest.raises(NotFound):
        async with worker.running(db):
            sys.exit("the block must not run")
    assert not (await db.group("t", "g")).members


async def test_a_coroutine_that_never_ran_is_not_acked(db) -> None:
    await run_for(5, worker_of(lambda: outcome(db)), db)
    assert "declare it `async def`" in (await outcome(db))[1][0]


def test_a_removed_option_is_an_error_that_says_what_to_do() -> None:
    with pytest.raises(TypeError, match="delete task_per_call: this option is gone"):
        Worker(task_per_call=True)
    with pytest.raises(TypeError, match="delete strict_concurrency: this option is gone"):
        Worker().handler("t", group="g", strict_concurrency=True)


def test_unusable_handlers_are_rejected_on_registration() -> None:
    def opaque(_payload: list[Opaque]) -> None: ...
    def wrong_client(_db: Client) -> None: ...
    def ambiguous(_event, _db) -> None: ...
    def generator():
        yield

    for function in (opaque, wrong_client, ambiguous, generator):
        with pytest.raises(TypeError, match=function.__name__):
            worker_of(function)
    with pytest.raises(InvalidArgument, match="its own topic"):
        worker_of(lambda: None).handler("t", group="g")(lambda: None)


@pytest.mark.parametrize("name", ["concurrency", "timeout", "rate", "credits", "mode"])
def test_invalid_options_are_rejected(name) -> None:
    with pytest.raises(InvalidArgument, match=name):
        Worker().handler("t", group="g", **{name: 0})


async def test_keyed_handlers_keep_each_key_in_order_through_retries(db) -> None:
    done = {b"a": [], b"b": []}

    async def handle(event, number: int) -> None:
        await trio.sleep(3 - number)
        if number == event.attempt == 1:
            raise RetryLater(1)
        done[event.key].append(number)

    await db.publish_many("t", [Event(payload=b"%d" % n, key=k) for k in done for n in range(3)])
    await run_for(10, worker_of(handle, mode="keyed", concurrency=8), db, events=0)
    assert done == {b"a": [0, 1, 2], b"b": [0, 1, 2]}


async def test_cancelling_a_worker_releases_its_event(db) -> None:
    async def handle() -> None:
        await trio.sleep_forever()

    worker = worker_of(handle)
    await db.publish("t", b"")
    for _ in range(6):
        with trio.move_on_after(1):
            await worker.run(db)
    assert await outcome(db) == (1, [])


@pytest.mark.parametrize("transactional", [False, True])
async def test_a_timeout_inside_a_block_on_the_event_is_a_failure(db, transactional) -> None:
    async def handle(event) -> None:
        async with event.transaction() if transactional else event:
            await trio.sleep_forever()

    await run_for(5, worker_of(handle, timeout=1), db)
    assert await outcome(db) == (0, ["TimeoutError: the handler exceeded its timeout of 1 s"])


@pytest.mark.parametrize("threaded", [False, True])
async def test_a_transaction_publishes_only_for_the_successful_attempt(db, threaded) -> None:
    def fill(transaction, event) -> None:
        transaction.publish("out", b"%d" % event.attempt, after=600)
        if event.attempt == 1:
            raise RetryLater(3)

    def handle(event) -> None:
        with event.transaction() as transaction:
            fill(transaction, event)

    async def handle_async(event) -> None:
        async with event.transaction() as transaction:
            fill(transaction, event)

    await db.create_topic("out")
    await db.publish("t", b"")
    async with worker_of(handle if threaded else handle_async).running(db):
        await trio.sleep(2)
        assert await db.count_pending("out") == 0
        await trio.sleep(5)
    assert [event.payload async for event in db.pending("out")] == [b"2"]
    assert await outcome(db) == (0, [])


@pytest.mark.parametrize("existing", [None, "ordered", "shared", "keyed"])
async def test_a_worker_without_a_mode_joins_any_group(db, caplog, existing) -> None:
    async def handle(_event): ...

    if existing:
        async with db.consume("t", group="g", mode=existing):
            pass
    await run_for(1, worker_of(handle, concurrency=4), db, events=10)
    assert await outcome(db) == (0, [])
    assert (await db.group("t", "g")).mode == (existing or "shared")
    assert ("is ordered" in caplog.text) == (existing == "ordered")


async def test_a_worker_that_names_another_mode_is_refused(db) -> None:
    async def handle(_event): ...

    async with db.consume("t", group="g"):
        with pytest.raises(Conflict, match="exists with mode ordered"):
            await worker_of(handle, mode="keyed").run(db)
