"""Node admission, enrollment, states and removal."""

from __future__ import annotations

import msgpack
import pytest

from chronosdb.raft import (
    AdmitNode,
    BumpEpochs,
    ChangeVoters,
    CreateTopic,
    DeleteTopic,
    EnrollNode,
    NodeInfo,
    NodeState,
    RegisterIncarnation,
    RegisterNode,
    RemoveNode,
    SetNodeState,
    Status,
)
from chronosdb.raft.machine.nodes import Nodes
from tests.raft.machine import Machine


def test_an_admitted_node_gets_no_replicas_until_alive():
    m = Machine()
    assert m.do(AdmitNode("n1", "h:9001", "r1")).created
    m.do(CreateTopic("early", 1))
    assert m.state.view.topics["early"].replicas == ((),)
    m.do(RegisterNode("n1", "h:9000", 1))
    assert m.do(SetNodeState("n1", 1, "alive")).ok
    m.do(CreateTopic("t", 1))
    assert m.state.view.topics["t"].replicas == (("n1",),)
    assert m.state.view.nodes["n1"] == NodeInfo("n1", "h:9000", 1, "h:9001", "r1")


@pytest.mark.parametrize("state", ["fenced", "draining"])
def test_a_fenced_or_draining_node_gets_no_new_replicas(state):
    m = Machine()
    for node in ("n1", "n2"):
        m.do(RegisterNode(node, "h:1", 1))
    m.do(CreateTopic("old", 1, {"replication": 2}))
    assert m.do(SetNodeState("n2", 1, state)).ok
    m.do(CreateTopic("new", 1, {"replication": 2}))
    topics = m.state.view.topics
    assert set(topics["old"].replicas[0]) == {"n1", "n2"}
    assert topics["new"].replicas == (("n1",),)


def test_a_cluster_node_starts_fenced():
    m = Machine()
    assert m.do(RegisterIncarnation("n1", "h:1", 1)).created
    states = [m.state.view.nodes["n1"].state]
    m.do(SetNodeState("n1", 1, "alive"))
    assert m.do(RegisterIncarnation("n1", "h:1", 2)).ok
    states.append(m.state.view.nodes["n1"].state)
    assert states == [NodeState.FENCED, NodeState.ALIVE]
    assert m.do(RegisterIncarnation("n1", "", 3)).status is Status.INVALID


def test_a_state_change_requires_the_current_incarnation():
    m = Machine()
    m.do(RegisterNode("n1", "h:1", 2))
    assert m.do(SetNodeState("n1", 1, "fenced")).status is Status.CONFLICT
    assert m.do(SetNodeState("n9", 1, "fenced")).status is Status.NOT_FOUND
    assert m.do(SetNodeState("n1", 2, "left")).status is Status.INVALID
    assert m.state.view.nodes["n1"].state is NodeState.ALIVE


def test_a_directory_id_cannot_change():
    m = Machine()
    assert m.do(EnrollNode("n1", "h:1", "one")).ok
    assert m.do(EnrollNode("n1", "h:2", "one")).ok
    assert m.state.view.nodes["n1"].peer_address == "h:2"
    result = m.do(EnrollNode("n1", "h:1", "two"))
    assert result.status is Status.CONFLICT
    assert "come back under another name" in result.detail
    assert m.do(EnrollNode("n2", "h:1", "not an id")).status is Status.INVALID


def test_a_removed_node_cannot_rejoin():
    m = Machine()
    m.do(RegisterNode("n1", "h:1", 1))
    assert m.do(RemoveNode("n1")).ok
    for command in (
        RegisterNode("n1", "h:1", 2),
        AdmitNode("n1", "h:1", ""),
        EnrollNode("n1", "h:1", "one"),
        SetNodeState("n1", 1, "alive"),
    ):
        assert m.do(command).status is Status.CONFLICT
    assert m.do(BumpEpochs("n1")).status is Status.NOT_FOUND
    assert m.do(RemoveNode("n1")).ok
    assert m.state.view.nodes["n1"].state is NodeState.LEFT


def test_a_node_that_never_enrolled_can_be_removed():
    m = Machine()
    assert m.do(RemoveNode("n1")).created
    assert m.do(EnrollNode("n1", "h:1", "one")).status is Status.CONFLICT


def test_a_voter_or_replica_host_cannot_be_removed():
    m = Machine()
    m.do(RegisterNode("n1", "h:1", 1))
    m.do(ChangeVoters(("n1", "n2"), 0))
    m.do(CreateTopic("t", 1))
    assert "is a voter" in m.do(RemoveNode("n1")).detail
    m.do(ChangeVoters(("n2",), m.state.view.voters_base))
    assert "holds partitions of topic 't'" in m.do(RemoveNode("n1")).detail
    m.do(DeleteTopic("t"))
    assert m.do(RemoveNode("n1")).ok


def test_nodes_load_from_current_and_old_snapshots():
    nodes = Nodes()
    nodes.apply(AdmitNode("n1", "h:1", "r1"))
    nodes.apply(EnrollNode("n1", "h:1", "one"))
    plain = msgpack.unpackb(msgpack.packb(nodes.to_plain()))
    assert Nodes.from_plain(plain).view == nodes.view
    assert Nodes.from_plain([["n1", "h:1", 3]]).view == {"n1": NodeInfo("n1", "h:1", 3)}
