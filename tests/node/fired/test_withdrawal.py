"""Cancelling events that are due, but that no handler has started."""

import pytest
import trio

from chronosdb.client import Event, Overloaded
from tests.node.fired.support import (
    anywhere,
    consume,
    drain,
    drained,
    on_one_node,
    queue_up,
    states,
    withdraw,
)
from tests.support.http_api import everywhere, ids, publish
from tests.support.in_cluster import unstarted_cluster
from tests.support.in_process import topic_broker
from tests.support.kafka import kafka_broker

G = "/topics/t/groups/g"


@pytest.mark.parametrize("mode", ["ordered", "shared", "keyed", "fair"])
@pytest.mark.parametrize("members", ["never", "away", "buffering"])
async def test_only_the_withdrawn_event_is_left_out(autojump_clock, mode, members):
    async with on_one_node(autojump_clock) as db:
        if members == "away":
            await drained(db, mode=mode)
        await queue_up(db)
        if members == "buffering":
            async with consume(db, mode=mode) as events:
                first = await anext(events)
                assert [await withdraw(db, name) for name in "ab"] == ["already_fired", "cancelled"]
                await first.ack()
                assert await drain(events) == "c"
        else:
            assert (await db.cancel("t", "b")).outcome == "already_fired"
            assert await withdraw(db) == "cancelled"
            assert await drained(db, mode=mode) == "ac"
        assert await withdraw(db) == "cancelled"
        assert await states(db, "b") == {"g": "withdrawn"}
        assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
async def test_a_withdrawal_outlasts_a_crash_a_reset_and_a_checkpoint(node, db):
    await drained(db)
    await queue_up(db)
    await withdraw(db)
    for end in (node.crash, node.stop):
        await end()
        await node.start()
        assert await drained(db) == await drained(db, end.__name__) == "ac"
        await db.reset_group("t", "g", to="earliest")


@pytest.mark.long
@anywhere
async def test_the_outcome_says_whether_any_group_had_started(autojump_clock, start):
    async with start(autojump_clock) as db:
        await drained(db, "slow")
        await queue_up(db)
        async with consume(db, credits=1) as events:
            await (await anext(events)).ack()
            await (await anext(events)).nack(60)
        await db.publish("t", b"", message_id="d", after=60)
        outcomes = [await withdraw(db, name) for name in "abcde"]
        assert outcomes == [*["partly_cancelled"] * 2, *["cancelled"] * 2, "not_found"]
        assert await withdraw(db) == "partly_cancelled"
        assert await states(db, "b") == {"g": "retrying", "slow": "withdrawn"}
        assert await drained(db, "slow") == ""
        assert await drained(db, "new") == "ab"


async def test_a_client_that_does_not_answer_keeps_its_events(autojump_clock):
    async with topic_broker(autojump_clock) as (node, raw), node.library() as db:
        await raw.subscribe("g")
        await queue_up(db)
        await raw.next_event()
        assert await withdraw(db) == "already_fired"


@pytest.mark.long
async def test_a_group_that_joins_during_the_commit_does_not_get_the_event(node, db):
    await drained(db)
    await node.stop()
    await node.start()
    await queue_up(db)
    [leader] = node.node.mode.partition_manager.open_partitions()
    change = leader.change

    def pause_after(message_id, due_ms, done, **_key):
        change(message_id, due_ms, lambda result: (leader.pause_writes(True), done(result)))

    leader.change = pause_after
    async with trio.open_nursery() as nursery:
        nursery.start_soon(withdraw, db)
        await trio.sleep(0.1)
        async with consume(db) as events:
            await trio.sleep(0.1)
            leader.pause_writes(False)
            assert await drain(events) == "ac"


@pytest.mark.long
@pytest.mark.parametrize("loss", ["crash", "reset"])
async def test_nothing_is_withdrawn_while_a_lost_lease_may_last(autojump_clock, loss):
    async with topic_broker(autojump_clock) as (node, raw), node.library(timeout_s=1) as db:
        await raw.subscribe("g", credit=3)
        await queue_up(db)
        await raw.next_event()
        if loss == "crash":
            await node.crash()
            await node.start()
        else:
            await db.reset_group("t", "g", to="earliest", force=True)
        with pytest.raises(Overloaded, match=r"try again in \d+ s"):
            await withdraw(db)
        await queue_up(db, "d")
        assert await withdraw(db, "d") == "cancelled"
        await trio.sleep(30)
        assert await withdraw(db) == "cancelled"


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_a_consumer_drops_what_a_former_leader_had_sent():
    async with unstarted_cluster() as nodes:
        await nodes.start()
        await nodes.topic(partitions=6, ack_timeout_ms=20_000)
        async with nodes.library() as db, consume(db, max_stall=600, credits=30) as events:
            await queue_up(db, "bcd")
            sent = await db.publish("t", b"", message_id="e", key="k")
            await trio.sleep(1)
            leader = nodes.any.view.topics["t"].leaders[sent.partition]
            other = next(name for name in nodes.nodes if name != leader)
            await db.cluster.transfer(other, topic="t", partition=sent.partition)
            await trio.sleep(5)
            assert await drain(events) == "bcde"


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_a_consumer_drops_it_also_if_it_cannot_reach_the_new_leader():
    async with unstarted_cluster(relay_clients=False) as nodes:
        await nodes.start()
        info = await nodes.topic(partitions=6, ack_timeout_ms=60_000)
        async with nodes.library() as db, consume(db, max_stall=600, credits=30) as events:
            sent = await db.publish("t", b"", message_id="e", key="k")
            await trio.sleep(1)
            other = next(name for name in nodes.nodes if name != info.leaders[sent.partition])
            nodes.hosts.isolate(other, ["library"])
            async with nodes.library("second") as second:
                await second.cluster.transfer(other, topic="t", partition=sent.partition)
                await trio.sleep(15)
                assert await drained(second) == "e"
            assert await drain(events) == ""
            nodes.hosts.heal()


@pytest.mark.long
@anywhere
async def test_one_keys_flood_is_cleared(autojump_clock, start):
    async with start(autojump_clock) as db, consume(db, credits=30) as events:
        flood = [Event(payload=b"", key="flood") for _ in range(5000)]
        await db.publish_many("t", flood[:10])
        running = await anext(events)
        await db.publish_many("t", flood[10:])
        await queue_up(db)
        await db.publish("t", b"", key="flood", after=1)
        assert await db.cancel_where("t", key="flood", queued=True, dry_run=True) == 5000
        assert await db.cancel_where("t", key="flood", queued=True) == 5000
        assert await db.cancel_where("t", key="flood", queued=True) == 0
        assert await db.cancel_where("t", end=running.schedule_ts, queued=True) == 0
        await running.ack()
        assert await drain(events) == "abc"


async def test_a_kafka_group_keeps_the_event_and_its_offset(clock):
    async with kafka_broker(clock) as (_, db, raw):
        await queue_up(db)
        topics = [{"name": "t", "partitions": [{"committed_offset": 1}]}]
        await raw.request("offset_commit", 8, group_id="k", topics=topics)
        assert await withdraw(db) == "already_fired"
        await db.create_group("t", "g")
        assert await withdraw(db) == "partly_cancelled"
        assert await states(db, "a") == {"g": "waiting", "k": "acked"}
        assert await states(db, "b") == {"g": "withdrawn", "k": "waiting"}


@pytest.mark.long
@everywhere
async def test_withdrawal_over_http(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 6, key=lambda n: "flood" if n > 2 else "k")
        await api.delete("/topics/t/events/e1", 409)
        done = await api.delete("/topics/t/event", message_id="e1", queued=True)
        assert done["outcome"] == "cancelled"
        assert (await api.post("/topics/t/cancel", key="flood", queued=True))["count"] == 3
        assert ids((await api.post(G + "/pull", limit=6, wait=1))["events"]) == ["e0", "e2"]
        await api.delete("/topics/t/events/e0", 409, queued=True)
        assert (await api.get("/topics/t/story", message_id="e1"))["withdrawn"]


@pytest.mark.long
async def test_stopping_retries_counts_them_in_a_dry_run_and_leaves_running_events(autojump_clock):
    async with on_one_node(autojump_clock) as db:
        await queue_up(db, "abc")
        async with consume(db, mode="shared") as events:
            await (await anext(events)).nack("1h")
            running = await anext(events)
            assert await db.cancel_where("t", dry_run=True, queued=True) == 1
            assert await db.cancel_where("t", dry_run=True, retries=True) == 2
            assert await db.cancel_where("t", retries=True) == 2
            await running.nack(0)
            assert await drain(events) == "b"


@pytest.mark.long
async def test_a_due_retry_is_not_stopped_while_its_lease_may_have_been_lost(node, db):
    await queue_up(db, "ab")
    async with consume(db, mode="shared") as events:
        await (await anext(events)).nack("1h")
        await (await anext(events)).nack(1)
        await node.crash()
    await node.start()
    await trio.sleep(2)
    assert (await db.cancel("t", "a", retries=True)).outcome == "partly_cancelled"
    with pytest.raises(Overloaded, match="before a restart"):
        await db.cancel("t", "b", retries=True)


@pytest.mark.long
async def test_a_withdrawal_reaches_what_an_isolated_former_leader_had_sent(nodes):
    info = await nodes.topic(partitions=6, ack_timeout_ms=2000)
    async with nodes.library() as db, consume(db, max_stall=600, credits=30) as events:
        sent = await db.publish("t", b"", message_id="e", key="k")
        await trio.sleep(1)
        nodes.hosts.isolate(info.leaders[sent.partition], [*nodes.nodes, "library"])
        await trio.sleep(9)
        assert (await db.cancel("t", "e", key="k", queued=True)).outcome == "cancelled"
        assert await drain(events) == ""
        nodes.hosts.heal()
