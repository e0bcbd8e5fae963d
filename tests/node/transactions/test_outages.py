"""A worker repeats a transaction's commit through any outage, so that its job runs once (I31)."""

import threading

import pytest
import trio

from chronosdb.client import ChronosError, Delivery, Worker
from chronosdb.client.sync import SyncDelivery
from tests.support.in_process import topic_broker
from tests.support.waiting import until

pytestmark = pytest.mark.long


def paying(starts, may_end, **options):
    """Return a worker whose jobs each publish a receipt to the topic "out"."""
    worker = Worker(grace=1)

    @worker.handler("t", group="g", concurrency=3, **options)
    async def pay(event: Delivery):
        starts.append(event.message_id)
        await may_end.wait()
        async with event.transaction() as tx:
            tx.publish("out", event.message_id)
            tx.set_result(event.attempt)

    return worker


async def queue_up(db, names):
    await db.create_topic("out")
    await db.create_group("t", "g", mode="shared")
    for name in names:
        await db.publish("t", b"", message_id=name)


async def assert_paid_once(db, names):
    for name in names:
        outcome = (await db.wait("t", name, timeout=30)).of("g")
        assert outcome.result == 1
        assert outcome.failures == []
    await trio.sleep(0.2)
    assert sorted([one.payload.decode() async for one in db.replay("out")]) == list(names)


@pytest.mark.parametrize("how", ["stop", "crash"])
@pytest.mark.parametrize("timeout_s", [300, 8])
async def test_a_commit_outlasts_the_timeouts_of_its_client_and_its_handler(
    autojump_clock, how, timeout_s
):
    starts = []
    worker = paying(starts, may_end := trio.Event(), timeout=timeout_s)
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await queue_up(db, "abc")
        async with worker.running(db):
            await until(lambda: len(starts) == 3)
            await getattr(node, how)()
            may_end.set()
            await trio.sleep(100)
            await node.start()
            await assert_paid_once(db, "abc")
    assert sorted(starts) == list("abc")


async def test_a_thread_repeats_its_commit_too():
    starts = []
    may_end = threading.Event()
    worker = Worker()

    @worker.handler("t", group="g")
    def pay(event: SyncDelivery):
        starts.append(event.message_id)
        may_end.wait(30)
        with event.transaction() as tx:
            tx.set_result(event.attempt)

    async with topic_broker(None) as (node, _), node.library(timeout_s=30) as db:
        await queue_up(db, "a")
        async with node.library(timeout_s=0.5) as impatient, worker.running(impatient):
            await until(lambda: starts)
            await node.stop()
            may_end.set()
            await trio.sleep(1.2)
            await node.start()
            assert (await db.wait("t", "a", timeout=30)).of("g").result == 1
    assert starts == ["a"]


async def test_a_handler_that_hangs_after_its_commit_still_times_out(autojump_clock):
    worker = Worker()
    ended_s = []

    @worker.handler("t", group="g", timeout=8)
    async def pay(event: Delivery):
        await node.stop()
        try:
            async with event.transaction():
                pass
            await trio.sleep_forever()
        finally:
            ended_s.append(trio.current_time())

    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await queue_up(db, "a")
        async with worker.running(db):
            await trio.sleep(30)
            await node.start()
            back_s = trio.current_time()
            await trio.sleep(30)
    assert len(ended_s) == 1
    assert back_s < ended_s[0] < back_s + 16


async def test_a_worker_can_stop_while_it_repeats_a_commit(autojump_clock):
    starts = []
    worker = paying(starts, may_end := trio.Event())
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await queue_up(db, "a")
        with trio.fail_after(90):
            async with worker.running(db):
                await until(lambda: starts)
                await node.stop()
                may_end.set()
                await trio.sleep(30)
        await node.start()
        await trio.sleep(60)
        assert (await db.story("t", "a")).status in {"waiting", "retrying"}
        assert [one async for one in db.replay("out")] == []


async def test_a_loop_is_told_of_the_outage_after_its_clients_timeout(autojump_clock):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await queue_up(db, "a")
        async with db.consume("t", group="g", mode="shared") as events:
            event = await anext(events)
            await node.stop()
            with trio.fail_after(11), pytest.raises(ChronosError) as caught:
                async with event.transaction():
                    pass
            assert caught.value.retryable
            await node.start()
