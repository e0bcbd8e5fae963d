"""A finished attempt reports its outcome, and a group with `history` keeps each attempt."""

from array import array

import pytest
import trio

from chronosdb.client import AuthError, ErrorTrace, InvalidArgument, Worker
from chronosdb.client.consuming import reports
from chronosdb.node.fired import outcomes
from chronosdb.node.fired import reports as node_reports
from chronosdb.node.fired.finished import read_finished
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.views import resets
from chronosdb.wire import messages as m
from tests.node.backup.support import source
from tests.node.fired.reporting import MOVES, STAYS, leader, start_acked, told
from tests.node.fired.support import (
    CANARY,
    consume,
    drained,
    finished,
    holders,
    key_error,
    outcome,
    queue_up,
)
from tests.node.groups.running_jobs import RECONNECT_S, Line, crash
from tests.node.partition.support import KB, NODE, SHORT, SMALL, days, fill_up, restart_and_wait
from tests.support.http_api import Api
from tests.support.in_process import topic_broker
from tests.support.partition_log import open_log
from tests.support.secured import secured_broker, token_of
from tests.support.webhooks import URL, hooked

GROUP = "/topics/t/groups/g"


async def keep_history(db):
    await db.create_group("t", "g")
    await db.update_group("t", "g", history=True)


def endings(now):
    return [(one.attempt, one.ended_as) for one in now.attempts]


def seconds(attempt):
    return round(attempt.duration_ms / 1000, 1)


@pytest.mark.parametrize("ended_as", ["failed", "retried"])
async def test_a_report_acks_and_stores_the_error(node, db, ended_as):
    await queue_up(db, "a")
    async with consume(db) as events:
        (await anext(events)).report(ended_as, error=key_error())
    now = await outcome(db)
    assert now.state == "acked"
    assert now.status == ended_as
    assert now.attempts == []
    assert [one.error_type for one in now.failures] == ["KeyError"]
    assert not any(leader(node).counters.repeated.values())


async def test_a_report_after_a_nack_counts_as_a_late_ack(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        await event.nack(3600)
        event.report("failed")
    now = await outcome(db)
    assert now.state == "acked"
    assert now.status == "failed"


async def test_an_event_has_an_outcome_only_once_it_is_finished(db):
    await queue_up(db, "abc")
    async with consume(db) as events:
        await (await anext(events)).ack()
        await (await anext(events)).dead_letter("bad")
        await (await anext(events)).nack(60)
    found = [(await outcome(db, name)).status for name in "abc"]
    assert found == ["succeeded", "failed", "retrying"]


async def test_a_report_after_an_early_ack_outlasts_its_subscription(node, db):
    await queue_up(db, "a")
    async with node.library() as other:
        async with consume(other, reserves=True) as events:
            event = await start_acked(events)
        event.report("failed", error=ErrorTrace("shop.Declined", "shop.py:3 in charge"))
    [failure] = (await outcome(db)).failures
    assert failure.reason == "shop.Declined"
    assert failure.error_place == "shop.py:3 in charge"


async def test_a_reported_success_stores_nothing_without_a_history(autojump_clock):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await queue_up(db, "a")
        async with consume(db) as events:
            (await anext(events)).report("succeeded")
        assert (await outcome(db)).status == "succeeded"
    assert {Kind.FAILURE, Kind.ATTEMPTS}.isdisjoint(one.kind for one in open_log(node.disk).scan())


async def test_an_earlier_event_of_an_id_has_its_own_story(node, db):
    await queue_up(db, "ab")
    async with consume(db) as events:
        await db.publish("t", b"", message_id="a", key="k", after=60, replace=True)
        (await anext(events)).report("retried")
    assert (await db.story("t", "a")).event.state == "pending"
    assert (await db.story("t", "a", place=(0, 0))).of("g").status == "retried"
    for offset in (1, 99):
        assert await db.story("t", "a", place=(0, offset)) is None
    story = await Api(node).call("GET", "/topics/t/story", message_id="a", partition=0, offset=0)
    assert story["groups"][0]["status"] == "retried"


async def test_bad_arguments_are_refused(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        with pytest.raises(InvalidArgument, match="succeeded, failed, retried"):
            event.report("done")
        with pytest.raises(InvalidArgument, match="needs ended_as"):
            event.report("succeeded", error=key_error())
        with pytest.raises(InvalidArgument, match="worker_lost"):
            event.release("bored")
        assert not event.settled
    with pytest.raises(InvalidArgument, match="history must be true or false"):
        await db.update_group("t", "g", history="yes please")


async def test_a_report_from_before_a_reset_has_no_effect(db):
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        event = await start_acked(events)
    await db.reset_group("t", "g", to="earliest")
    event.report("failed")
    assert (await told(db)).status == "waiting"
    assert await drained(db) == "a"
    assert (await told(db)).status == "succeeded"


async def test_a_report_acks_even_if_its_worker_sends_no_ack(client, db):
    await queue_up(db, "a")
    await client.subscribe("g", member="m")
    await client.events(1)
    failed = m.Reported(0, 1, "failed", 0, None)
    await db._cluster.call(m.Report(0, "t", 0, "g", 0, m.Reporter("c", "m", "h", 1), [failed]))
    assert (await outcome(db)).state == "acked"


async def test_a_dead_event_never_lacks_its_failure(node, db):
    await queue_up(db, "a")
    async with consume(db) as events, trio.open_nursery() as nursery:
        event = await anext(events)
        with pytest.MonkeyPatch.context() as patch:
            held = []
            committer = leader(node).deliveries.group("g").host.committer
            patch.setattr(type(committer), "submit", lambda _, one, **__: held.append(one))
            nursery.start_soon(event.dead_letter, "bad")
            assert (await told(db)).state == "running"
        for proposal in held:
            committer.submit(proposal)
    now = await outcome(db)
    assert now.state == "dead"
    assert len(now.failures) == 1


async def test_a_history_has_each_attempt_with_its_times(node, db):
    await keep_history(db)
    await queue_up(db, "a")
    began_ms = node.now_ms
    async with consume(db) as events:
        for n, end in enumerate(["nack", "release", "ack"], 1):
            event = await anext(events)
            await trio.sleep(n)
            if end == "release":
                event.release()
            else:
                await (event.nack(0) if end == "nack" else event.ack())
    now = await told(db)
    assert endings(now) == [(1, "nacked"), (2, "interrupted"), (3, "succeeded")]
    assert [(seconds(one), one.is_exact) for one in now.attempts] == [(n, True) for n in (1, 2, 3)]
    assert [round((one.started_ts - began_ms) / 1000) for one in now.attempts] == [0, 1, 3]
    assert {one.worker.client for one in now.attempts} == {"library"}


async def test_time_in_a_workers_buffer_is_no_part_of_an_attempt(db):
    await keep_history(db)
    await queue_up(db, "abc")
    worker = Worker()

    @worker.handler("t", group="g", concurrency=1)
    async def job(_event):
        await trio.sleep(0.2)

    async with worker.running(db):
        await trio.sleep(2)
    attempts = [one for name in "abc" for one in (await outcome(db, name)).attempts]
    assert list(map(seconds, attempts)) == [0.2] * 3
    assert attempts[2].started_ts - attempts[0].started_ts >= 399


async def test_a_batch_and_a_transaction_have_attempts(db):
    await keep_history(db)
    await queue_up(db, "abc")
    async with consume(db) as events:
        batch = await anext(events.batches())
        await trio.sleep(1)
        await batch[:2].ack()
        async with batch[2].transaction():
            await trio.sleep(1)
    attempts = [one for name in "abc" for one in (await told(db, name)).attempts]
    assert [(one.ended_as, seconds(one)) for one in attempts] == [
        ("succeeded", n) for n in (1, 1, 2)
    ]


async def test_after_an_early_ack_a_history_waits_for_the_end(db):
    await keep_history(db)
    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        event = await start_acked(events)
        assert (await outcome(db)).status == "running"
        now = await told(db)
        assert now.status == "running"
        assert endings(now) == [(1, "started")]
        event.report("succeeded")
        now = await told(db)
    assert now.status == "succeeded"
    assert endings(now) == [(1, "succeeded")]
    assert seconds(now.attempts[0]) == 1


async def test_a_lost_workers_attempt_has_the_reason_for_its_repeat(node, db):
    await keep_history(db)
    await queue_up(db, "a")
    line = Line(node)
    async with line.consume() as events:
        await anext(events)
        line.block()
        await line.reset()
        await trio.sleep(RECONNECT_S + 1)
    assert await drained(db) == "a"
    now = await outcome(db)
    assert endings(now) == [(1, "worker_lost"), (2, "succeeded")]
    assert not now.attempts[0].is_exact


async def test_a_late_ack_keeps_the_reason_for_a_repeat(db):
    await keep_history(db)
    await db.update_group("t", "g", ack_timeout_ms=1000, backoff_ms=30_000)
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        await trio.sleep(3)
        await event.ack()
    now = await outcome(db)
    assert now.status == "succeeded"
    assert endings(now) == [(1, "timed_out")]
    assert seconds(now.attempts[0]) == 3


async def test_a_history_keeps_the_last_ten_attempts(node, db):
    await keep_history(db)
    await queue_up(db, "a")
    async with consume(db) as events:
        for _ in range(45):
            await (await anext(events)).nack(0, counts=False)
    assert [one.attempt for one in (await told(db)).attempts] == list(range(36, 46))
    marks = await leader(node).read(lambda: leader(node).outcomes.marks(0, 1, for_stories=True))
    assert sum(mark.is_attempt for mark in marks) == 40


async def test_a_history_can_be_turned_off(db):
    await keep_history(db)
    async with consume(db) as events:
        for name in "ab":
            await queue_up(db, name)
            await (await anext(events)).ack()
            assert not (await db.update_group("t", "g", history=False)).history
    assert [len((await outcome(db, name)).attempts) for name in "ab"] == [1, 0]


async def test_an_http_clients_attempts_have_the_times_of_their_leases(node, db):
    api = Api(node)
    await db.create_group("t", "g")
    await api.call("PATCH", GROUP, settings={"history": True, "max_attempts": 2})
    await queue_up(db, "a")
    for pid in (1, 2):
        pulled = await api.call("POST", f"{GROUP}/pull", wait=1, worker={"host": "h", "pid": pid})
        await trio.sleep(pid)
        receipts = [pulled["events"][0]["receipt"]]
        await api.call("POST", f"{GROUP}/nack", 204, receipts=receipts, delay=0)
    [now] = (await api.call("GET", "/topics/t/story", message_id="a"))["groups"]
    assert now["status"] == "failed"
    found = [(one["worker"]["pid"], round(one["duration_ms"] / 1000)) for one in now["attempts"]]
    assert found == [(1, 1), (2, 2)]


async def test_an_http_clients_attempt_loses_only_its_times_in_a_crash(node, db):
    await keep_history(db)
    await queue_up(db, "a")
    pulled = await Api(node).call("POST", f"{GROUP}/pull", wait=1)
    await crash(node)
    await Api(node).call("POST", f"{GROUP}/ack", 204, receipts=[pulled["events"][0]["receipt"]])
    [attempt] = (await outcome(db)).attempts
    assert attempt.ended_as == "succeeded"
    assert attempt.started_ts is None


async def test_a_priority_keeps_a_history_if_its_queue_does(db):
    for topic in ("celery", "celery__p3"):
        await db.create_topic(topic)
        await db.create_group(topic, "celery")
    await db.update_group("celery", "celery", history=True)
    assert (await db.group("celery__p3", "celery")).controls.history


async def test_a_webhooks_calls_are_attempts(clock):
    async with hooked(clock) as (_, db, _):
        await db.webhooks.create("t", "g", URL)
        await db.update_group("t", "g", history=True)
        await queue_up(db, "a")
        await trio.sleep(2)
        assert endings(await outcome(db)) == [(1, "succeeded")]


async def test_an_older_clients_ack_has_the_times_of_its_lease(client, db):
    await keep_history(db)
    await queue_up(db, "a")
    number = await client.subscribe("g")
    await client.events(1)
    await trio.sleep(2)
    runs = memoryview(array("q", [0, 1]).tobytes())
    with pytest.raises(InvalidArgument, match="timings"):
        await client.call(m.Ack, number, 0, runs, 0, False, b"short")
    await client.call(m.Ack, number, 0, runs)
    [attempt] = (await outcome(db)).attempts
    assert seconds(attempt) == 2
    assert not attempt.is_exact


async def test_a_range_is_read_with_its_outcomes(node, db):
    await keep_history(db)
    await queue_up(db, [str(n) for n in range(150)])
    async with consume(db) as events:
        for n in range(149):
            (await anext(events)).report("succeeded" if n % 50 else "failed")
    found = await read_finished(
        node.node.service._backend.stories, leader(node), range(1, 150), (), with_durations=True
    )
    assert [n for n, one in found.items() if one.status != "succeeded"] == [50, 100, 149]
    assert [len(one.attempts) for one in found.values()] == [1] * 148 + [0]


async def test_an_attempt_of_a_busy_group_takes_under_100_bytes(autojump_clock):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await keep_history(db)
        await queue_up(db, [str(n) for n in range(100)])
        async with consume(db) as events:
            for _ in range(100):
                (await anext(events)).ack_nowait()
                await trio.sleep(0.02)
    kept = [one for one in open_log(node.disk).scan() if one.kind == Kind.ATTEMPTS]
    assert 24 * 100 < sum(one.nbytes for one in kept) < 100 * 100


async def fail_one(db, name="a", key="k", error=None):
    await queue_up(db, [name], key)
    async with consume(db) as events:
        (await anext(events)).report("failed", error=error or key_error())
    return await outcome(db, name)


@pytest.mark.long
async def test_outcomes_survive_a_rebuild_and_follow_retention(clock):
    async with topic_broker(clock, topic=SHORT, **NODE) as (node, raw):
        async with node.library() as db:
            await keep_history(db)
            before = await fail_one(db)
        for how in ("stop", "views deleted"):
            await restart_and_wait(node, raw, how)
            async with node.library() as db:
                assert await outcome(db) == before
        assert list(leader(node).outcomes.marks(0, 1, for_stories=True))
        async with node.library() as db:
            await db.delete_group("t", "g")
        await days(node, raw, 7)
        assert list(leader(node).outcomes._store.scan(b"row:")) == []


@pytest.mark.long
async def test_outcomes_survive_a_restore(clock):
    async with source(clock) as (_, db, vault):
        await keep_history(db)
        before = await fail_one(db)
        await vault.create(db)
    async with vault.restored() as db:
        assert await outcome(db) == before
        assert (await db.group("t", "g")).controls.history


@pytest.mark.long
async def test_outcomes_survive_a_failover_and_may_be_reported_during_it(nodes):
    info = await nodes.topic(partitions=1)
    async with nodes.library(timeout_s=30) as db:
        await keep_history(db)
        before = await fail_one(db)
        await queue_up(db, "bc")
        async with consume(db, reserves=True) as events:
            early = await start_acked(events)
            late = await anext(events)
            await nodes[info.leaders[0]].kill()
            early.report("failed")
            late.ack_nowait()
            await trio.sleep(10)
        assert await outcome(db) == before
        assert endings(await outcome(db, "b")) == [(1, "failed")]
        assert endings(await outcome(db, "c")) == [(1, "succeeded")]


@pytest.mark.long
async def test_outcomes_follow_their_events_through_a_split(db):
    await keep_history(db)
    before = await fail_one(db, key=MOVES)
    await queue_up(db, "bcde", MOVES)
    async with consume(db, reserves=True) as events:
        early = await start_acked(events)
        acked, failed, nacked = [await anext(events) for _ in range(3)]
        await db.split_topic("t", 4)
        early.report("failed")
        failed.report("failed")
        await acked.ack()
        await nacked.nack(60)
        await trio.sleep(2)
    assert await outcome(db) == before
    found = [await outcome(db, name) for name in "bcde"]
    assert [one.status for one in found] == ["failed", "succeeded", "failed", "retrying"]
    assert [[one.ended_as for one in now.attempts] for now in found] == [
        [name] for name in ("failed", "succeeded", "failed", "nacked")
    ]


@pytest.mark.long
@pytest.mark.parametrize("key", [STAYS, MOVES])
async def test_an_http_clients_attempt_outlasts_a_split(node, db, key):
    await keep_history(db)
    await queue_up(db, "a", key)
    pulled = await Api(node).call("POST", f"{GROUP}/pull", wait=1)
    await db.split_topic("t", 4)
    await Api(node).call("POST", f"{GROUP}/ack", 204, receipts=[pulled["events"][0]["receipt"]])
    assert endings(await told(db)) == [(1, "succeeded")]


@pytest.mark.long
async def test_an_erasure_removes_reported_errors_and_admits_no_later_one(clock):
    async with topic_broker(clock, erasure_delay_ms=5000) as (node, _), node.library() as db:
        await fail_one(db, error=ValueError(CANARY.decode()))
        await queue_up(db, "b")
        async with consume(db, reserves=True) as events:
            event = await start_acked(events)
        assert holders(node)
        await db.erase("t", key="k")
        await finished(db)
        event.report("failed", CANARY.decode())
        await trio.sleep(1)
        assert holders(node) == []


async def test_reporting_needs_consume_and_reading_needs_read(clock):
    async with secured_broker(clock) as (node, admin):
        await queue_up(admin, "a")
        async with node.library(token=await token_of(admin, "ann", "consume:t")) as db:
            async with consume(db) as events:
                (await anext(events)).report("failed")
            with pytest.raises(AuthError):
                await outcome(db)
        assert (await outcome(admin)).status == "failed"


@pytest.mark.long
async def test_a_full_disk_takes_the_ack_and_says_that_it_drops_the_report(autojump_clock, caplog):
    async with topic_broker(autojump_clock, **SMALL) as (node, raw), node.library() as db:
        await keep_history(db)
        await queue_up(db, [str(n) for n in range(100)])
        node.leave_free(700 * KB)
        await fill_up(raw)
        async with consume(db, credits=1) as events:
            for _ in range(100):
                (await anext(events)).report("failed", "x" * 9000)
        assert (await outcome(db, "99")).state == "acked"
        assert "the node's disk is full" in caplog.text


async def test_waiting_reports_of_acked_jobs_have_a_limit(db, monkeypatch, caplog):
    monkeypatch.setattr(reports, "_WAITING_BYTES", 1)
    await queue_up(db, "ab")
    async with consume(db) as events:
        await (batch := await anext(events.batches())).ack()
        for event in batch:
            event.report("failed")
    assert "too many are waiting" in caplog.text


async def test_a_report_that_acks_is_never_dropped_for_its_size(db, monkeypatch):
    monkeypatch.setattr(reports, "_WAITING_BYTES", 1)
    await queue_up(db, "ab")
    async with consume(db) as events:
        for event in await anext(events.batches()):
            event.report("failed")
    assert [(await outcome(db, name)).status for name in "ab"] == ["failed"] * 2


async def test_a_large_story_keeps_the_newest_tracebacks_and_all_reasons(db, monkeypatch):
    await queue_up(db, "a")
    async with consume(db) as events:
        for _ in range(2):
            await (await anext(events)).nack(0, error=key_error())
    old, new = (await outcome(db)).failures
    monkeypatch.setattr(outcomes, "_TRACEBACK_BYTES", len(new.traceback) + 200)
    failures = (await outcome(db)).failures
    assert [one.traceback for one in failures] == ["", new.traceback]
    assert [one.reason for one in failures] == [old.reason, new.reason]


async def test_a_reset_during_a_report_leaves_the_job_waiting(db, monkeypatch):
    read = node_reports.MarkReader.of

    async def slow_read(*arguments):
        await trio.sleep(2)
        return await read(*arguments)

    await queue_up(db, "a")
    async with consume(db, reserves=True) as events:
        event = await start_acked(events, will_report=False)
    with monkeypatch.context() as patch:
        patch.setattr(node_reports.MarkReader, "of", slow_read)
        event.report("failed")
        await trio.sleep(1)
        await db.reset_group("t", "g", to="earliest")
    await trio.sleep(5)
    assert (await outcome(db)).status == "waiting"
    assert await drained(db) == "a"


async def test_jobs_before_a_forgotten_reset_are_no_successes(db, monkeypatch):
    monkeypatch.setattr(resets, "_STARTS_MAX", 2)
    for name in "abc":
        await queue_up(db, name)
        async with consume(db) as events:
            (await anext(events)).report("failed")
        await db.reset_group("t", "g", to="latest")
    statuses = [(await outcome(db, name)).status for name in "abc"]
    assert statuses == ["skipped", "skipped", "failed"]
