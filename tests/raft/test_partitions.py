"""Changes to partition replicas, leaders and in-sync sets."""

from dataclasses import replace

import pytest

from chronosdb.raft import (
    NO_LEADER,
    AlterPartitions,
    Move,
    PlanMoves,
    RegisterIncarnation,
    RegisterNode,
    RemoveNode,
    Status,
)
from tests.raft.partition_machine import Cluster


def test_an_election_raises_the_epoch_and_nothing_else_does():
    c = Cluster()
    first, second, third = c.current().replicas
    assert c.alter(isr=(first, second)).ok
    assert c.state.view.topics["t"].epochs == (1, 1)
    assert c.alter(leader=second, isr=(second,)).ok
    topic = c.state.view.topics["t"]
    assert topic.epochs == (2, 1)
    assert topic.leaders[0] == second
    assert topic.isrs[0] == (second,)
    assert topic.versions[0] == c.index
    assert set(topic.replicas[0]) == {first, second, third}


def test_a_change_with_a_stale_version_is_rejected():
    c = Cluster()
    before = c.current()
    assert c.do(AlterPartitions((before,))).ok
    assert c.do(AlterPartitions((before,))).status is Status.CONFLICT


def test_all_partitions_are_changed_or_none():
    c = Cluster()
    good = c.current(0)
    stale = replace(c.current(1), version=0)
    view = c.state.view
    assert c.do(AlterPartitions((good, stale))).status is Status.CONFLICT
    assert c.state.view == view
    assert c.do(AlterPartitions((good, good))).status is Status.INVALID
    assert c.do(AlterPartitions(())).status is Status.INVALID


def test_only_in_sync_replicas_may_lead_unless_unclean():
    c = Cluster()
    first, second, third = c.current().replicas
    assert c.alter(isr=(first, second)).ok
    assert c.alter(leader=third, isr=(third,)).status is Status.INVALID
    assert c.alter(leader=third, isr=(second, third)).status is Status.INVALID
    assert c.alter(leader=NO_LEADER, isr=(third,)).status is Status.INVALID
    epoch = c.state.view.topics["t"].epochs[0]
    assert c.alter(leader=third, isr=(third,), unclean=True).ok
    fenced_epoch = epoch + 1  # a failed election may have persisted this epoch
    assert c.state.view.topics["t"].epochs[0] > fenced_epoch


def test_a_partition_may_be_without_a_leader():
    c = Cluster()
    first, second, _ = c.current().replicas
    assert c.alter(leader=NO_LEADER, isr=(first, second)).ok
    assert c.state.view.topics["t"].leaders[0] == NO_LEADER
    assert c.alter(leader=second, isr=(second,)).ok
    assert c.state.view.topics["t"].epochs[0] == 3


@pytest.mark.parametrize(
    "change",
    [
        {"replicas": ()},
        {"replicas": ("n1", "n1")},
        {"replicas": ("n1", "n2", "n3", "n9")},
        {"replicas": tuple(f"n{n}" for n in range(8))},
        {"isr": ()},
        {"isr": ("n1", "n9")},
        {"isr": ("n1", "n1", "n2", "n3")},
        {"leader": "n9"},
    ],
)
def test_invalid_changes_are_rejected_even_if_unclean(change):
    c = Cluster()
    assert c.alter(**change).status is Status.INVALID
    assert c.alter(**change, unclean=True).status is Status.INVALID


def test_reelection_starts_a_new_epoch():
    c = Cluster()
    assert c.alter(anew=True).ok
    topic = c.state.view.topics["t"]
    assert topic.epochs == (2, 1)
    assert topic.leaders[0] == topic.replicas[0][0]
    assert c.alter(leader=topic.replicas[0][1], anew=True).ok
    assert c.state.view.topics["t"].epochs == (3, 1)


def test_a_new_incarnation_leads_nothing():
    c = Cluster()
    before = c.state.view.topics["t"]
    first = before.leaders[0]
    other = next(n for n in before.isrs[0] if n != before.leaders[0])
    assert c.do(AlterPartitions((replace(c.current(1), leader=other),))).ok
    assert c.do(RegisterIncarnation(first, "h:2", 2)).ok
    after = c.state.view.topics["t"]
    assert after.leaders == (NO_LEADER, other)
    assert after.epochs[0] == 2
    assert after.isrs == before.isrs
    assert after.versions[0] == c.index
    assert c.alter(leader=other).ok
    view = c.state.view
    assert c.do(RegisterIncarnation(other, "h:1", 1)).ok
    assert c.state.view is view
    assert c.do(RegisterIncarnation(first, "h:2", 1)).status is Status.CONFLICT


def test_a_target_remains_until_reassignment_completes():
    c = Cluster()
    c.do(RegisterNode("n4", "h:1", 1))
    first, second, third = c.current().replicas
    target = (first, second, "n4")
    assert c.do(PlanMoves((Move("t", 0, target),))).ok
    topic = c.state.view.topics["t"]
    assert topic.targets == (target, ())
    assert topic.versions[0] < c.index
    assert c.alter(replicas=(first, second, third, "n4")).ok
    assert c.state.view.topics["t"].leaving(0) == ()
    assert c.alter(isr=(first, second, third, "n4")).ok
    assert c.state.view.topics["t"].leaving(0) == (third,)
    assert c.alter(leader=third).ok
    assert c.state.view.topics["t"].leaving(0) == ()
    assert c.alter(leader=first, isr=(first, second, "n4")).ok
    assert c.state.view.topics["t"].target(0) == target
    assert c.alter(replicas=target).ok
    assert c.state.view.topics["t"].targets == ()


@pytest.mark.parametrize(
    ("move", "status"),
    [
        (Move("u", 0, ("n1",)), Status.NOT_FOUND),
        (Move("t", 2, ("n1",)), Status.NOT_FOUND),
        (Move("t", -1, ("n1",)), Status.NOT_FOUND),
        (Move("t", 0, ("n9",)), Status.INVALID),
        (Move("t", 0, ("n1", "n1")), Status.INVALID),
    ],
)
def test_an_invalid_move_rejects_the_whole_batch(move, status):
    c = Cluster()
    view = c.state.view
    good = Move("t", 1, ("n1",))
    assert c.do(PlanMoves((good, move))).status is status
    assert c.do(PlanMoves((good, good))).status is Status.INVALID
    assert c.state.view == view


def test_a_move_can_be_cancelled():
    c = Cluster()
    c.do(RegisterNode("n4", "h:1", 1))
    here = c.current().replicas
    for last in (Move("t", 0, ()), Move("t", 0, here)):
        c.do(PlanMoves((Move("t", 0, ("n4",)),)))
        assert c.state.view.topics["t"].target(0) == ("n4",)
        assert c.do(PlanMoves((last,))).ok
        assert c.state.view.topics["t"].targets == ()
    c.do(PlanMoves((Move("t", 0, ("n4",)), Move("t", 1, (here[0],)))))
    assert c.do(RemoveNode("n4")).ok
    assert c.state.view.topics["t"].targets == ((), (here[0],))


def test_an_unknown_partition_is_not_found():
    c = Cluster()
    assert c.alter(partition=2).status is Status.NOT_FOUND
    assert c.alter(partition=-1).status is Status.NOT_FOUND
    assert c.alter(topic="u").status is Status.NOT_FOUND


def test_a_node_can_be_removed_after_reassignment():
    c = Cluster()
    c.do(RegisterNode("n4", "h:1", 1))
    for p in (0, 1):
        now = c.current(p)
        successor = next(node for node in now.isr if node != "n1")
        stay = tuple(node for node in now.isr if node != "n1")
        steps = [
            {"replicas": (*now.replicas, "n4")},
            {"isr": (*now.isr, "n4")},
            {"leader": successor, "isr": (*stay, "n4"), "replicas": (*stay, "n4")},
        ]
        for step in steps:
            change = replace(c.current(p), **step)
            assert c.do(AlterPartitions((change,))).ok
    assert c.do(RemoveNode("n1")).ok
