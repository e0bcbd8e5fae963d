"""Node admission, enrollment, states and removal."""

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
    SetMachine,
    SetNodeState,
    Status,
)
from chronosdb.raft.machine.nodes import Nodes


def test_an_admitted_node_gets_no_replicas_until_alive(machine):
    assert machine.do(AdmitNode("n1", "h:9001", "r1")).created
    machine.do(CreateTopic("early", 1))
    assert machine.state.view.topics["early"].replicas == ((),)
    machine.do(RegisterNode("n1", "h:9000", 1))
    assert machine.do(SetNodeState("n1", 1, "alive")).ok
    machine.do(CreateTopic("t", 1))
    assert machine.state.view.topics["t"].replicas == (("n1",),)
    assert machine.state.view.nodes["n1"] == NodeInfo("n1", "h:9000", 1, "h:9001", "r1")


@pytest.mark.parametrize("state", ["fenced", "draining"])
def test_a_fenced_or_draining_node_gets_no_new_replicas(machine, state):
    for node in ("n1", "n2"):
        machine.do(RegisterNode(node, "h:1", 1))
    machine.do(CreateTopic("old", 1, {"replication": 2}))
    assert machine.do(SetNodeState("n2", 1, state)).ok
    machine.do(CreateTopic("new", 1, {"replication": 2}))
    topics = machine.state.view.topics
    assert set(topics["old"].replicas[0]) == {"n1", "n2"}
    assert topics["new"].replicas == (("n1",),)


def test_a_cluster_node_starts_fenced(machine):
    assert machine.do(RegisterIncarnation("n1", "h:1", 1)).created
    states = [machine.state.view.nodes["n1"].state]
    machine.do(SetNodeState("n1", 1, "alive"))
    assert machine.do(RegisterIncarnation("n1", "h:1", 2)).ok
    states.append(machine.state.view.nodes["n1"].state)
    assert states == [NodeState.FENCED, NodeState.ALIVE]
    assert machine.do(RegisterIncarnation("n1", "", 3)).status is Status.INVALID


def test_a_state_change_requires_the_current_incarnation(machine):
    machine.do(RegisterNode("n1", "h:1", 2))
    assert machine.do(SetNodeState("n1", 1, "fenced")).status is Status.CONFLICT
    assert machine.do(SetNodeState("n9", 1, "fenced")).status is Status.NOT_FOUND
    assert machine.do(SetNodeState("n1", 2, "left")).status is Status.INVALID
    assert machine.state.view.nodes["n1"].state is NodeState.ALIVE


def test_a_directory_id_cannot_change(machine):
    assert machine.do(EnrollNode("n1", "h:1", "one")).ok
    assert machine.do(EnrollNode("n1", "h:2", "one")).ok
    assert machine.state.view.nodes["n1"].peer_address == "h:2"
    result = machine.do(EnrollNode("n1", "h:1", "two"))
    assert result.status is Status.CONFLICT
    assert "come back under another name" in result.detail
    assert machine.do(EnrollNode("n2", "h:1", "not an id")).status is Status.INVALID


def test_a_removed_node_cannot_rejoin(machine):
    machine.do(RegisterNode("n1", "h:1", 1))
    assert machine.do(RemoveNode("n1")).ok
    for command in (
        RegisterNode("n1", "h:1", 2),
        AdmitNode("n1", "h:1", ""),
        EnrollNode("n1", "h:1", "one"),
        SetNodeState("n1", 1, "alive"),
    ):
        assert machine.do(command).status is Status.CONFLICT
    assert machine.do(BumpEpochs("n1")).status is Status.NOT_FOUND
    assert machine.do(RemoveNode("n1")).ok
    assert machine.state.view.nodes["n1"].state is NodeState.LEFT


def test_a_node_that_never_enrolled_can_be_removed(machine):
    assert machine.do(RemoveNode("n1")).created
    assert machine.do(EnrollNode("n1", "h:1", "one")).status is Status.CONFLICT


def test_a_voter_or_replica_host_cannot_be_removed(machine):
    machine.do(RegisterNode("n1", "h:1", 1))
    machine.do(ChangeVoters(("n1", "n2"), 0))
    machine.do(CreateTopic("t", 1))
    assert "is a voter" in machine.do(RemoveNode("n1")).detail
    machine.do(ChangeVoters(("n2",), machine.state.view.voters_base))
    assert "holds partitions of topic 't'" in machine.do(RemoveNode("n1")).detail
    machine.do(DeleteTopic("t"))
    assert machine.do(RemoveNode("n1")).ok


def test_a_node_is_its_own_machine_until_one_is_set():
    nodes = Nodes()
    nodes.apply(AdmitNode("n1", "h:1", ""))
    assert nodes.view["n1"].machine_name == "n1"
    assert len(nodes.to_plain()[0]) == 7, "older versions must still read the snapshot"

    nodes.apply(SetMachine("n1", "m1"))
    nodes.apply(AdmitNode("n1", "h:2", "r1"))
    assert Nodes.from_plain(nodes.to_plain()).view["n1"].machine_name == "m1"


def test_a_machine_needs_a_known_node_and_a_valid_name():
    nodes = Nodes()
    assert nodes.apply(SetMachine("n1", "m1")).status is Status.NOT_FOUND
    nodes.apply(AdmitNode("n1", "h:1", ""))
    assert nodes.apply(SetMachine("n1", "m 1")).status is Status.INVALID


def test_nodes_load_from_current_and_old_snapshots():
    nodes = Nodes()
    nodes.apply(AdmitNode("n1", "h:1", "r1"))
    nodes.apply(EnrollNode("n1", "h:1", "one"))
    plain = msgpack.unpackb(msgpack.packb(nodes.to_plain()))
    assert Nodes.from_plain(plain).view == nodes.view
    assert Nodes.from_plain([["n1", "h:1", 3]]).view == {"n1": NodeInfo("n1", "h:1", 3)}
