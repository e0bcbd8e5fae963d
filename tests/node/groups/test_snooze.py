"""Nacks that do not count towards `max_attempts`."""

import pytest
import trio

from chronosdb.client import RetryLater, Worker
from tests.support.http_api import everywhere, publish
from tests.support.in_process import topic_broker

G = "/topics/t/groups/g"
TWICE = {"max_attempts": 2, "backoff_ms": 100}


@pytest.mark.long
@pytest.mark.parametrize("mode", ["ordered", "shared", "keyed", "fair"])
async def test_only_counted_nacks_use_attempts_even_after_a_crash(autojump_clock, mode):
    async with topic_broker(autojump_clock, topic=TWICE) as (node, _):
        for counts in (False, True, False, False, True):
            async with node.library() as db, db.consume("t", group="g", mode=mode) as events:
                await db.publish("t", b"", message_id="a", key="k")
                assert [letter async for letter in db.dlq.list("t")] == []
                await (await anext(events)).nack(5, counts=counts)
                assert await events.receive(4.9) is None
            await node.crash()
            await node.start()
        async with node.library() as db:
            assert [letter.attempts async for letter in db.dlq.list("t")] == [5]


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_handler_waits_more_often_than_max_attempts(autojump_clock, in_transaction):
    worker = Worker()
    attempts = []

    @worker.handler("t", group="g")
    async def handle(event):
        attempts.append(event.attempt)
        if len(attempts) < 5:
            if in_transaction:
                async with event.transaction():
                    raise RetryLater(counts=False)
            raise RetryLater(counts=False)

    async with topic_broker(autojump_clock, topic=TWICE) as (node, _), node.library() as db:
        await db.publish("t", b"")
        async with worker.running(db):
            await trio.sleep(1)
    assert attempts == [1, 2, 3, 4, 5]


@pytest.mark.long
@everywhere
async def test_a_pulled_event_waits_more_often_than_max_attempts(autojump_clock, start):
    async with start(autojump_clock, **TWICE) as (api, _):
        await publish(api, 1)
        for _ in range(4):
            [event] = (await api.post(G + "/pull", wait=2))["events"]
            await api.post(G + "/nack", 204, receipts=[event["receipt"]], counts=False)
        await api.post(G + "/nack", 400, receipts=[], counts=False, dead_letter=True)
