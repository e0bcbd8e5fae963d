"""Stopping running jobs (I36), and listing them. The specification has more on stops."""

import pytest
import trio

from chronosdb.client import Worker
from chronosdb.node.groups.subscription import Subscription
from tests.support.http_api import Api, ids
from tests.support.in_cluster import cluster
from tests.support.secured import secured_broker, token_of
from tests.support.webhooks import URL, hooked

G = "/topics/t/groups/g"


def join(db, mode="keyed"):
    return db.consume("t", group="g", mode=mode)


async def publish(db, names):
    for name in names:
        await db.publish("t", b"", message_id=name, key="k")


async def start(events):
    job = await events.receive(1)
    job.keep_alive()
    return job


async def stop(db, name="a"):
    assert (await db.cancel("t", name, running=True)).outcome == "partly_cancelled"


async def outcome(db, name="a"):
    await trio.sleep(0.2)  # For a release, which nobody awaits.
    return (await db.story("t", name)).of("g")


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_an_async_handler_is_cancelled_and_its_worker_goes_on(db, has_middleware):
    worker = Worker()
    ended = []
    reports = []

    @worker.handler("t", group="g")
    async def handle(event):
        try:
            await trio.sleep(100 if event.message_id == "a" else 0)
        finally:
            ended.append(event.message_id)

    if has_middleware:

        @worker.middleware
        async def pass_on(_job, call_next):
            await call_next()

    await publish(db, "ab")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: worker.run(db, signals=False, on_call=reports.append))
        await trio.sleep(1)
        await stop(db)
        told = await outcome(db)
        worker.stop()
    assert ended == ["a", "b"]
    assert [one.outcome for one in reports] == ["stopped", "ok"]
    assert told.state == "stopped"
    assert told.failures == []


@pytest.mark.parametrize(("asks", "state"), [(True, "stopped"), (False, "acked")])
async def test_a_block_that_ends_is_acked_unless_it_has_learnt_of_the_stop(db, asks, state):
    await publish(db, "a")
    async with join(db) as events, await anext(events) as event:
        assert not await event.wait_for_stop(1)
        await stop(db)
        await trio.sleep(1)
        assert not asks or event.stop_requested
    told = await outcome(db)
    assert told.state == state
    assert told.stopped_by == "anonymous"


@pytest.mark.long
@pytest.mark.parametrize("how", ["crash", "stop"])
async def test_a_stop_outlasts_a_restart_with_its_key_and_is_told_again(node, db, monkeypatch, how):
    await publish(db, "ab")
    async with join(db) as events:
        job = await start(events)
        with monkeypatch.context() as patch:
            patch.setattr(Subscription, "stop", lambda *_: None)  # The message is lost.
            await stop(db)
        asked = await outcome(db)
        await getattr(node, how)()
        await node.start()
        assert await job.wait_for_stop(3)
        assert await events.receive(7) is None
        await job.nack(0)
        assert (await events.receive(1)).message_id == "b"
    told = await outcome(db)
    assert asked.state == "running"
    assert told.state == "stopped"
    assert told.stop_ts == asked.stop_ts


@pytest.mark.long
async def test_a_stop_outlasts_the_loss_of_its_leader_and_its_worker(clock):
    async with cluster(clock) as nodes:
        [leader] = (await nodes.topic(partitions=1, ack_timeout_ms=2000)).leaders
        async with nodes.library() as db:
            await publish(db, "ab")
            await Api(*nodes.running).post(f"{G}/pull", mode="keyed")
            await stop(db)
            await nodes.nodes[leader].kill()
            async with join(db) as events:
                assert (await events.receive(20)).message_id == "b"
            assert (await outcome(db)).state == "stopped"


async def test_a_bulk_stop_takes_running_buffered_and_pending_events(db):
    await publish(db, "ab")
    await db.publish("t", b"", key="k", after=60)
    async with join(db, "shared") as events:
        job = await start(events)
        assert await db.cancel_where("t", key="k", running=True, dry_run=True) == 3
        assert not await job.wait_for_stop(1)
        assert await db.cancel_where("t", key="k", running=True) == 3
        assert await job.wait_for_stop(1)
        assert await events.receive(1) is None


@pytest.mark.parametrize("meanwhile", ["nothing", "many versions", "split", "restart"])
async def test_a_stop_reaches_a_replaced_job_that_runs_on_after_its_expiry(node, db, meanwhile):
    version = {"message_id": "a", "key": "k", "replace": True}
    await db.publish("t", b"", expires_after=3, **version)
    async with join(db, "shared") as events:
        job = await start(events)
        await trio.sleep(5)
        for _ in range(20 if meanwhile == "many versions" else 0):
            await db.publish("t", b"", until="started", **version)
            await (await events.receive(1)).ack()
        await db.publish("t", b"", after="1h", **version)
        if meanwhile == "split":
            await db.split_topic("t", 8)
        if meanwhile == "restart":
            await node.restart()
        await stop(db)
        assert await job.wait_for_stop(10)


async def test_the_story_names_the_user(clock):
    async with secured_broker(clock) as (node, admin):
        await publish(admin, "a")
        token = await token_of(admin, "ann", "change:t")
        async with join(admin) as events, node.library(token=token) as db:
            await start(events)
            await stop(db)
            assert (await outcome(admin)).stopped_by == "ann"


async def test_a_webhooks_call_is_closed(clock):
    async with hooked(clock) as (_, db, net):
        closed = trio.Event()

        async def respond(call):
            await call.closed()
            closed.set()
            return 204

        net.receiver.respond = respond
        await db.webhooks.create("t", "g", URL)
        await publish(db, "a")
        await trio.sleep(1.6)
        await stop(db)
        with trio.fail_after(1):
            await closed.wait()
        await trio.sleep(30)
        told = await outcome(db)
        assert told.state == "stopped"
        assert told.failures == []
        assert len(net.receiver.calls) == 1


async def test_a_renewal_tells_of_a_stop_beside_a_lost_lease(node, db):
    await publish(db, "ab")
    api = Api(node)
    first, second = (one["receipt"] for one in (await api.post(f"{G}/pull", limit=2))["events"])
    await api.post(f"{G}/ack", 204, receipts=[second])
    await stop(db)
    problem = await api.post(f"{G}/extend", 409, receipts=[first, second], lease=5)
    assert problem["details"] == {"lost": [second], "stop": [first]}


async def test_running_jobs_are_listed_by_their_start_without_the_buffered_ones(node, db):
    await db.publish("t", b"", message_id="a")
    async with join(db, "shared") as events:
        first = await start(events)
        for name in "bcd":
            await db.publish("t", b"", message_id=name)
        for _ in range(2):
            await trio.sleep(4)
            await start(events)
        await first.nack(0)  # Its retry is due first, and starts last.
        await start(events)
        await trio.sleep(4)
        await start(events)
        await db.publish("t", b"", message_id="e")
        await trio.sleep(1)
        api = Api(node)
        jobs = (await api.get(f"{G}/events", state="running", order="longest"))["events"]
        page = await api.get(f"{G}/events", state="running", order="longest", limit=1)
    started_ms = [job["outcome"]["started_ts"] for job in jobs]
    assert ids(jobs) == ["b", "c", "d", "a"]
    assert [round((ms - started_ms[0]) / 1000) for ms in started_ms] == [0, 4, 4, 8]
    assert ids(page["events"]) == ["b"]
    assert page["next"] is None
