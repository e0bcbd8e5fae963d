"""A success can carry a result, and a running job can show its progress."""

import pytest
import trio

from chronosdb.client import Conflict, Delivery, InvalidArgument, Overloaded, Timeout, Worker
from chronosdb.node.fired import running
from chronosdb.node.partition.stored import records
from chronosdb.wal import OutOfRange
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_PROGRESS_BYTES, MAX_RESULT_BYTES
from tests.node.backup.support import source
from tests.node.fired.reporting import MOVES, STAYS, leader, start_acked, told
from tests.node.fired.support import CANARY, consume, finished, holders, outcome, queue_up
from tests.node.partition.support import KB, NODE, SHORT, SMALL, days, fill_up, restart_and_wait
from tests.support.in_process import topic_broker
from tests.support.kafka import kafka_broker
from tests.support.partition_log import open_log

LARGEST = "x" * (MAX_RESULT_BYTES - 2)


async def succeed(event, result, how="report"):
    if how == "transaction":
        async with event.transaction() as tx:
            tx.set_result(result)
    else:
        event.report("succeeded", result=result)


async def finish_one(db, result, how="report", name="a", key="k", *, group="g"):
    await queue_up(db, [name], key)
    async with consume(db, group, reserves=how == "early") as events:
        await succeed(
            await start_acked(events) if how == "early" else await anext(events), result, how
        )
    await trio.sleep(1)


@pytest.mark.parametrize("how", ["report", "early", "transaction"])
@pytest.mark.parametrize("result", [{"total": 9.5, "to": "Zoë"}, 0, "", LARGEST], ids=range(4))
async def test_a_result_is_in_the_story_after_a_crash(node, db, how, result):
    await finish_one(db, result, how)
    await node.crash()
    await node.start()
    now = await outcome(db)
    assert now.status == "succeeded"
    assert now.result == result


@pytest.mark.parametrize("how", ["report", "transaction"])
async def test_a_result_is_in_the_record_of_its_ack(autojump_clock, how):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await finish_one(db, 7, how)
    kinds = [{part.kind for part in records.parts(one)} for one in open_log(node.disk).scan()]
    [acks] = [own for own in kinds if records.Kind.SETTLE in own]
    assert records.Kind.FAILURE in acks


async def test_each_of_many_jobs_has_its_own_result(db):
    await queue_up(db, [str(n) for n in range(200)])
    async with consume(db) as events:
        for _ in range(200):
            event = await anext(events)
            event.report("succeeded", result=int(event.message_id))
    assert [(await outcome(db, str(n))).result for n in range(200)] == list(range(200))


@pytest.mark.parametrize(
    ("result", "message"),
    [(LARGEST + "x", "limit is 1048576"), ("é" * 600_000, "limit is"), (object(), "encoded")],
    ids=range(3),
)
async def test_a_bad_result_is_refused_and_leaves_the_event_open(db, result, message):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        with pytest.raises(InvalidArgument, match=message):
            event.report("succeeded", result=result)
        assert not event.settled


async def test_only_one_jobs_success_has_a_result(db):
    await queue_up(db, "ab")
    async with consume(db) as events:
        batch = await anext(events.batches())
        with pytest.raises(InvalidArgument, match="succeeded"):
            batch[0].report("failed", result=1)
        with pytest.raises(InvalidArgument, match="one event"):
            await succeed(batch, 1, "transaction")


@pytest.mark.parametrize("text", ["{", "NaN", "[" * 100_000], ids=range(3))
async def test_the_node_refuses_a_result_that_is_not_json(db, text):
    attempt = m.Reported(0, 1, "succeeded", 0, None, result_json=text)
    with pytest.raises(InvalidArgument, match="must be JSON"):
        await db._cluster.call(
            m.ReportJobs(0, "t", 0, "g", 0, m.Reporter("", "", "", 1), [attempt])
        )


async def test_a_handlers_return_value_is_dropped(db):
    worker = Worker()

    @worker.handler("t", group="g")
    async def handle(_event):
        return 42

    await queue_up(db, "a")
    await worker.run(db, signals=False, max_events=1)
    assert (await outcome(db)).result is None


async def test_a_result_beyond_the_segment_size_fails_its_job(autojump_clock):
    async with topic_broker(autojump_clock, **SMALL) as (node, _), node.library() as db:
        await finish_one(db, LARGEST)
        now = await outcome(db)
    assert now.status == "failed"
    assert "segment_bytes" in now.failures[0].reason


@pytest.mark.long
async def test_a_result_waits_for_disk_space_and_its_job_does_not_run_again(autojump_clock):
    async with topic_broker(autojump_clock, **SMALL) as (node, raw), node.library() as db:
        await db.create_group("t", "g", mode="shared")
        await queue_up(db, "a")
        node.leave_free(700 * KB)
        await fill_up(raw)
        async with consume(db, credits=1) as events:
            event = await anext(events)
            node.leave_free(0)
            event.report("succeeded", result=1)
            await trio.sleep(100)
            assert (await outcome(db)).status == "running"
            node.leave_free(10_000_000 * KB)
            await trio.sleep(10)
            now = await outcome(db)
    assert now.result == 1
    assert now.failures == []


@pytest.mark.long
async def test_results_beyond_one_story_are_read_by_their_group(db):
    for group in "abcdef":
        await finish_one(db, LARGEST, group=group)
    last = (await db.story("t", "a")).of("f")
    assert last.result_bytes == MAX_RESULT_BYTES
    with pytest.raises(Conflict, match="group='f'"):
        _ = last.result
    assert (await db.story("t", "a", group="f")).of("f").result == LARGEST


async def test_a_reset_drops_the_result_of_a_job_that_it_repeats(db):
    await finish_one(db, 1)
    await db.reset_group("t", "g", to="earliest")
    async with consume(db) as events:
        await (await anext(events)).ack()
    assert (await outcome(db)).result is None


@pytest.mark.long
@pytest.mark.parametrize("how", ["report", "early", "transaction"])
async def test_an_erasure_removes_results_and_admits_no_later_one(clock, how):
    async with topic_broker(clock, erasure_delay_ms=5000) as (node, _), node.library() as db:
        await finish_one(db, "kept", how, "c", "other")
        await finish_one(db, CANARY.decode(), how)
        await queue_up(db, "b")
        async with consume(db, reserves=how == "early") as events:
            event = await (start_acked(events) if how == "early" else anext(events))
            assert holders(node)
            await db.erase("t", key="k")
            await finished(db)
            event.report("succeeded", result=CANARY.decode())
        await node.restart()
        assert holders(node) == []
        assert (await outcome(db, "c")).result == "kept"


@pytest.mark.long
@pytest.mark.parametrize("how", ["report", "transaction"])
@pytest.mark.parametrize("key", [STAYS, MOVES])
async def test_results_and_progress_follow_their_events_through_a_split(db, key, how):
    await finish_one(db, "before", key=key)
    await queue_up(db, "b", key)
    async with consume(db) as events:
        event = await anext(events)
        event.keep_alive()
        event.progress(50)
        await db.split_topic("t", 4)
        await trio.sleep(5)
        assert (await outcome(db, "b")).progress == 50
        await succeed(event, "after", how)
    assert [(await told(db, name)).result for name in "ab"] == ["before", "after"]


@pytest.mark.long
async def test_a_failover_keeps_results_and_gets_progress_again(nodes):
    info = await nodes.topic(partitions=1)
    async with nodes.library(timeout_s=30) as db:
        await queue_up(db, "ab")
        async with consume(db) as events:
            first, second = await anext(events.batches())
            second.keep_alive()
            second.progress({"done": 3})
            await trio.sleep(1)
            await nodes[info.leaders[0]].kill()
            first.report("succeeded", result=1)
            await trio.sleep(10)
            assert (await outcome(db)).result == 1
            assert (await outcome(db, "b")).progress == {"done": 3}


@pytest.mark.parametrize("is_early", [False, True])
async def test_progress_is_shown_while_its_job_runs_and_writes_nothing(node, db, is_early):
    await queue_up(db, "a")
    async with consume(db, reserves=is_early) as events:
        event = await start_acked(events) if is_early else await anext(events)
        event.keep_alive()
        await trio.sleep(1)
        lsn = leader(node).applied_lsn
        for percent in range(100):
            event.progress(percent)
            await trio.sleep(0.1)
        assert (await told(db)).progress == 99
        assert leader(node).applied_lsn == lsn
        event.report("succeeded")
    assert (await told(db)).progress is None


async def test_the_client_throttles_progress(node, db, monkeypatch):
    running = node.node.service._backend.running
    calls = []
    monkeypatch.setattr(running, "note", lambda *arguments: calls.append(arguments))
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        for percent in range(1000):
            event.progress(percent)
            await trio.sleep(0.002)
    assert 7 <= len(calls) <= 9


async def test_a_later_attempt_does_not_show_an_earlier_ones_progress(node, db):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        event.progress(90)
        await trio.sleep(1)
        await event.nack(0)
        (await anext(events)).keep_alive()
        assert (await told(db)).progress is None
        await trio.sleep(12)
    assert node.node.service._backend.running._progress_bytes == 0


async def test_progress_has_a_limit(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        with pytest.raises(InvalidArgument, match="limit is 4096"):
            (await anext(events)).progress("x" * MAX_PROGRESS_BYTES)


@pytest.mark.parametrize("how", ["report", "early", "transaction"])
async def test_a_groups_history_keeps_the_result(db, how):
    await db.create_group("t", "g", mode="shared")
    await db.update_group("t", "g", history=True)
    await finish_one(db, 1, how)
    assert (await outcome(db)).result == 1


@pytest.mark.parametrize(
    "later",
    [{"ended_as": "failed"}, {"ended_as": "succeeded", "result": 8}, {"ended_as": "ignored"}],
)
async def test_a_further_report_does_not_replace_a_success(db, later):
    await queue_up(db, "a")
    async with consume(db) as events:
        (event := await anext(events)).report("succeeded", result=7)
        await trio.sleep(1)
        event.report(**later)
    assert (await told(db)).result == 7


@pytest.mark.long
async def test_a_result_survives_a_restore(clock):
    async with source(clock) as (_, db, vault):
        await finish_one(db, [1])
        await vault.create(db)
    async with vault.restored() as db:
        assert (await outcome(db)).result == [1]


@pytest.mark.long
async def test_a_result_survives_a_rebuild_and_follows_retention(clock):
    settings = NODE | {"segment_bytes": 64 * KB}
    async with topic_broker(clock, topic=SHORT, **settings) as (node, raw):
        async with node.library() as db:
            await finish_one(db, CANARY.decode())
        await restart_and_wait(node, raw, "views deleted")
        async with node.library() as db:
            assert (await outcome(db)).result == CANARY.decode()
            await db.delete_group("t", "g")
        await days(node, raw, 7)
        assert list(leader(node).outcomes._store.scan(b"job:", b"job;")) == []
        assert holders(node) == []


@pytest.mark.parametrize("field", ["result_json", "progress_json"])
async def test_the_node_refuses_a_failure_with_a_value(db, field):
    attempt = m.Reported(0, 1, "failed", 0, None, **{field: "1"})
    with pytest.raises(InvalidArgument, match="only a success has a result"):
        await db._cluster.call(
            m.ReportJobs(0, "t", 0, "g", 0, m.Reporter("", "", "", 1), [attempt])
        )


async def test_progress_that_finds_no_memory_is_logged_and_its_job_ends(db, monkeypatch, caplog):
    monkeypatch.setattr(running, "_PROGRESS_BYTES", -1)
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        event.progress(1)
        await trio.sleep(20)
        assert (await outcome(db)).progress is None
        await succeed(event, 2)
    assert (await outcome(db)).result == 2
    assert "stories lack the progress of jobs" in caplog.text


async def test_a_sweep_in_steps_keeps_the_progress_of_a_running_job(db, monkeypatch):
    monkeypatch.setattr(running, "_SWEEP_STEP", 1)
    await queue_up(db, "ab")
    async with consume(db) as events:
        first = await anext(events)
        second = await anext(events)
        first.progress(1)
        second.progress(2)
        await trio.sleep(3)
        await first.ack()
        await trio.sleep(running._SWEEP_CHECKS + 1)
        assert (await outcome(db, "b")).progress == 2


async def test_a_success_whose_result_retention_has_just_deleted_is_unknown(node, db, monkeypatch):
    await finish_one(db, 7)
    log = leader(node).history().log
    [mark] = leader(node).outcomes.marks(0, 1, for_stories=True)
    read = type(log).read

    def read_the_rest(self, lsn):
        if lsn == mark.lsn:
            raise OutOfRange("deleted")
        return read(self, lsn)

    monkeypatch.setattr(type(log), "read", read_the_rest)
    assert (await outcome(db)).status == "unknown"


async def test_an_ended_transaction_takes_no_result(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        async with (await anext(events)).transaction() as tx:
            tx.set_result(1)
        with pytest.raises(RuntimeError, match="set its result inside"):
            tx.set_result(2)
    assert (await outcome(db)).result == 1


@pytest.mark.parametrize("then", ["ack_nowait", "release"])
async def test_nothing_overtakes_the_report_of_a_result(db, then):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        event.report("succeeded", result=7)
        getattr(event, then)()
        assert await events.receive(2) is None
    assert (await outcome(db)).result == 7


async def test_an_ack_times_out_behind_its_report_and_the_result_is_kept(node):
    async with node.library(timeout_s=2) as db:
        await queue_up(db, "a")
        async with consume(db) as events:
            event = await anext(events)
            await node.crash()
            event.report("succeeded", result=7)
            with pytest.raises(Timeout, match="confirmed the reports"):
                await event.ack()
            await node.start()
            await trio.sleep(10)
        assert (await outcome(db)).result == 7


async def test_a_kafka_group_takes_no_report(clock):
    async with kafka_broker(clock) as (_, db, raw):
        await queue_up(db, "a")
        topics = [{"name": "t", "partitions": [{"committed_offset": 0}]}]
        await raw.request("offset_commit", 8, group_id="g", topics=topics)
        attempt = m.Reported(0, 1, "failed", 0, None)
        with pytest.raises(Conflict, match="takes no reports"):
            await db._cluster.call(
                m.ReportJobs(0, "t", 0, "g", 0, m.Reporter("", "", "", 1), [attempt])
            )
        assert (await db.group("t", "g")).lag == 1


async def test_a_result_that_is_no_unicode_is_refused(db):
    await queue_up(db, "a")
    async with consume(db) as events:
        event = await anext(events)
        with pytest.raises(InvalidArgument, match="cannot be encoded"):
            event.report("succeeded", result="\ud800")


async def test_a_report_after_the_close_of_its_client_is_logged_and_acks_nothing(node, db, caplog):
    await queue_up(db, "a")
    async with node.library() as other, consume(other) as events:
        event = await anext(events)
    event.report("succeeded", result=7)
    await trio.sleep(1)
    assert (await outcome(db)).result is None
    assert "the client is closed" in caplog.text


async def fill_disk_behind(node, raw, db, names):
    """Queue some jobs, and leave only the reserve, of which the logs may use 768 KB."""
    await db.create_group("t", "g", mode="shared")
    await queue_up(db, names)
    node.leave_free(1100 * KB)
    await fill_up(raw)
    node.leave_free(1023 * KB)


FULL = SMALL | {"disk_reserve_bytes": 1024 * KB}


@pytest.mark.long
@pytest.mark.parametrize("how", ["report", "transaction"])
async def test_jobs_with_results_drain_a_full_disk(autojump_clock, how, caplog):
    async with topic_broker(autojump_clock, **FULL) as (node, raw), node.library() as db:
        await fill_disk_behind(node, raw, db, names := [str(n) for n in range(100)])
        async with consume(db, credits=10) as events:
            for _ in names:
                await succeed(event := await anext(events), event.message_id * 1000, how)
        for name in names:
            assert (await outcome(db, name)).result == name * 1000
        with pytest.raises(Overloaded, match="no disk space"):
            await db.publish("t", b"x" * 20 * KB)
    assert "stories lack" not in caplog.text


@pytest.mark.long
async def test_early_acks_drain_a_full_disk(autojump_clock):
    async with topic_broker(autojump_clock, **FULL) as (node, raw), node.library() as db:
        await fill_disk_behind(node, raw, db, names := [str(n) for n in range(200)])
        with trio.fail_after(5):
            async with consume(db, credits=1) as events:
                for _ in names:
                    assert await (await anext(events)).start(ack=True)


@pytest.mark.long
@pytest.mark.parametrize("how", ["report", "transaction"])
async def test_large_results_wait_for_space_and_leave_room_for_other_endings(autojump_clock, how):
    worker = Worker()
    starts = []

    @worker.handler("t", group="g", concurrency=20)
    async def export(event: Delivery):
        starts.append(event.message_id)
        await succeed(event, "x" * 100 * KB, how)

    async with topic_broker(autojump_clock, **FULL) as (node, raw), node.library() as db:
        await db.create_group("t", "other", mode="shared")
        await fill_disk_behind(node, raw, db, names := [str(n) for n in range(20)])
        async with worker.running(db):
            await trio.sleep(60)
            outcomes = [(await db.story("t", name)).of("g") for name in names]
            assert {(one.status, one.result is None) for one in outcomes} <= {
                ("succeeded", False),
                ("running", True),
            }
            assert sum(one.status == "succeeded" for one in outcomes) < 6
            async with db.consume("t", group="other", mode="shared") as events:
                for _ in names:
                    await succeed(await anext(events), "x" * 4000, how)
            assert (await db.group("t", "other")).lag == 0
            node.leave_free(10_000 * KB)
            for name in names:
                assert (await db.wait("t", name, timeout=30)).of("g").result == "x" * 100 * KB
    assert sorted(starts) == sorted(names)
