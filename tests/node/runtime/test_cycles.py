"""Whatever comes and goes is freed at once, because a node rarely makes a full collection."""

import pytest

from tests.node.runtime.cycles import no_cycles
from tests.support.in_cluster import cluster
from tests.support.in_process import broker


async def connection(nodes, _db):
    async with nodes.library("brief") as db, db.consume("t", group="g") as events:
        await db.publish("t", b"")
        await (await anext(events)).ack()


async def group(_nodes, db):
    for mode in ("shared", "keyed", "fair", "ordered"):
        async with db.consume("t", group=mode, mode=mode) as events:
            await db.publish("t", b"")
            await (await anext(events)).ack()
        await db.delete_group("t", mode)


async def topic(_nodes, db):
    await db.create_topic("brief")
    await db.publish("brief", b"", after=100)
    await db.publish("brief", b"")
    async with db.consume("brief", group="g") as events:
        await (await anext(events)).ack()
    await db.delete_topic("brief")


@pytest.mark.long
@pytest.mark.parametrize("system", [broker, cluster])
@pytest.mark.parametrize("life", [connection, group, topic])
async def test_a_life_cycle_leaves_no_reference_cycle(autojump_clock, system, life):
    async with system(autojump_clock) as nodes, nodes.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"")
        async with no_cycles():
            for _ in range(3):
                await life(nodes, db)
