"""A job that is run again stays one job, and its first ending is final (I47)."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.fired import resolving
from chronosdb.node.fired.dead_letters import DeadLetters
from tests.node.fired.letters import ONCE, ids, listed, publish, read
from tests.support.http_api import Api
from tests.support.in_process import topic_broker

RESTARTS = ["none", "stop", "crash", "rebuild"]


@pytest.fixture
async def node(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _):
        yield node


async def restart(node, how):
    if how != "none":
        await (node.crash() if how == "crash" else node.stop())
        with pytest.MonkeyPatch.context() as patch:
            if how == "rebuild":
                patch.setattr("chronosdb.node.partition.views.state._VIEWS_VERSION", 99)
            await node.start()


async def statuses(node):
    [task] = (await Api(node).get("/topics/t/tasks", since=0))["tasks"]
    return task["statuses"]


async def failed(db, group="g"):
    return [one.event.message_id async for one in db.group_events("t", group, status=["failed"])]


@pytest.mark.parametrize("how", RESTARTS)
async def test_jobs_that_succeed_after_reruns_count_once(node, db, how):
    names = await publish(db, 7)
    for attempt in (1, 2):
        assert {one.attempt for one in await read(db, "g", fail=True)} == {attempt}
        assert await failed(db) == await listed(db) == names
        assert await db.dlq.retry("t") == 7
        await restart(node, how)
        assert await statuses(node) == {"retrying": 7}
    assert [(one.offset, one.attempt) for one in await read(db, "g", for_s=20)] == [
        (offset, 3) for offset in range(7)
    ]
    await restart(node, how)
    assert await statuses(node) == {"succeeded": 7}
    assert await failed(db) == []
    assert ids([one async for one in db.replay("t")]) == names


@pytest.mark.parametrize("how", RESTARTS)
async def test_a_job_that_fails_again_leaves_its_neighbours_failed(node, db, how):
    names = await publish(db, 3)
    await read(db, "g", fail=True)
    await db.dlq.retry("t", ids=names[-1:])
    await read(db, "g", fail=True)
    await restart(node, how)
    assert await statuses(node) == {"failed": 3}


async def test_a_rerun_gets_all_its_attempts_again(db):
    await db.update_topic("t", max_attempts=2, backoff_ms=10)
    await publish(db, 1)
    await read(db, "g", fail=True)
    await db.dlq.retry("t")
    assert [one.attempt for one in await read(db, "g", fail=True)] == [3, 4]
    assert [one.attempts async for one in db.dlq.list("t")] == [4]


@pytest.mark.parametrize("mode", ["shared", "ordered", "keyed", "fair"])
async def test_a_rerun_has_its_own_time_and_does_not_expire(db, mode):
    await db.publish("t", b"", message_id="a", key="k", expires_after=5)
    async with db.consume("t", group="g", mode=mode) as events:
        first = await anext(events)
        await first.nack()
        await trio.sleep(10)
        await db.dlq.retry("t")
        second = await events.receive(1)
        assert second.schedule_ts >= first.schedule_ts + 10_000
        assert second.expires_ts is None
        await second.nack()
        await trio.sleep(1)
    assert await listed(db) == ["a"]


@pytest.mark.parametrize("how", RESTARTS[:3])
@pytest.mark.parametrize("later", ["running", "retrying"])
async def test_a_rerun_waits_for_the_event_that_has_its_key(node, db, how, later):
    await db.publish_many("t", [Event(payload=b"", message_id=name, key="k") for name in "ab"])
    async with db.consume("t", group="g", mode="keyed") as events:
        await (await anext(events)).nack()
        running = await anext(events)
        running.keep_alive()
        if later == "retrying":
            await running.nack(20, counts=False)
        await db.dlq.retry("t")
        await restart(node, how)
        assert await events.receive(15) is None
        await (running if later == "running" else await anext(events)).ack()
        assert (await events.receive(1)).message_id == "a"


@pytest.mark.parametrize("how", RESTARTS[1:3])
async def test_a_running_rerun_keeps_its_lease_and_its_key_through_a_restart(node, db, how):
    await db.publish("t", b"", message_id="a", key="k")
    async with db.consume("t", group="g", mode="keyed") as events:
        await (await anext(events)).nack()
        await trio.sleep(1)
        await db.dlq.retry("t")
        running = await anext(events)
        running.keep_alive()
        await db.publish("t", b"", message_id="b", key="k")
        await restart(node, how)
        assert await events.receive(15) is None
        await running.ack()
        assert (await events.receive(1)).message_id == "b"


async def test_a_rerun_counts_for_the_limit_of_its_key(db):
    await db.publish_many("t", [Event(payload=b"", message_id=name, key="k") for name in "ab"])
    await db.create_group("t", "g", mode="fair")
    await db.update_group("t", "g", key_concurrency=1)
    async with db.consume("t", group="g", mode="fair") as events:
        await (await anext(events)).nack()
        running = await anext(events)
        await trio.sleep(1)
        await db.dlq.retry("t")
        assert await events.receive(2) is None
        await running.ack()
        assert (await events.receive(1)).message_id == "a"


@pytest.mark.parametrize(("action", "status"), [("purge", "purged"), ("redrive", "retried")])
@pytest.mark.parametrize("how", ["none", "rebuild"])
async def test_a_job_says_what_has_become_of_its_letter(node, db, action, status, how):
    gone, kept = await publish(db, 2)
    await read(db, "g", fail=True)
    await getattr(db.dlq, action)("t", ids=[gone])
    await restart(node, how)
    assert (await db.wait("t", gone, timeout=1)).status == status
    assert await failed(db) == [kept]


async def test_a_repeated_retry_does_not_run_a_job_that_has_succeeded(db):
    await publish(db, 1)
    await read(db, "g", fail=True)
    await db.dlq.retry("t")
    await read(db, "g")
    await db.reset_group("t.dlq", "chronos.redrive", to="earliest")
    await db.dlq.retry("t")
    assert await read(db, "g") == await listed(db) == []


@pytest.mark.parametrize("how", RESTARTS)
@pytest.mark.parametrize("via", ["letter", "http"])
async def test_a_job_goes_on_after_a_reset_beyond_it(node, db, via, how):
    [name] = await publish(db, 1)
    await read(db, "g", fail=True)
    await db.reset_group("t", "g", to="latest")
    if via == "http":
        await Api(node).post("/topics/t/rerun", message_id=name, partition=0, offset=0)
    else:
        await db.dlq.retry("t")
    await restart(node, how)
    assert [(one.offset, one.attempt) for one in await read(db, "g", for_s=20)] == [(0, 2)]
    await db.dlq.retry("t")
    assert await read(db, "g") == await failed(db) == await listed(db) == []
    assert (await db.story("t", name)).status == "succeeded"


async def test_a_rerun_after_a_reset_takes_only_its_own_letter_off_the_list(node, db):
    for _ in range(2):
        await db.publish("t", b"", message_id="a", replace=True)
        await read(db, "g", fail=True)
    await read(db, "h", fail=True)
    await db.reset_group("t", "g", to="latest")
    await Api(node).post("/topics/t/rerun", message_id="a", partition=0, offset=0, group="g")
    letters = [(one.group, one.offset) async for one in db.dlq.list("t")]
    assert letters == [("g", 1), ("h", 0), ("h", 1)]
    assert [one.offset for one in await read(db, "g")] == [0]


async def test_concurrent_retries_count_each_letter_once(db):
    async def retry():
        counts.append(await db.dlq.retry("t"))

    counts = []
    await publish(db, 5)
    await read(db, "g", fail=True)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(retry)
    assert sum(counts) == 5


async def test_a_job_that_a_reset_has_skipped_is_not_run_again(node, db):
    [name] = await publish(db, 1)
    await db.create_group("t", "g", mode="shared")
    await db.reset_group("t", "g", to="latest")
    await Api(node).post("/topics/t/rerun", 409, message_id=name, partition=0, offset=0)


@pytest.mark.parametrize("status", ["purged", "cancelled"])
async def test_a_job_that_was_given_up_is_not_run_again(node, db, status):
    [name] = await publish(db, 1)
    await read(db, "g", fail=True)
    if status == "purged":
        await db.dlq.purge("t")
    else:
        await db.dlq.retry("t")
        await db.cancel("t", name, retries=True)
    problem = await Api(node).post("/topics/t/rerun", 409, message_id=name, partition=0, offset=0)
    assert f"is {status}" in str(problem)


@pytest.mark.parametrize("action", ["retry", "redrive"])
async def test_the_rerun_of_a_job_that_runs_again_is_a_duplicate(node, db, action):
    [name] = await publish(db, 1)
    await read(db, "g", fail=True)
    await getattr(db.dlq, action)("t")
    done = await Api(node).post("/topics/t/rerun", message_id=name, partition=0, offset=0)
    assert done["duplicate"]


async def test_a_rerun_finds_a_place_from_before_a_split(node, db):
    names = await publish(db, 8)
    await read(db, "g", fail=True)
    await db.split_topic("t", 4)
    for offset, name in enumerate(names):
        await Api(node).post("/topics/t/rerun", message_id=name, partition=0, offset=offset)
    again = await read(db, "g", for_s=20)
    assert ids(again) == names
    assert {one.partition for one in again} != {0}


async def test_reruns_beyond_the_limit_are_copies(db, monkeypatch):
    monkeypatch.setattr(resolving, "RERUNS_MAX", 2)
    names = await publish(db, 3)
    await read(db, "g", fail=True)
    assert await db.dlq.retry("t") == 3
    assert [(one.message_id, one.offset) for one in await read(db, "g")] == [
        *zip(names, (0, 1, 3), strict=True)
    ]
    assert (await db.story("t", names[2])).status == "succeeded"
    assert await failed(db) == []


async def test_a_late_report_of_the_failure_does_not_end_the_rerun(node, db):
    await publish(db, 1)
    async with db.consume("t", group="g", mode="shared") as events:
        first = await anext(events)
        first.report("failed")
        await trio.sleep(1)
        await db.pause_group("t", "g")
        await Api(node).post("/topics/t/rerun", message_id="e000", partition=0, offset=0)
        first.report("failed")
        await trio.sleep(1)
    assert (await db.story("t", "e000")).status == "retrying"


@pytest.mark.parametrize("pause_s", [0, 1])
@pytest.mark.parametrize("first_is_plain", [False, True])
async def test_the_first_success_keeps_its_result(db, pause_s, first_is_plain):
    await db.update_topic("t", max_attempts=5, ack_timeout_ms=1000, backoff_ms=10)
    await publish(db, 1)
    async with db.consume("t", group="g", mode="shared") as events:
        first = await anext(events)
        second = await anext(events)
        await first.ack() if first_is_plain else first.report("succeeded", result=1)
        await trio.sleep(pause_s)
        second.report("succeeded", result=2)
    assert (await db.story("t", "e000")).of("g").result == (None if first_is_plain else 1)


@pytest.mark.parametrize("action", ["retry", "purge", "redrive"])
@pytest.mark.parametrize("exists", [False, True])
async def test_a_hook_gets_only_the_letters_that_are_still_listed(db, action, exists):
    gone, kept = await publish(db, 2)
    await read(db, "g", fail=True)
    if exists:
        async with db.consume("t.dlq", group="tasks", mode="shared"):
            pass
    await getattr(db.dlq, action)("t", ids=[gone])
    for group, wanted in (("tasks", [kept]), ("audit", [gone, kept])):
        async with db.consume("t.dlq", group=group, mode="shared") as letters:
            await trio.sleep(1)
            assert [one.meta["message_id"] for one in await letters.poll(5)] == wanted


async def test_jobs_that_went_on_as_copies_count_once(node, db, monkeypatch):
    monkeypatch.setattr(DeadLetters, "_has_level", False)  # As in 0.12.0.
    *again, left = await publish(db, 4)
    for _ in range(2):
        await read(db, "g", fail=True)
        await db.dlq.retry("t", ids=again)
    await read(db, "g")
    monkeypatch.undo()
    await restart(node, "stop")
    assert await statuses(node) == {"succeeded": 3, "failed": 1}
    assert await failed(db) == [left]
    rows = await Api(node).pages("/topics/t/replay", by="fired", status="failed")
    assert [row["message_id"] for row in rows] == [left]
