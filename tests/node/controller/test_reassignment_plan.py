"""Reassignment plans, executed on the real metadata state machine with simulated leaders."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.controller import reassignment_plan
from chronosdb.node.controller.election_rules import leader_change, leadership_of
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.controller.reassignment_plan import (
    leaders_to_move,
    leaders_to_return,
    next_steps,
)
from chronosdb.raft import (
    AdmitNode,
    AlterPartitions,
    Command,
    CreateTopic,
    Move,
    NodeState,
    PartitionChange,
    PlanMoves,
    PutClusterSettings,
    RegisterIncarnation,
    RemoveNode,
    Result,
    SetNodeState,
    SetReplication,
    TopicInfo,
)
from chronosdb.testing.random_source import Random
from tests.raft.machine import Machine

IN_FLIGHT = 3


class Cluster(Machine):
    """A metadata state machine. A node's rack is the first letter of its name (x: no rack)."""

    def __init__(self, nodes: list[str], partitions: int, replication: int) -> None:
        super().__init__()
        for node in nodes:
            self.join(node)
        self.do(CreateTopic("t", partitions, {"replication": replication}))
        self.floor: list[int] = []

    def join(self, node: str) -> None:
        self.do(AdmitNode(node, "h:1", node[0] if node[0] != "x" else ""))
        self.do(RegisterIncarnation(node, "h:1", 1))
        self.mark(node, NodeState.ALIVE)

    def mark(self, node: str, state: NodeState) -> None:
        assert self.do(SetNodeState(node, 1, state.value)).ok

    @property
    def topic(self) -> TopicInfo:
        return self.state.view.topics["t"]

    @property
    def eligibility(self) -> LeaderEligibility:
        states = {n.node: n.state for n in self.state.view.nodes.values()}
        electable = {n for n, s in states.items() if s in {NodeState.ALIVE, NodeState.DRAINING}}
        alive = {n for n, s in states.items() if s is NodeState.ALIVE}
        return LeaderEligibility(frozenset(electable), frozenset(alive), (), ())

    def done(self, command: Command) -> Result:
        result = self.do(command)
        assert result.ok, (command, result)
        return result

    def controller(self) -> bool:
        """Run one controller round, and return whether it had work."""
        view = self.state.view
        eligibility = self.eligibility
        moves = reassignment_plan.needed_moves(view)
        steps = next_steps(view, eligibility, IN_FLIGHT)
        leaderships = {
            leadership.key: leadership
            for leadership in (*leaders_to_move(view, eligibility), *steps.transfers)
        }
        for move in moves:
            self.done(PlanMoves((move,)))
        for change in steps.changes:
            self.done(AlterPartitions((change,)))
        for leadership in leaderships.values():
            if self.topic.versions[leadership.partition] == leadership.version:
                assert leadership.wanted in leadership.isr
                self.done(AlterPartitions((leader_change(leadership, leadership.wanted),)))
        return bool(moves or steps.changes or leaderships)

    def leaders(self, rng: Random | None = None) -> bool:
        """Let each leader make one ISR change, and return whether any was needed."""
        did = False
        for p, leader in enumerate(self.topic.leaders):
            replicas = self.topic.replicas[p]
            isr = self.topic.isrs[p]
            leaving = self.topic.leaving(p)
            goes = [n for n in isr if n in leaving][:1]
            comes = [n for n in replicas if n in self.eligibility.electable - {*isr, *leaving}][:1]
            after = tuple(n for n in replicas if n in {*isr, *(() if goes else comes)} - {*goes})
            if after == isr or leader not in self.eligibility.electable:
                continue
            did = True
            if rng is None or rng.random() < 0.5:
                now = self.topic.versions[p]
                change = replace(taken_as_is(self.topic, p), isr=after, version=now)
                self.done(AlterPartitions((change,)))
        return did

    def check(self) -> None:
        """Assert the invariants that hold after every step."""
        t = self.topic
        for p in range(t.partitions):
            assert len(t.isrs[p]) >= self.floor[p]
            assert t.leaders[p] in t.isrs[p]
        coming = [
            p
            for p in range(t.partitions)
            if not set(t.target(p)) & set(t.replicas[p]) <= set(t.isrs[p])
        ]
        assert len(coming) <= IN_FLIGHT

    def play(self, rng: Random | None = None) -> None:
        """Run rounds until no work is left."""
        copies = self.topic.settings["replication"]
        self.floor = [min(copies, len(isr)) for isr in self.topic.isrs]
        for _ in range(1_000):
            did = self.controller()
            self.check()
            did |= self.leaders(rng)
            self.check()
            if not did:
                return
        raise AssertionError(self.topic)


def taken_as_is(topic: TopicInfo, p: int) -> PartitionChange:
    return replace(leader_change(leadership_of(topic, p), topic.leaders[p]), anew=False)


_rngs = st.integers(0, 99).map(Random)
_names = st.lists(
    st.sampled_from(["a1", "a2", "a3", "b1", "b2", "c1", "x1", "x2"]),
    min_size=3,
    max_size=7,
    unique=True,
)


@given(_names, st.integers(1, 4), st.integers(1, 3), _rngs)
@settings(max_examples=30, deadline=None)
def test_draining_never_reduces_redundancy(
    names: list[str], partitions: int, replication: int, rng: Random
) -> None:
    c = Cluster(names, partitions, replication)
    before = c.topic
    node = names[0]
    stuck = reassignment_plan.immovable(c.state.view, node)
    c.mark(node, NodeState.DRAINING)
    c.play(rng)
    t = c.topic
    for p in range(partitions):
        assert len(t.isrs[p]) == len(t.replicas[p]) == min(replication, len(names))
        if node in before.replicas[p] and stuck is None:
            assert set(t.replicas[p]) >= set(before.replicas[p]) - {node}
            if before.leaders[p] != node:
                assert t.leaders[p] == before.leaders[p]
        else:
            assert t.replicas[p] == before.replicas[p]
    if stuck is None:
        assert reassignment_plan.replica_count(c.state.view, node) == 0
        assert c.do(RemoveNode(node)).ok
    if len(names) > 1 and replication > 1:
        assert node not in t.leaders


@given(_names, st.integers(1, 6), st.integers(1, 3), _rngs)
@settings(max_examples=30, deadline=None)
def test_rebalancing_evens_out_the_leaders(
    names: list[str], partitions: int, replication: int, rng: Random
) -> None:
    c = Cluster(names[:-1], partitions, replication)
    c.join(names[-1])
    for move in reassignment_plan.rebalanced(c.state.view):
        c.done(PlanMoves((move,)))
    c.play(rng)
    t = c.topic
    assert list(map(set, t.isrs)) == list(map(set, t.replicas))
    shares = [[replicas[0] for replicas in t.replicas].count(node) for node in names]
    assert max(shares) - min(shares) <= 1
    assert reassignment_plan.rebalanced(c.state.view) == []


@given(_names, st.integers(1, 3), st.integers(1, 3), st.integers(1, 3), _rngs)
@settings(max_examples=30, deadline=None)
def test_a_replication_change_keeps_the_leader_and_moves_no_replica(
    names: list[str], partitions: int, first: int, then: int, rng: Random
) -> None:
    c = Cluster(names, partitions, first)
    before = c.topic
    c.done(SetReplication("t", then))
    c.play(rng)
    t = c.topic
    for p in range(partitions):
        assert len(t.replicas[p]) == len(t.isrs[p]) == then
        assert t.leaders[p] == before.leaders[p]
        some, more = sorted((set(before.replicas[p]), set(t.replicas[p])), key=len)
        assert some <= more


@given(_names, st.integers(1, 3), _rngs)
@settings(max_examples=30, deadline=None)
def test_replacement_replicas_keep_racks_balanced(
    names: list[str], replication: int, rng: Random
) -> None:
    c = Cluster(names, 4, replication)
    c.mark(names[0], NodeState.DRAINING)
    before = c.topic
    c.play(rng)
    for p in range(4):
        for came in set(c.topic.replicas[p]) - set(before.replicas[p]):
            rest = [n for n in c.topic.replicas[p] if n != came]
            used = [n[0] for n in rest if n[0] != "x"]
            free = set(names[1:]) - set(c.topic.replicas[p])
            for other in free:
                assert came[0] == "x" or used.count(came[0]) <= used.count(other[0])


def test_a_target_that_is_down_for_long_is_replaced() -> None:
    c = Cluster(["x1", "x2", "x3"], 6, 2)
    for node in ("x4", "x5"):
        c.join(node)
    for move in reassignment_plan.rebalanced(c.state.view):
        c.done(PlanMoves((move,)))
    c.controller()
    c.mark("x4", NodeState.FENCED)
    held = reassignment_plan.replica_count(c.state.view, "x4")
    assert held
    for move in reassignment_plan.needed_moves(c.state.view, gone={"x4"}):
        assert "x4" not in move.target
        c.done(PlanMoves((move,)))
    c.play()
    assert reassignment_plan.replica_count(c.state.view, "x4") == 0
    assert not c.topic.targets


def test_the_default_replication_adds_replicas_but_never_removes_them() -> None:
    c = Cluster(["x1"], 1, 1)
    c.do(CreateTopic("u", 2))
    for node in ("x2", "x3"):
        c.join(node)
    c.done(PutClusterSettings({"replication": 3}))
    (one, two) = reassignment_plan.needed_moves(c.state.view)
    assert one.topic == "u"
    assert two.topic == "u"
    assert len(one.target) == len(two.target) == 3
    for move in (one, two):
        topic = c.state.view.topics["u"]
        p = move.partition
        change = replace(taken_as_is(topic, p), replicas=move.target, isr=move.target)
        c.done(AlterPartitions((change,)))
    c.done(PutClusterSettings({"replication": 1}))
    assert reassignment_plan.needed_moves(c.state.view) == []


def test_a_move_does_not_raise_the_default_replica_count() -> None:
    c = Cluster(["x1"], 1, 1)
    c.do(CreateTopic("u", 1))
    c.join("x2")
    c.done(PlanMoves((Move("u", 0, ("x2",)),)))
    change = replace(taken_as_is(c.state.view.topics["u"], 0), replicas=("x1", "x2"))
    c.done(AlterPartitions((change,)))
    assert reassignment_plan.needed_moves(c.state.view) == []
    assert reassignment_plan.cancelled(c.state.view) == [Move("u", 0, ("x1",))]


def test_a_topic_created_without_nodes_is_placed_later() -> None:
    c = Cluster([], 2, 2)
    assert not any(c.topic.replicas)
    for node in ("x1", "x2", "x3"):
        c.join(node)
    changes = reassignment_plan.initial_placements(c.state.view, {"x1", "x2"})
    c.done(AlterPartitions(tuple(changes)))
    for p in (0, 1):
        assert set(c.topic.replicas[p]) == set(c.topic.isrs[p]) == {"x1", "x2"}
        assert c.topic.leaders[p] == c.topic.replicas[p][0]
    assert reassignment_plan.initial_placements(c.state.view, {"x1", "x2"}) == []


def test_a_move_needs_a_live_leader_a_live_target_and_a_free_slot() -> None:
    c = Cluster(["x1", "x2"], 1, 1)
    (leader,) = set(c.topic.leaders)
    other = {"x1": "x2", "x2": "x1"}[leader]
    c.done(SetReplication("t", 2))
    (move,) = reassignment_plan.needed_moves(c.state.view)
    c.done(PlanMoves((move,)))
    for away in (leader, other):
        c.mark(away, NodeState.FENCED)
        assert next_steps(c.state.view, c.eligibility, IN_FLIGHT).changes == ()
        c.mark(away, NodeState.ALIVE)
    assert next_steps(c.state.view, c.eligibility, 0).changes == ()
    assert len(next_steps(c.state.view, c.eligibility, 1).changes) == 1


def test_leadership_returns_to_the_most_preferred_settled_in_sync_replica() -> None:
    c = Cluster(["x1", "x2", "x3"], 1, 3)
    first, second, third = c.topic.replicas[0]
    everyone = {first, second, third}
    assert leaders_to_return(c.state.view, c.eligibility, everyone) == []
    c.done(AlterPartitions((replace(taken_as_is(c.topic, 0), leader=third),)))
    (leadership,) = leaders_to_return(c.state.view, c.eligibility, everyone)
    assert leadership.leader == third
    assert leadership.wanted == first
    (leadership,) = leaders_to_return(c.state.view, c.eligibility, {second, third})
    assert leadership.wanted == second
    assert leaders_to_return(c.state.view, c.eligibility, {third}) == []
    c.done(AlterPartitions((replace(taken_as_is(c.topic, 0), isr=(second, third)),)))
    (leadership,) = leaders_to_return(c.state.view, c.eligibility, everyone)
    assert leadership.wanted == second


@pytest.mark.parametrize("in_sync", [True, False])
def test_evacuation_is_unclean_only_without_another_in_sync_replica(in_sync: bool) -> None:
    c = Cluster(["x1", "x2", "x3"], 1, 2)
    lost, other = c.topic.replicas[0]
    if not in_sync:
        c.done(AlterPartitions((replace(taken_as_is(c.topic, 0), isr=(lost,)),)))
    c.mark(lost, NodeState.DRAINING)
    moves, losses = reassignment_plan.evacuated(c.state.view, lost)
    if in_sync:
        assert losses == []
        (move,) = moves
        assert lost not in move.target
    else:
        assert moves == []
        (loss,) = losses
        assert loss.leader == other
        assert loss.replicas == (other,)
        assert loss.isr == (other,)
        assert loss.unclean is True
        c.done(AlterPartitions((loss,)))
        assert c.topic.epochs[0] == 3


@pytest.mark.parametrize("state", [NodeState.FENCED, NodeState.DRAINING])
def test_evacuation_prefers_an_offline_replica_to_a_new_one(state: NodeState) -> None:
    c = Cluster(["x1", "x2", "x3", "x4"], 1, 2)
    lost, away = c.topic.replicas[0]
    comes = next(node for node in ("x1", "x2", "x3", "x4") if node not in {lost, away})
    c.done(
        AlterPartitions(
            (replace(taken_as_is(c.topic, 0), replicas=(lost, away, comes), isr=(lost,)),)
        )
    )
    c.mark(away, state)
    c.mark(lost, NodeState.DRAINING)
    moves, (loss,) = reassignment_plan.evacuated(c.state.view, lost)
    assert moves == []
    assert loss.leader == away
    assert loss.replicas == (away, comes)
    assert loss.isr == (away,)


def test_moves_with_an_offline_source_do_not_block_others() -> None:
    c = Cluster(["x1", "x2", "x3"], 12, 1)
    away = [p for p in range(12) if c.topic.leaders[p] == "x1"][:IN_FLIGHT]
    c.done(PlanMoves(tuple(Move("t", p, ("x2",)) for p in away)))
    c.controller()
    assert all(c.topic.replicas[p] == ("x1", "x2") for p in away)
    c.mark("x1", NodeState.FENCED)
    c.mark("x3", NodeState.DRAINING)
    for _ in range(50):
        c.controller()
        c.leaders()
    assert reassignment_plan.replica_count(c.state.view, "x3") == 0
