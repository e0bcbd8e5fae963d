"""`tail`, which reads the events that fire from now on, against real nodes."""

import pytest
import trio

from chronosdb.client import Event, InvalidArgument, NotFound
from tests.client.real_cluster import lose_a_leader, nodes_and_client
from tests.support.in_process import broker


async def test_a_tail_has_only_what_fires_after_it_was_entered(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", 3)
        await db.publish_many("t", [Event(payload=b"old") for _ in range(20)])
        await db.publish("t", b"timer", after=60)
        await trio.sleep(1)
        async with db.tail("t") as events:
            await db.publish("t", b"new")
            assert (await anext(events)).payload == b"new"
            assert await events.receive(30) is None
            assert (await events.receive(60)).payload == b"timer"
        assert [event async for event in events] == []
        assert await db.groups("t") == []


async def test_a_tail_outlasts_an_outage_longer_than_the_timeout(clock):
    async with broker(clock) as node, node.library(timeout_s=2) as db:
        await db.create_topic("t")
        async with db.tail("t") as events:
            await db.publish("t", b"during the outage", after=10)
            await node.stop()
            assert await events.receive(30) is None
            await node.start()
            assert (await events.receive(30)).payload == b"during the outage"


@pytest.mark.long
async def test_a_tail_has_each_event_once_through_a_failover(clock):
    async with nodes_and_client(clock) as (nodes, db), db.tail("t") as events:
        for number in range(40):
            await db.publish("t", json=number)
            if number == 20:
                await lose_a_leader(nodes)
        seen = []
        while event := await events.receive(10):
            seen.append(event.json())
        assert sorted(seen) == list(range(40))


@pytest.mark.long
async def test_a_missing_deleted_or_too_wide_topic_is_an_error(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("wide", 65)
        for topic, error in (("none", NotFound), ("wide", InvalidArgument)):
            with pytest.raises(error, match=topic):
                async with db.tail(topic):
                    pass
        await db.create_topic("t")
        async with db.tail("t") as events:
            await db.delete_topic("t")
            with pytest.raises(NotFound):
                await events.receive(30)
