"""Jobs that were resolved below feature level 10 get their notes afterwards (I47)."""

import pytest
import trio

from chronosdb.node.fired import backfill
from chronosdb.node.fired.backfill import Backfill
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.node.partition.partition import Partition
from chronosdb.raft import LATEST_LEVEL, OLDEST_LEVEL
from chronosdb.wal import LogClosed, OutOfFiles
from chronosdb.wire.errors import Overloaded
from tests.node.fired.letters import ONCE, listed, publish, read
from tests.support.feature_levels import install, mixed
from tests.support.http_api import Api
from tests.support.in_process import broker


@pytest.fixture
async def node(clock):
    async with broker(clock, start=False) as node:
        install(node, OLDEST_LEVEL)
        await node.start()
        async with node.library() as db:
            await db.create_topic("t", 2, **ONCE)
        yield node


async def upgrade(node):
    await node.stop()
    install(node, LATEST_LEVEL)
    await node.start()
    await trio.sleep(5)


async def repeat(db, name):
    """Do what `POST …/rerun` did in 0.12.0."""
    event = (await db.story("t", name)).event
    again = f"again-{event.partition}-{event.offset}-{event.published_ts}"
    await db.publish("t", b"", message_id=again, key=event.key)
    assert len(await read(db, "g")) == 1


async def statuses(db, names):
    return [(await db.story("t", name)).status for name in names]


async def dead(db, number):
    names = await publish(db, number)
    await read(db, "g", fail=True)
    return names


@pytest.mark.parametrize(("action", "status"), [("purge", "purged"), ("redrive", "retried")])
async def test_a_job_learns_what_has_become_of_its_letter(node, db, monkeypatch, action, status):
    monkeypatch.setattr(backfill, "_STEP_EVENTS", 2)
    *gone, kept = names = await dead(db, 8)
    await getattr(db.dlq, action)("t", ids=gone)
    assert await statuses(db, gone) == ["failed"] * 7
    await upgrade(node)
    assert await statuses(db, names) == [status] * 7 + ["failed"]
    assert await listed(db) == [kept]


@pytest.mark.parametrize("error", [LogClosed, OutOfFiles])
async def test_a_log_that_cannot_be_read_for_now_only_delays_the_notes(
    node, db, monkeypatch, error
):
    """A leader that steps down closes its log under the reads that are in progress."""
    names = await dead(db, 1)
    await db.dlq.purge("t", ids=names)
    firings = Partition.firings

    async def fail_once(*_arguments):
        monkeypatch.setattr(Partition, "firings", firings)
        raise error("the log cannot be read")

    await node.stop()
    monkeypatch.setattr(Partition, "firings", fail_once)
    install(node, LATEST_LEVEL)
    await node.start()
    await trio.sleep(5)
    assert Partition.firings is firings
    assert await statuses(db, names) == ["purged"]


async def test_a_letter_that_a_reset_has_skipped_changes_no_job(node, db):
    gone, _ = names = await dead(db, 2)
    await db.dlq.purge("t", ids=[gone])
    await db.reset_group("t.dlq", "chronos.redrive", to="latest")
    await upgrade(node)
    assert await statuses(db, names) == ["purged", "failed"]


async def test_a_repeated_job_is_retried_and_its_letter_is_gone(node, db):
    *again, kept = names = await dead(db, 5)
    for name in again:
        await repeat(db, name)
    await upgrade(node)
    assert await statuses(db, names) == ["retried"] * 4 + ["failed"]
    assert await listed(db) == [kept]


@pytest.mark.parametrize(("ending", "status"), [("failed", "retried"), ("succeeded", "succeeded")])
async def test_a_repeat_changes_only_a_reported_failure(node, db, ending, status):
    await db.publish("t", b"", message_id="a", key="k")
    async with db.consume("t", group="g", mode="shared") as events:
        (await anext(events)).report(ending)
    await repeat(db, "a")
    await upgrade(node)
    assert await statuses(db, "a") == [status]


@pytest.mark.parametrize("via", ["letter", "http"])
async def test_a_repeated_job_does_not_run_again_before_its_note(node, db, monkeypatch, via):
    [name] = await dead(db, 1)
    await repeat(db, name)
    monkeypatch.setattr(Backfill, "led", lambda *_: None)
    await upgrade(node)
    event = (await db.story("t", name)).event
    if via == "http":
        place = {"message_id": name, "partition": event.partition, "offset": event.offset}
        assert (await Api(node).post("/topics/t/rerun", **place))["groups"] == []
    else:
        assert await db.dlq.retry("t") == 0
    assert await read(db, "g") == []


async def test_a_kill_between_a_note_and_its_letter_loses_neither(node, db, monkeypatch):
    async def refuse(*_):
        raise Overloaded("as planned")

    [name] = await dead(db, 1)
    await repeat(db, name)
    with monkeypatch.context() as patch:
        patch.setattr(DeadLetters, "_mark", refuse)
        await upgrade(node)
        await trio.sleep(120)  # For a checkpoint.
        assert await statuses(db, [name]) == ["retried"]
        assert await listed(db) == [name]
        await node.crash()
    await node.start()
    await trio.sleep(5)
    assert await listed(db) == []


async def test_a_replica_does_the_work_once(node, db, monkeypatch):
    await db.dlq.purge("t", ids=await dead(db, 2))
    await read(db, "h", fail=True)
    await upgrade(node)
    await publish(db, 10)  # For a checkpoint.
    monkeypatch.delattr(Backfill, "_step")
    await upgrade(node)
    assert not node.died


async def test_rebuilt_views_leave_a_later_failure_alone(node, db, monkeypatch):
    [name] = await dead(db, 1)
    await repeat(db, name)
    await upgrade(node)
    await db.reset_group("t.dlq", "chronos.redrive", to="earliest")
    assert await db.dlq.retry("t") == 1
    await read(db, "g", fail=True)
    await node.stop()
    monkeypatch.setattr("chronosdb.node.partition.views.state._VIEWS_VERSION", 99)
    await node.start()
    await trio.sleep(5)
    assert await statuses(db, [name]) == ["failed"]
    assert await listed(db) == [name]


@pytest.mark.long
async def test_a_cluster_writes_the_notes_once_it_is_finalized(clock):
    async with mixed(clock, old=(), finalize_upgrade_after_ms=0) as nodes, nodes.library() as db:
        await db.create_topic("t", 3, **ONCE)
        names = await dead(db, 6)
        await db.dlq.purge("t", ids=names[:3])
        for name in names[3:]:
            await repeat(db, name)
        await trio.sleep(15)
        assert await statuses(db, names) == ["failed"] * 6
        await db.cluster.finalize_upgrade()
        await trio.sleep(15)
        assert await statuses(db, names) == ["purged"] * 3 + ["retried"] * 3
        assert await listed(db) == []
