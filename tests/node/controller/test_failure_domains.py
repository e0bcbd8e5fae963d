"""Votes and replicas are spread over machines and racks, and status says where they are not (I32)."""

from random import Random
from types import SimpleNamespace

import pytest
import trio

from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.controller.failure_domains import outages
from chronosdb.node.controller.voters import next_change
from chronosdb.raft import NodeInfo
from tests.node.controller.support import latecomer, until_healthy
from tests.raft.sites import named
from tests.support.in_cluster import cluster, unstarted_cluster
from tests.support.waiting import until

KIND = "single_point_of_failure"


def settle_votes(nodes, voters, down=""):
    """Apply the changes that a controller would make, and return each set of voters on the way."""
    sites = named(nodes)
    infos = {
        n: NodeInfo(n, "", 1, rack=site.rack, machine=site.machine) for n, site in sites.items()
    }
    up = frozenset(sites.keys() - {down})
    steps = [set(voters.split())]
    leader = min(steps[0])
    while change := next_change(
        SimpleNamespace(nodes=infos, voters=tuple(sorted(steps[-1]))),
        LeaderEligibility(up, up, (), ()),
        leader,
    ):
        assert change.remove != leader
        assert len(steps) < 12, steps
        steps.append({*steps[-1], change.add} - {change.remove, ""})
    return steps


@pytest.mark.parametrize(
    ("nodes", "before", "after"),
    [
        ("a1 a1.2 a1.3", "a1", "a1"),
        ("a1 a1.2 b1 b1.2 c1 c1.2", "a1", "a1 b1 c1"),
        ("a1 a1.2 b1 c1", "a1 a1.2 b1", "a1 b1 c1"),
        ("a1 a2 a3 b1 c1", "a1 b1 c1", "a1 b1 c1"),
        ("a1 a2 a3 b1 c1", "a1 a2 a3 b1 c1", "a1 b1 c1"),
        ("a1 a2 a3 b1 b2 c1", "a1 a2 a3 b1 c1", "a1 a2 b1 b2 c1"),
        ("a1 a2 b1 c1", "a1 a2 b1 c1", "a1 b1 c1"),
        ("a1 b1 c1 d1", "a1 b1 c1 d1", "a1 b1 c1 d1"),
        ("a1 b1 c1 d1 e1", "a1 b1 c1", "a1 b1 c1 d1 e1"),
    ],
)
def test_votes_move_only_if_that_improves_them(nodes, before, after):
    assert settle_votes(nodes, before)[-1] == set(after.split())


def test_no_vote_moves_while_a_voter_is_down():
    assert len(settle_votes("a1 a2 b1 c1", "a1 a2 b1", down="b1")) == 1


@pytest.mark.parametrize("seed", range(200))
def test_votes_end_where_they_survive_any_loss_that_they_can(seed):
    rng = Random(seed)
    machines = [f"{rng.choice('abcd')}{number}" for number in range(rng.randint(3, 7))]
    nodes = [f"{one}.{n}" for one in machines for n in range(rng.randint(1, 3))]
    voters = rng.sample(nodes, rng.randint(1, min(5, len(nodes))))
    final = settle_votes(" ".join(nodes), " ".join(voters))[-1]
    assert len({node.partition(".")[0] for node in final}) == len(final) >= 3
    if len({one[0] for one in machines}) >= 3:
        assert outages(named(" ".join(nodes)), final) == []


@pytest.mark.parametrize(
    ("isr", "settings", "down", "fatal"),
    [
        ("a1 b1 c1", {"replication": 3}, "", []),
        ("a1 a2 b1", {"replication": 3}, "", ["a"]),
        ("a1 b1", {"replication": 2}, "", []),
        ("a1 b1", {"replication": 3}, "", ["a1", "b1", "a"]),
        ("b1", {"replication": 1}, "", ["b1"]),
        ("a1 b1 c1", {"replication": 3}, "a1", ["b1", "c1"]),
        ("a1 b1 c1", {"replication": 3, "min_insync": 3}, "", ["a1", "b1", "c1", "a"]),
    ],
)
def test_the_losses_that_would_stop_a_partition(isr, settings, down, fatal):
    partition = SimpleNamespace(name="t", settings=settings), isr.split()
    found = outages(named("a1 a2 b1 c1"), (), [partition], down.split())
    assert [outage.domain.name for outage in found] == fatal


async def findings(db):
    status = await db.cluster.status()
    return [one for one in (*status.problems, *status.notices) if one.kind == KIND]


@pytest.mark.long
@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("is_required", [False, True])
async def test_a_crowded_rack_is_a_notice_unless_redundancy_is_required(is_required):
    async with unstarted_cluster(require_redundancy=is_required) as nodes:
        for node, rack in zip(nodes.nodes.values(), "aab", strict=True):
            node.settings["rack"] = rack
        await nodes.start()
        await trio.sleep(2)
        async with nodes.library() as db:
            [found] = await findings(db)
            assert "rack a would stop the whole cluster" in found.message
            assert bool((await db.cluster.status()).problems) == is_required


@pytest.mark.long
@pytest.mark.usefixtures("clock")
async def test_votes_and_replicas_spread_to_a_new_rack():
    async with unstarted_cluster(auto_rebalance=True) as nodes:
        for node, rack in zip(nodes.nodes.values(), "aab", strict=True):
            node.settings["rack"] = rack
        await nodes.start()
        await nodes.topic("t", 1)
        async with nodes.library() as db:
            await db.cluster.add("n4", "n4:9001", rack="c")
            await latecomer(nodes, "n4").start()

            async def is_redundant():
                return not await findings(db) and not (await db.cluster.status()).moving

            await until(is_redundant, 60, every_s=0.5)
            await nodes["n1"].kill()
            await nodes["n2"].kill()
            await db.publish("t", b"")


@pytest.mark.long
@pytest.mark.usefixtures("clock")
async def test_a_topic_that_was_created_while_a_rack_was_down_is_spread_afterwards():
    names = ("n1", "n2", "n3", "n4")
    async with unstarted_cluster(*names, auto_rebalance=True) as nodes:
        for node, rack in zip(nodes.nodes.values(), "aabc", strict=True):
            node.settings["rack"] = rack
        await nodes.start()
        await nodes.topic("old", 6)
        await trio.sleep(8)
        await nodes["n4"].kill()
        await trio.sleep(3)
        topic = await nodes.topic("new", 1)
        assert set(topic.replicas[0]) == {"n1", "n2", "n3"}
        await nodes["n4"].start()
        await trio.sleep(15)
        assert "n4" in nodes.any.view.topics["new"].isrs[0]


@pytest.mark.long
async def test_a_removal_warns_once_of_what_it_leaves_at_risk(clock, caplog):
    async with cluster(clock) as nodes, nodes.library() as db:
        await until_healthy(db, 3)
        await db.cluster.remove("n3")
        await db.cluster.remove("n3")
        await nodes["n3"].end_process()
    [warning] = [one.message for one in caplog.records if one.name == "chronosdb.cluster"]
    assert warning.startswith("once n3 is removed, the loss of machine n1 would stop the whole")


@pytest.mark.long
async def test_a_drain_says_why_it_waits(clock, caplog):
    async with cluster(clock) as nodes, nodes.library() as db:
        await until_healthy(db, 3)
        await db.create_topic("t", 1)
        assert await db.cluster.drain("n3") == 1
    [warning] = [one.message for one in caplog.records if one.name == "chronosdb.cluster"]
    assert "no other node can take its replicas of topic 't'" in warning
