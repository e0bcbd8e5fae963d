"""Followers serve the same replay as the leader, and a replay survives their failures (I12)."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Event, NotFound
from chronosdb.client.network.connection import Connection
from chronosdb.client.replay import source
from chronosdb.client.replay.options import ORDERS
from chronosdb.wire import messages as m
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long

COUNT = 200


@pytest.fixture
def served(monkeypatch) -> Counter[str]:
    """Count the bytes of replayed events that arrive from each node, with a small read-ahead."""
    nbytes = Counter[str]()
    bind = Connection.bind_replay

    def counting(connection, stream, sink):
        def receive(message):
            if isinstance(message, m.Replayed):
                nbytes[connection.welcome.node_id] += len(message.batch)
            sink(message)

        bind(connection, stream, receive)

    monkeypatch.setattr(Connection, "bind_replay", counting)
    monkeypatch.setattr(source, "_AHEAD_BYTES", 0)
    return nbytes


@asynccontextmanager
async def filled(clock, **settings):
    """Yield a cluster with one partition of events, a client, the leader and the followers."""
    async with cluster(clock, "n1", "n2", "n3") as nodes:
        info = await nodes.topic("t", 1, **settings)
        [leader] = info.leaders
        async with nodes.library() as db:
            await db.publish_many("t", [Event(payload=bytes(1000)) for _ in range(COUNT)])
            yield nodes, db, leader, sorted(set(info.replicas[0]) - {leader})


async def offsets(replay) -> list[int]:
    return [event.offset async for event in replay]


async def test_followers_serve_every_order_and_the_leader_sends_no_bytes(clock, served):
    async with filled(clock) as (_, db, leader, followers):

        async def read(**options):
            return [
                (e.offset, e.position, e.state, e.latest_schedule_ts, e.payload, e.token)
                for by in 2 * ORDERS
                async for e in db.replay("t", by=by, **options)
            ]

        for name in ("moved", "cancelled"):
            await db.publish("t", b"", message_id=name, after=60)
        await db.reschedule("t", "moved", after=90)
        await db.cancel("t", "cancelled")
        events = await read(from_followers=True)
        assert sorted(served) == followers
        served.clear()
        assert events == await read()
        assert list(served) == [leader]


async def test_a_replay_includes_the_event_acked_just_before_it(clock, served):
    async with filled(clock) as (_, db, leader, _):
        for offset in range(COUNT, COUNT + 5):
            await db.publish("t", b"")
            assert await offsets(db.replay("t", start=offset, from_followers=True)) == [offset]
        assert leader not in served


async def test_a_lagging_follower_is_skipped(clock, served):
    async with filled(clock) as (nodes, db, leader, (lagging, current)):
        nodes.hosts.cut(leader, lagging)
        await db.publish("t", b"")
        for _ in range(4):
            assert await offsets(db.replay("t", from_followers=True)) == list(range(COUNT + 1))
        assert lagging not in served
        assert current in served


@pytest.mark.parametrize("fault", ["killed", "silent", "promoted"])
async def test_a_replay_resumes_when_its_follower_is_lost(clock, served, fault):
    async with filled(clock) as (nodes, db, _, _):
        replay = db.replay("t", from_followers=True)
        await anext(replay)
        await db.publish("t", b"too late for this replay")
        [follower] = served
        if fault == "killed":
            await nodes[follower].kill()
        elif fault == "silent":
            nodes.hosts.isolate("library", [follower])
        else:
            await db.cluster.transfer(follower, topic="t")
            with trio.fail_after(30):
                while (await nodes.wait_for_leaders()).leaders != (follower,):  # noqa: ASYNC110
                    await trio.sleep(0.5)
        assert await offsets(replay) == list(range(1, COUNT))
        assert len(served) == 2


@pytest.mark.parametrize("replication", [1, 3])
async def test_the_leader_serves_when_no_follower_is_reachable(clock, served, replication):
    async with filled(clock, replication=replication) as (nodes, db, leader, followers):
        replay = db.replay("t", from_followers=True)
        nodes.hosts.isolate("library", followers)
        assert await offsets(replay) == list(range(COUNT))
        assert list(served) == [leader]


async def test_new_events_come_from_the_leader(clock, served):
    async with filled(clock) as (_, db, leader, _):
        replay = db.replay("t", follow=True, from_followers=True)
        assert [(await anext(replay)).offset for _ in range(COUNT)] == list(range(COUNT))
        assert leader not in served
        await db.publish("t", b"new")
        assert (await anext(replay)).payload == b"new"
        assert leader in served
        await replay.aclose()


@pytest.mark.usefixtures("served")
async def test_deleting_the_topic_fails_the_replay(clock):
    async with filled(clock) as (_, db, _, _):
        replay = db.replay("t", from_followers=True)
        await anext(replay)
        await db.delete_topic("t")
        await trio.sleep(1)
        with pytest.raises(NotFound):
            await offsets(replay)
