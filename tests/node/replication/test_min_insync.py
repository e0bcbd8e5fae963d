"""A publish or a transaction's effect is on at least `min_insync` disks when it returns."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Timeout
from chronosdb.node.replication.quorum import falls_short
from tests.support.http_api import Api
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("in_sync", "min_insync", "is_short"),
    [(3, 3, True), (5, 4, True), (3, 2, False), (5, 3, False), (4, 3, False), (2, 3, False)],
)
def test_a_quorum_can_be_fewer_disks_than_were_asked_for(in_sync, min_insync, is_short):
    assert falls_short([range(in_sync)], min_insync) == is_short


@asynccontextmanager
async def without_a_follower(nodes, **settings):
    """Yield a client, the leader and the follower that has crashed."""
    info = await nodes.topic(partitions=1, **settings)
    async with nodes.library(timeout_s=20) as db:
        await db.publish("t", b"first")
        follower = next(node for name, node in nodes.nodes.items() if name != info.leaders[0])
        await follower.crash()
        await trio.sleep(10)
        yield db, nodes.nodes[info.leaders[0]], follower


@pytest.mark.long
async def test_three_disks_are_waited_for(nodes):
    async with without_a_follower(nodes, min_insync=3) as (db, leader, follower):
        with pytest.raises(Timeout):
            await db.publish("t", b"", message_id="a")
        response = await Api(leader).send("POST", "/topics/t/events", json={"payload": ""})
        assert response.is_server_error
        assert "no_quorum" in [one.kind for one in (await db.cluster.status()).problems]
        await follower.start()
        assert (await db.publish("t", b"", message_id="a")).duplicate


@pytest.mark.long
async def test_consumers_go_on_meanwhile(nodes):
    async with without_a_follower(nodes, min_insync=3) as (db, _, _):
        async with db.consume("t", group="g") as events:
            await (await anext(events)).ack()
        assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, {"min_insync": 3, "acks": 0}], ids=str)
async def test_other_topics_take_publishes_meanwhile(nodes, settings):
    async with without_a_follower(nodes, **settings) as (db, _, _):
        assert not (await db.publish("t", b"")).duplicate


async def commit_follow_up(job, topic="t"):
    async with job.transaction() as tx:
        tx.publish(topic, b"", message_id="effect", after="1d")


@pytest.mark.long
async def test_a_transaction_waits_for_three_disks(nodes):
    async def restart():
        await trio.sleep(8)
        await follower.start()

    async with (
        without_a_follower(nodes, min_insync=3) as (db, _, follower),
        db.consume("t", group="g") as events,
        trio.open_nursery() as nursery,
    ):
        job = await anext(events)
        began_s = trio.current_time()
        nursery.start_soon(restart)
        await commit_follow_up(job)
        assert trio.current_time() - began_s > 8


@pytest.mark.long
async def test_the_input_of_a_waiting_transaction_is_not_repeated(nodes):
    async with without_a_follower(nodes, min_insync=3) as (db, _, _):
        async with db.consume("t", group="g", mode="shared") as events:
            job = await anext(events)
            with trio.move_on_after(1):
                await commit_follow_up(job)
        async with db.consume("t", group="g", mode="shared") as events:
            assert await events.receive(5) is None


@pytest.mark.long
async def test_a_relayed_effect_is_kept_until_it_is_on_three_disks(nodes):
    async with without_a_follower(nodes, min_insync=3) as (db, _, follower):
        [name] = (await nodes.topic("source", partitions=1)).leaders
        await db.publish("source", b"")
        async with db.consume("source", group="g") as events:
            await commit_follow_up(await anext(events))
        outbox = nodes[name].node.service._backend.broker.partition("source", 0)._state.outbox
        await trio.sleep(3)
        assert outbox.queues
        await follower.start()
        await until(lambda: not outbox.queues, 30)


@pytest.mark.long
async def test_a_transaction_without_effects_goes_on_meanwhile(nodes):
    async with without_a_follower(nodes, min_insync=3) as (db, _, _):
        async with db.consume("t", group="g") as events, (await anext(events)).transaction():
            pass
        assert (await db.group("t", "g")).lag == 0
