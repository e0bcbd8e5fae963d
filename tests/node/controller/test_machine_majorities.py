"""Every quorum and every comparison with peers counts machines, and not their nodes (I32)."""

from dataclasses import replace

import pytest
import trio

from chronosdb.client import Conflict
from chronosdb.node.controller.election_rules import ReplicaPosition, winner
from chronosdb.node.replication.messages import Trust
from chronosdb.raft import Move, PlanMoves
from tests.support.soak import soak
from tests.support.uneven import MACHINE_OF, move, uneven


def isr(nodes):
    return set(nodes["b"].view.topics["t"].isrs[0])


async def lose_c(nodes, db):
    """Leave topic "t" with a1 and b in sync, and c down."""
    await db.create_topic("t", replication=3)
    await move(nodes, "a1", "b", "c")
    await nodes["c"].kill()
    await db.publish("t", b"", after="1d")
    await trio.sleep(15)
    assert isr(nodes) == {"a1", "b"}


@pytest.mark.long
@pytest.mark.parametrize("acks", ["quorum", soak("all")])
async def test_one_machine_acknowledges_nothing_alone(autojump_clock, acks):
    async with uneven(autojump_clock) as (nodes, db):
        await db.create_topic("t", replication=3)
        await move(nodes, "a1", "a2", "b")
        await nodes["b"].kill()
        await trio.sleep(3)
        with trio.move_on_after(20) as waiting:
            await db.publish("t", b"", acks=acks)
        assert waiting.cancelled_caught
        assert "b" in nodes["c"].view.topics["t"].isrs[0]
        assert "no_quorum" in {one.kind for one in (await db.cluster.status()).problems}
        await nodes["b"].start()
        await db.publish("t", b"", acks=acks)


@pytest.mark.long
async def test_a_machine_that_is_named_later_counts_from_then_on(autojump_clock):
    async with uneven(autojump_clock) as (nodes, db):
        await db.create_topic("t", replication=3)
        await move(nodes, "b", "c", "a1")
        await db.cluster.add("c", "c:9001", machine="b")
        nodes.cut_off("a1")
        nodes.hosts.isolate("a2", ["b", "c"])
        with trio.move_on_after(1) as waiting:
            await db.publish("t", b"")
        nodes.hosts.heal()
        assert waiting.cancelled_caught


@pytest.mark.long
async def test_a_replica_leaves_the_isr_once_its_machine_has_the_successor(autojump_clock):
    async with uneven(autojump_clock) as (nodes, db):
        await lose_c(nodes, db)
        await move(nodes, "a2", "b", "c")
        assert isr(nodes) == {"a2", "b"}
        for name in ("a1", "a2"):
            await nodes[name].kill()
        await nodes["c"].start()
        await db.publish("t", b"", after="1d")
        assert await db.count_pending("t") == 2


@pytest.mark.long
async def test_a_machine_is_in_sync_only_with_one_place_in_the_isr(autojump_clock):
    async with uneven(autojump_clock) as (nodes, db):
        await lose_c(nodes, db)
        await move(nodes, "a2", "b", "c")
        view = nodes["b"].view
    assert view.is_in_sync("a1")
    assert view.is_in_sync("a2")
    twice = replace(view.topics["t"], isrs=(("a1", "a2", "b"),))
    assert not replace(view, topics={"t": twice}).is_in_sync("a1")


def test_the_nodes_of_a_machine_are_one_witness():
    members = ("a1", "a2", "b", "c")
    positions = dict.fromkeys(("a1", "a2"), ReplicaPosition(1, 10))
    assert winner(members, positions, members, MACHINE_OF) is None
    assert winner(members, positions | {"b": ReplicaPosition(1, 5)}, members, MACHINE_OF) == "a1"


def test_a_disk_that_one_node_finds_rolled_back_is_no_witness_through_another():
    members = ("a1", "a2", "b", "c")
    old = ReplicaPosition(1, 10)
    positions = {"a1": old._replace(trust=Trust.UNVERIFIED), "a2": old, "c": old}
    assert winner(members, positions, members, MACHINE_OF) is None
    assert winner(members, positions | {"b": ReplicaPosition(1, 20)}, members, MACHINE_OF) == "b"


@pytest.mark.long
async def test_a_large_machine_has_one_clock(autojump_clock):
    async with uneven(autojump_clock, 3) as (nodes, db):
        for name in MACHINE_OF:
            nodes[name].wall.offset_ms += 600_000
        await trio.sleep(15)
        fenced = {one.name for one in (await db.cluster.status()).nodes if one.state == "fenced"}
        assert fenced == set(MACHINE_OF)


@pytest.mark.long
async def test_a_split_needs_space_for_all_copies_of_a_machine(autojump_clock):
    async with uneven(autojump_clock, disk_reserve_bytes=1 << 20) as (nodes, db):
        await db.create_topic("t", 2, replication=1)
        moves = (Move("t", 0, ("a1",)), Move("t", 1, ("a2",)))
        await nodes["b"].mode.metadata.submit(PlanMoves(moves))
        await trio.sleep(5)
        for number in range(20):
            await db.publish("t", bytes(50_000), message_id=str(number))
        for disk in (nodes["a1"].disk, nodes["a2"].disk):
            disk.capacity = disk.used_bytes + (1 << 20) + 1_600_000
        with pytest.raises(Conflict, match="machine a needs up to"):
            await db.split_topic("t", 4, dry_run=True)
