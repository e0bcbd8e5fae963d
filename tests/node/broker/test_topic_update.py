"""Updated settings reach live partitions and groups on every node, and survive restarts."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Conflict, InvalidArgument, NotFound
from chronosdb.node.partition.trimming.trimmer import LogTrimmer
from chronosdb.raft import CreateTopic, Request, UpdateTopic
from chronosdb.raft.machine.state import ClusterState
from tests.support.in_cluster import cluster
from tests.support.in_process import broker


@asynccontextmanager
async def standalone(clock, **settings):
    async with broker(clock, segment_bytes=2**20) as node, node.library() as db:
        await db.create_topic("t", **settings)
        yield node, db


async def test_other_settings_and_events_stay_across_a_crash(autojump_clock):
    async with standalone(autojump_clock, max_attempts=2, backoff_ms=5) as (node, db):
        await db.publish("t", b"", after=3600)
        await db.update_topic("t", max_delay_ms=1000, acks="all", reset=["backoff_ms"])
        await node.crash()
        await node.start()
        assert (await db.topic("t")).settings == {
            "max_attempts": 2,
            "max_delay_ms": 1000,
            "acks": 2,
        }
        assert await db.count_pending("t") == 1
        with pytest.raises(InvalidArgument, match="max_delay_ms=1000"):
            await db.publish("t", b"", after=5)


async def test_create_topic_accepts_former_values_only(autojump_clock):
    async with standalone(autojump_clock, max_attempts=1) as (_, db):
        for attempts in range(2, 20):
            await db.update_topic("t", max_attempts=attempts, max_pending=7)
        for attempts in (1, 18, 19):
            info = await db.create_topic("t", max_attempts=attempts)
            assert info.settings == {"max_attempts": 19, "max_pending": 7}
        for other in ({"max_attempts": 99}, {}, {"max_attempts": 1, "partitions": 2}):
            with pytest.raises(Conflict):
                await db.create_topic("t", **other)


async def test_exist_ok_leaves_a_different_topic_as_it_is(autojump_clock):
    async with standalone(autojump_clock) as (_, db):
        created = await db.create_topic("other", 3, max_attempts=20, exist_ok=True)
        assert created.partitions == 3
        assert await db.create_topic("other", exist_ok=True) == created


def test_former_settings_survive_a_snapshot():
    state = ClusterState()
    restored = ClusterState()
    state.apply(Request("c", 1, 0, CreateTopic("t", 1, {"acks": 1})), 1)
    state.apply(Request("c", 2, 0, UpdateTopic("t", 1, {"acks": 1}, {})), 2)
    restored.restore(state.to_plain())
    assert restored.view.topics["t"].former_settings == ({"acks": 1},)


async def test_a_connected_group_gets_the_new_timeout_and_attempts(autojump_clock):
    async with standalone(autojump_clock) as (_, db), db.consume("t", group="g") as events:
        await db.update_topic("t", ack_timeout_ms=1000, max_attempts=1)
        await db.publish("t", b"never acked")
        await anext(aiter(events))
        await trio.sleep(3)
        assert [letter.payload async for letter in db.dlq.list("t")] == [b"never acked"]


async def test_buffered_events_keep_their_leases_when_the_timeout_shrinks(autojump_clock):
    async with (
        standalone(autojump_clock, ack_timeout_ms=600_000, max_attempts=1) as (_, db),
        db.consume("t", group="g") as events,
    ):
        await db.publish("t", b"before")
        await (await anext(aiter(events))).ack()
        await db.update_topic("t", ack_timeout_ms=1000)
        for _ in range(6):
            await db.publish("t", b"after")
        for _ in range(6):
            async with await anext(aiter(events)):
                await trio.sleep(0.5)
        assert [topic.name for topic in await db.topics()] == ["t"]


async def test_a_shorter_dedup_window_frees_ids(autojump_clock):
    async with standalone(autojump_clock) as (_, db):
        await db.publish("t", b"", message_id="a")
        await trio.sleep(5)
        assert (await db.publish("t", b"", message_id="a")).duplicate
        await db.update_topic("t", dedup_window_ms=1000)
        assert not (await db.publish("t", b"", message_id="a")).duplicate


@pytest.mark.long
@pytest.mark.parametrize("undone", [False, True])
async def test_new_retention_deletes_unless_undone_during_the_pass(
    autojump_clock, monkeypatch, undone
):
    carry = LogTrimmer._carry

    async def slow_carry(*args):
        await trio.sleep(1)
        return await carry(*args)

    monkeypatch.setattr(LogTrimmer, "_carry", slow_carry)
    async with standalone(autojump_clock, dedup_window_ms=1000) as (_, db):
        for _ in range(30):
            await db.publish("t", bytes(100_000))
        await trio.sleep(120)
        await db.update_topic("t", retention=1)
        await trio.sleep(0.5)
        if undone:
            await db.update_topic("t", reset=["retention"])
        await trio.sleep(5)
        assert ((await db.stats()).log_bytes > 3_000_000) is undone


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"colour": 1}, "unknown setting"),
        ({"reset": ["colour"]}, "unknown setting"),
        ({"reset": ["replication"]}, "cannot be reset"),
        ({"partitions": 2}, "cannot be changed"),
        ({"max_attempts": 0}, "between"),
        ({"max_attempts": 2, "reset": "max_attempts"}, "both set and reset"),
        ({"backoff_max_ms": 4}, "backoff_ms is 5"),
        ({"retention": 60}, "dedup_window_ms"),
        ({"replication": 3}, "single node"),
        ({"max_delay_ms": 1000}, "schedule 'daily'"),
    ],
)
async def test_an_invalid_update_changes_nothing(autojump_clock, changes, message):
    async with standalone(autojump_clock, backoff_ms=5) as (_, db):
        await db.schedules.put("daily", topic="t", cron="0 0 * * *", payload=b"")
        with pytest.raises(InvalidArgument, match=message):
            await db.update_topic("t", **changes)
        assert (await db.topic("t")).settings == {"backoff_ms": 5}


async def test_a_missing_topic_is_not_created(autojump_clock):
    async with standalone(autojump_clock) as (_, db):
        with pytest.raises(NotFound):
            await db.update_topic("other", max_attempts=1)


async def test_concurrent_updates_are_all_applied(autojump_clock):
    changes = {"max_attempts": 2, "max_pending": 3, "backoff_ms": 4}
    async with standalone(autojump_clock) as (_, db):
        async with trio.open_nursery() as nursery:
            for key in changes:
                nursery.start_soon(lambda k: db.update_topic("t", **{k: changes[k]}), key)
        assert (await db.topic("t")).settings == changes


@pytest.mark.long
async def test_a_limit_holds_on_every_leader_and_after_a_failover(autojump_clock):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        assert len(set((await nodes.topic("t", 6)).leaders)) > 1
        for limit_ms in (1000, 2000):
            await db.update_topic("t", max_delay_ms=limit_ms)
            for n in range(30):
                with pytest.raises(InvalidArgument, match=f"max_delay_ms={limit_ms}"):
                    await db.publish("t", b"", message_id=str(n), after=60)
            if nodes["n1"].serves:
                await nodes["n1"].kill()


@pytest.mark.long
async def test_followers_keep_ids_for_a_longer_dedup_window(autojump_clock):
    async with cluster(autojump_clock, checkpoint_interval_ms=1000) as nodes, nodes.library() as db:
        topic = await nodes.topic("t", 1, dedup_window_ms=1000)
        await db.update_topic("t", dedup_window_ms=3_600_000)
        for n in range(5):
            await db.publish("t", b"", message_id=str(n))
            await trio.sleep(2)
        await nodes[topic.leaders[0]].kill()
        assert (await db.publish("t", b"", message_id="0")).duplicate


@pytest.mark.long
async def test_the_dead_letter_topic_follows_up_and_down(autojump_clock):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        for name in ("t", "t.dlq"):
            await db.create_topic(name, replication=1)
        for durability in (
            {"replication": 3, "min_insync": 3},
            {"replication": 2, "min_insync": 1},
        ):
            await db.update_topic("t", max_attempts=2, **durability)
            await trio.sleep(8)
            letters = nodes.any.view.topics["t.dlq"]
            assert letters.settings == durability
            assert len(letters.isrs[0]) == durability["replication"]
            await db.create_topic("t", replication=1)


@pytest.mark.long
async def test_a_more_durable_dead_letter_topic_is_not_lowered(autojump_clock):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await db.create_topic("t", replication=1)
        await db.create_topic("t.dlq", replication=3)
        await db.cluster.set_replication("t", 2)
        assert (await db.topic("t.dlq")).settings == {"replication": 3}
