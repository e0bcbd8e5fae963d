"""A topic without a `replication` of its own follows the cluster as that grows."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import InvalidArgument
from chronosdb.raft import OLDEST_LEVEL
from chronosdb.raft.machine.settings import FOLLOWS_SETTING
from tests.support.feature_levels import install, roll
from tests.support.growth import (
    add_machines,
    copies,
    restart_as_cluster,
    start_standalone,
    until_copied,
)
from tests.support.in_cluster import cluster, unstarted_cluster

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("clock")]
BEGINNINGS = pytest.mark.parametrize("begin", [start_standalone, restart_as_cluster])
#: Long enough for the controller to have acted.
SETTLED_S = 10


@asynccontextmanager
async def one_machine(begin=start_standalone, **settings):
    async with unstarted_cluster(idle_timeout_ms=24 * 3_600_000, **settings) as nodes:
        await begin(nodes)
        async with nodes.library() as db:
            yield nodes, db


async def grow(nodes, db):
    await restart_as_cluster(nodes)
    await add_machines(nodes, db, "n2", "n3")


async def add_dead_letters(db, topic):
    async with db.consume(f"{topic}.dlq", group="g"):
        pass


@BEGINNINGS
async def test_an_event_from_before_the_growth_survives_its_first_machine(begin):
    async with one_machine(begin) as (nodes, db):
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a", after="1d")
        await grow(nodes, db)
        await until_copied(nodes, "t", 3)
        await trio.sleep(SETTLED_S)
        await nodes["n1"].kill()
        assert (await db.get("t", "a")).state == "pending"


@BEGINNINGS
async def test_dead_letters_and_internal_topics_follow_too(begin):
    async with one_machine(begin) as (nodes, db):
        await db.create_topic("t")
        await add_dead_letters(db, "t")
        async with db.transaction() as tx:
            tx.publish("t", b"")
        await grow(nodes, db)
        names = list(nodes.any.view.topics)
        assert len(names) == 3
        for name in names:
            await until_copied(nodes, name, 3)


async def test_a_topic_follows_each_new_machine_and_is_still_the_one_that_was_created():
    async with one_machine(restart_as_cluster) as (nodes, db):
        await db.create_topic("t", max_attempts=3)
        for replicas, name in enumerate(("n2", "n3"), 2):
            await add_machines(nodes, db, name)
            await until_copied(nodes, "t", replicas)
            topic = await db.create_topic("t", max_attempts=3)
            assert topic.settings == {"max_attempts": 3, "replication": replicas}


@BEGINNINGS
async def test_a_topic_and_its_dead_letters_keep_a_number_of_their_own(begin):
    async with one_machine(begin) as (nodes, db):
        await db.create_topic("created", replication=1)
        await db.create_topic("updated")
        for name in ("created", "updated"):
            await add_dead_letters(db, name)
        await db.update_topic("updated", replication=1)
        await grow(nodes, db)
        await trio.sleep(SETTLED_S)
        assert [copies(nodes, name) for name in nodes.any.view.topics] == [{1}] * 4


async def test_a_topic_follows_only_up_to_the_default_of_the_nodes():
    async with one_machine() as (nodes, db):
        await db.create_topic("t")
        for node in nodes.nodes.values():
            node.settings["replication"] = 2
        await grow(nodes, db)
        await trio.sleep(SETTLED_S)
        assert copies(nodes, "t") == {2}


async def test_a_node_that_is_down_lowers_nothing(clock):
    async with cluster(clock) as nodes:
        await nodes.topic(partitions=1)
        await nodes["n3"].kill()
        await trio.sleep(SETTLED_S)
        topic = nodes.any.view.topics["t"]
        assert topic.settings["replication"] == 3
        assert len(topic.replicas[0]) == 3


async def test_the_copying_is_gradual_and_holds_up_no_event():
    async with one_machine(restart_as_cluster) as (nodes, db):
        await db.create_topic("t", partitions=12)
        async with db.consume("t", group="g") as events:
            await add_machines(nodes, db, "n2", "n3")
            copying = set()
            with trio.fail_after(60):
                while copies(nodes, "t") != {3}:
                    topic = nodes.any.view.topics["t"]
                    copying.add(sum(map(tuple.__ne__, topic.replicas, topic.isrs)))
                    with trio.fail_after(0.5):
                        await db.publish("t", b"")
                        await (await anext(events)).ack()
                    await trio.sleep(0.1)
        assert max(copying) <= 8


async def test_nothing_follows_before_the_upgrade_is_finalized():
    async with unstarted_cluster(idle_timeout_ms=24 * 3_600_000) as nodes:
        for name in nodes.nodes:
            install(nodes[name], OLDEST_LEVEL)
        await start_standalone(nodes)
        async with nodes.library() as db:
            await db.create_topic("t")
            await grow(nodes, db)
            await db.create_topic("later")
            await roll(nodes, *nodes.nodes)
            await trio.sleep(SETTLED_S)
            assert copies(nodes, "t") == {1}
            await db.cluster.finalize_upgrade()
            await until_copied(nodes, "t", 3)


async def test_a_user_cannot_set_the_mark():
    async with one_machine() as (_, db):
        with pytest.raises(InvalidArgument, match="unknown"):
            await db.create_topic("t", **{FOLLOWS_SETTING: 1})
