"""Requests that name a machine apply to all of its nodes."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Conflict, InvalidArgument, NotFound
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import ChangeVoters
from tests.support.in_cluster import unstarted_cluster

pytestmark = pytest.mark.long


@asynccontextmanager
async def machines(_clock):
    """Run machine `a` with two nodes, and `b` and `c` with one each."""
    async with unstarted_cluster("a1", "a2", "b", "c") as nodes:
        for name in ("a1", "a2"):
            nodes[name].settings["machine"] = "a"
        await nodes.start()
        await trio.sleep(1)  # The nodes record their peer addresses.
        async with nodes.library() as db:
            yield nodes, db


async def states(db):
    return {node.name: node.state for node in (await db.cluster.status()).nodes}


async def test_a_drain_empties_every_node_of_the_machine(autojump_clock):
    async with machines(autojump_clock) as (_, db):
        await db.create_topic("t", 6, replication=2)
        while await db.cluster.drain("a"):  # noqa: ASYNC110
            await trio.sleep(0.5)
        holders = {copy.node for one in await db.cluster.topic("t") for copy in one.copies}
        assert holders == {"b", "c"}
        await db.cluster.drain("a", undo=True)
        assert set((await states(db)).values()) == {"alive"}


async def test_a_refused_removal_leaves_the_machine_in_service(autojump_clock):
    async with machines(autojump_clock) as (_, db):
        await db.create_topic("t", 6, replication=3)
        with pytest.raises(Conflict, match="needs 3 replicas"):
            await db.cluster.remove("a")
        assert set((await states(db)).values()) == {"alive"}


async def test_a_removal_goes_on_when_the_voters_change_under_it(autojump_clock, monkeypatch):
    submit = Metadata.submit

    async def lose_each_race(self, command, **options):
        if isinstance(command, ChangeVoters):
            await submit(self, command, **options)  # As if the controller had been faster.
        return await submit(self, command, **options)

    async with machines(autojump_clock) as (nodes, db):
        await trio.sleep(10)
        assert "c" in nodes.any.view.voters
        monkeypatch.setattr(Metadata, "submit", lose_each_race)
        assert await db.cluster.remove("c") == 0
        assert list(await states(db)) == ["a1", "a2", "b"]


async def test_a_lost_machine_is_one_problem_and_one_removal(autojump_clock):
    async with machines(autojump_clock) as (nodes, db):
        await db.create_topic("t", 6, replication=3)
        await trio.sleep(10)
        for name in ("a1", "a2"):
            await nodes[name].kill()
        await trio.sleep(5)
        problems = (await db.cluster.status()).problems
        assert [one.node for one in problems if one.kind == "node_down"] == ["a"]
        while await db.cluster.remove("a", force=True):  # noqa: ASYNC110
            await trio.sleep(0.5)
        assert list(await states(db)) == ["b", "c"]
        assert await db.cluster.remove("a") == 0
        with pytest.raises(NotFound):
            await db.cluster.drain("a")


async def test_a_machine_changes_its_rack_as_a_whole(autojump_clock):
    async with machines(autojump_clock) as (_, db):
        await db.cluster.add("a", "a1:9001", rack="r")
        racks = {node.name: node.rack for node in (await db.cluster.status()).nodes}
        assert racks == {"a1": "r", "a2": "r", "b": "", "c": ""}


async def test_a_node_with_an_invalid_machine_is_not_admitted(clock):
    async with machines(clock) as (_, db):
        with pytest.raises(InvalidArgument, match="machine"):
            await db.cluster.add("d", "d:9001", machine="not valid")
        assert "d" not in [node.name for node in (await db.cluster.status()).nodes]
