"""A handler that would get a wrong value is not called, and one that cannot go on joins again."""

import threading
from dataclasses import dataclass

import pytest
import trio

from chronosdb.client import AuthError, Client, Delivery, InvalidArgument, Worker
from tests.client.worker.support import worker_of
from tests.support.secured import secured_broker, token_of
from tests.support.waiting import until


@dataclass
class Mail:
    to: str


async def two_texts(to: str, subject: str): ...
async def text_and_number(to: str, days: int): ...
async def only_a_default(db: Client, days: int = 30): ...
async def model_and_raw(mail: Mail, raw: bytes): ...
async def model_and_default(mail: Mail, days: int = 30): ...
async def event_and_default(event: Delivery, days: int = 30): ...


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (two_texts, "each of to, subject would get the whole payload"),
        (text_and_number, "each of to, days would get the whole payload"),
        (only_a_default, "days has a default"),
    ],
)
def test_a_parameter_without_its_own_value_is_refused(function, text):
    with pytest.raises(TypeError, match=text):
        worker_of(function)


@pytest.mark.parametrize("function", [model_and_raw, model_and_default, event_and_default])
async def test_a_raw_payload_or_a_default_may_stand_beside_the_payload(db, function):
    await db.publish("t", json=Mail("ann"))
    await worker_of(function).run(db, max_events=1, signals=False)
    assert (await db.group("t", "g")).lag == 0
    assert [one async for one in db.dlq.list("t")] == []


@pytest.mark.parametrize(
    ("payload", "is_refused"),
    [
        ('"ann"', True),
        ('{"to": "ann"}', True),
        ("ann", False),
        ('"Yes," said "Ann"', False),
        ('{"a": "to"}', False),
    ],
)
async def test_json_that_holds_a_text_parameters_value_is_a_dead_letter(db, payload, is_refused):
    got = []

    async def send(to: str):
        got.append(to)

    await db.publish("t", payload)
    async with worker_of(send).running(db):
        await trio.sleep(1)
    assert got == [payload] * (not is_refused)
    assert ["it is JSON" in one.reason async for one in db.dlq.list("t")] == [True] * is_refused


async def test_a_json_string_and_the_text_beside_a_model_arrive(db):
    got = []

    async def optional(to: str | None):
        got.append(to)

    async def both(mail: Mail, to: str):
        got.append((mail, to))

    await db.publish("t", json="ann")
    await worker_of(optional).run(db, max_events=1, signals=False)
    await db.publish("t", json=Mail("ann"))
    await worker_of(both).run(db, max_events=1, signals=False)
    assert got == ["ann", (Mail("ann"), '{"to":"ann"}')]


async def test_three_errors_name_their_remedies(db):
    with pytest.raises(InvalidArgument, match="its own topic"):
        worker_of(model_and_raw).handler("t", group="g")(model_and_default)
    with pytest.raises(InvalidArgument, match="raise backoff_max_ms"):
        await db.create_topic("u", backoff_ms="5h")
    with pytest.raises(Exception, match="exist_ok"):
        await db.create_topic("t", 2)


@pytest.mark.long
@pytest.mark.parametrize("limit", [None, 2])
@pytest.mark.usefixtures("impatient")
async def test_hung_threads_suspend_only_their_handler(db, limit):
    worker = Worker(concurrency=limit)
    unblock = threading.Event()
    handled = []

    @worker.handler("t", group="g", timeout=0.1, max_lost_threads=0)
    def hang(text: str):
        unblock.wait(30)
        handled.append(text)

    @worker.handler("u", group="g")
    async def other(text: str):
        handled.append(text)

    await db.create_topic("u")
    async with worker.running(db):
        await db.publish("t", "first")
        await trio.sleep(1)
        await db.publish("u", "other")
        await db.publish("t", "second")
        await trio.sleep(1)
        assert worker.status().suspended == ("hang",)
        assert not worker.status().healthy
        assert handled == ["other"]
        unblock.set()
        await until(lambda: "second" in handled and worker.status().healthy, 3600)


async def test_a_handler_joins_again_once_its_grant_is_back(clock):
    handled = []

    async def handle(text: str):
        handled.append(text)

    worker = worker_of(handle)
    async with secured_broker(clock) as (node, admin):
        token = await token_of(admin, "ann", "consume:t")
        async with node.library(token=token) as db, worker.running(db):
            await admin.auth.revoke("ann", "consume:t")
            await trio.sleep(20)
            assert worker.status().suspended == ("handle",)
            await admin.auth.grant("ann", "consume:t")
            await admin.publish("t", "a")
            await trio.sleep(20)
    assert handled == ["a"]


async def test_an_error_that_lasts_is_raised_at_the_end(clock):
    async def revoked(db, admin):
        async with worker_of(model_and_raw).running(db):
            await admin.auth.revoke("ann", "consume:t")
            await trio.sleep(20)

    async with (
        secured_broker(clock) as (node, admin),
        node.library(token=await token_of(admin, "ann", "consume:t")) as db,
    ):
        with pytest.raises(AuthError):
            await revoked(db, admin)
