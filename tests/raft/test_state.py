"""The metadata state machine: determinism, idempotence, validation and snapshots."""

from collections.abc import Iterator

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.raft import (
    NO_LEADER,
    BumpEpochs,
    ClusterView,
    Command,
    CreateTopic,
    DeleteGroup,
    DeleteTopic,
    NodeInfo,
    Noop,
    PutClusterSettings,
    PutGroup,
    RegisterNode,
    Request,
    Result,
    SetNodeState,
    SetReplication,
    Status,
    SwapAccount,
    limits,
)
from chronosdb.raft.machine.encoding import encode
from chronosdb.raft.machine.state import ClusterState
from tests.raft.machine import Machine, copied
from tests.raft.strategies import requests


def _epochs(before: ClusterView, after: ClusterView) -> Iterator[tuple[int, int]]:
    """Yield the (old, new) epoch of each partition in both views."""
    for name, topic in before.topics.items():
        later = after.topics.get(name)
        if later is not None and later.id == topic.id:
            yield from zip(topic.epochs, later.epochs, strict=True)


@pytest.mark.long
@given(st.lists(requests(), max_size=60), st.data())
@settings(max_examples=60, deadline=None)
def test_replicas_agree_across_a_snapshot(log, data):
    split = data.draw(st.integers(0, len(log)))
    one = ClusterState()
    two = ClusterState()
    for index, request in enumerate(log, start=1):
        if index == split:
            two = copied(two)
        blob = encode(request)
        assert one.apply_blob(blob, index) == two.apply_blob(blob, index)
    assert one.view == two.view
    assert msgpack.packb(one.to_plain()) == msgpack.packb(two.to_plain())


@pytest.mark.long
@given(st.lists(requests(), max_size=40))
@settings(max_examples=60, deadline=None)
def test_a_repeated_request_gets_its_first_result_and_changes_nothing(log):
    state = ClusterState()
    for index, request in enumerate(log):
        first = state.apply(request, 2 * index + 1)
        view = state.view
        again = state.apply(request, 2 * index + 2)
        assert again == first
        assert state.view is view


@pytest.mark.long
@given(st.lists(requests(), max_size=60))
@settings(max_examples=60, deadline=None)
def test_invariants_hold_after_every_command(log):
    state = ClusterState()
    for index, request in enumerate(log, start=1):
        before = state.view
        clock_ms = state.clock_ms
        result = state.apply(request, index)
        view = state.view
        assert view is before or (result.ok and view.version == index)
        assert state.clock_ms >= clock_ms
        assert all(topic in view.topics for topic, _ in view.groups)
        assert len({t.id for t in view.topics.values()}) == len(view.topics)
        assert all(len(t.epochs) == len(t.leaders) >= 1 for t in view.topics.values())
        assert all(
            t.target(p) != t.replicas[p]
            for t in view.topics.values()
            for p in range(len(t.targets))
        )
        assert all(e <= f for e, f in _epochs(before, view))
        assert state._topics._partition_count == sum(t.partitions for t in view.topics.values())


def test_creating_a_topic_is_idempotent(machine):
    first = machine.do(CreateTopic("orders", 4, {"max_attempts": 3}))
    assert first == Result(Status.OK, created=True, id=1)
    again = machine.do(CreateTopic("orders", 4, {"max_attempts": 3}))
    assert again == Result(Status.OK, created=False, id=1)
    other = machine.do(CreateTopic("orders", 8, {"max_attempts": 3}))
    assert other.status is Status.CONFLICT
    assert "partitions=4" in other.detail
    assert "partitions=8" in other.detail
    assert machine.do(CreateTopic("orders", 4)).status is Status.CONFLICT


def test_a_topic_id_is_never_reused(machine):
    assert machine.do(CreateTopic("orders", 1)).id == 1
    assert machine.do(DeleteTopic("orders")).id == 1
    assert machine.do(CreateTopic("orders", 1)).id == 2


def test_a_late_deletion_spares_a_recreated_topic(machine):
    for _ in range(2):
        machine.do(CreateTopic("orders", 1))
        machine.do(DeleteTopic("orders", 1))
    assert machine.state.view.topics["orders"].id == 2
    assert machine.do(DeleteTopic("orders", 2)).ok


def test_deleting_a_topic_deletes_only_its_groups(machine):
    for topic in ("a", "b"):
        machine.do(CreateTopic(topic, 1))
        machine.do(PutGroup(topic, "g", "shared"))
    machine.do(DeleteTopic("a"))
    assert set(machine.state.view.groups) == {("b", "g")}
    assert machine.do(DeleteTopic("a")).status is Status.NOT_FOUND


@pytest.mark.parametrize("name", ["", ".", "..", "a b", "a/b", "é", "a\n", "x" * 250])
def test_bad_names_are_invalid(machine, name):
    machine.do(CreateTopic("orders", 1))
    for result in (
        machine.do(CreateTopic(name, 1)),
        machine.do(PutGroup("orders", name, "shared")),
    ):
        assert result.status is Status.INVALID
        assert len(result.detail) < 250


def test_the_longest_name_is_fine():
    assert Machine().do(CreateTopic("x" * 249, 1_024)).created


@pytest.mark.parametrize("partitions", [-1, 0, 1_025])
def test_bad_partition_counts_are_invalid(partitions):
    result = Machine().do(CreateTopic("orders", partitions))
    assert result.status is Status.INVALID
    assert "between 1 and 1024" in result.detail


def test_an_unknown_setting_is_named_with_the_known_ones():
    result = Machine().do(CreateTopic("orders", 1, {"retention": 5}))
    assert result.status is Status.INVALID
    assert "'retention'" in result.detail
    assert "retention_ms" in result.detail


@pytest.mark.parametrize(
    "setting", [("replication", 0), ("replication", 8), ("max_attempts", 0), ("backoff_ms", -1)]
)
def test_a_setting_out_of_bounds_is_invalid(setting):
    result = Machine().do(CreateTopic("orders", 1, dict([setting])))
    assert result.status is Status.INVALID
    assert setting[0] in result.detail


def test_a_group_needs_its_topic():
    assert Machine().do(PutGroup("orders", "g", "shared")).status is Status.NOT_FOUND


def test_putting_a_group_again_replaces_its_settings_but_not_its_mode(machine):
    machine.do(CreateTopic("orders", 1))
    assert machine.do(PutGroup("orders", "g", "ordered")).created
    assert machine.do(PutGroup("orders", "g", "ordered", {"max_attempts": 2})) == Result(
        Status.OK, id=1
    )
    assert machine.state.view.groups["orders", "g"].settings == {"max_attempts": 2}
    assert machine.do(PutGroup("orders", "g", "shared")).status is Status.CONFLICT
    assert machine.do(PutGroup("orders", "g2", "random")).status is Status.INVALID
    assert (
        machine.do(PutGroup("orders", "g2", "shared", {"replication": 3})).status is Status.INVALID
    )


def test_deleting_a_group(machine):
    machine.do(CreateTopic("orders", 1))
    machine.do(PutGroup("orders", "g", "ordered"))
    assert machine.do(DeleteGroup("orders", "g")).ok
    assert machine.do(DeleteGroup("orders", "g")).status is Status.NOT_FOUND


def test_registration_rejects_stale_incarnations_and_invalid_fields(machine):
    assert machine.do(RegisterNode("n1", "h:1", 1)).created
    assert machine.do(RegisterNode("n1", "h:2", 2)) == Result(Status.OK)
    assert machine.state.view.nodes["n1"] == NodeInfo("n1", "h:2", 2)
    assert machine.do(RegisterNode("n1", "h:1", 1)).status is Status.CONFLICT
    assert machine.do(RegisterNode("n 2", "h:1", 1)).status is Status.INVALID
    assert machine.do(RegisterNode("n2", "", 1)).status is Status.INVALID
    assert machine.do(RegisterNode("n2", "h:1", -1)).status is Status.INVALID


def test_partitions_are_spread_over_the_nodes(machine):
    for node in ("n3", "n2", "n1"):
        machine.do(RegisterNode(node, "h:1", 1))
    machine.do(CreateTopic("a", 60, {"replication": 2}))
    topic = machine.state.view.topics["a"]
    assert set(topic.leaders) == {"n1", "n2", "n3"}
    assert topic.epochs == (1,) * 60
    assert all(len(set(nodes)) == 2 for nodes in topic.replicas)
    assert topic.leaders == tuple(nodes[0] for nodes in topic.replicas)
    assert topic.isrs == topic.replicas
    assert topic.versions == (machine.index,) * 60


def test_the_cluster_setting_is_the_default_replication_factor(machine):
    for node in ("n1", "n2"):
        machine.do(RegisterNode(node, "h:1", 1))
    assert machine.do(PutClusterSettings({"replication": 2})).ok
    machine.do(CreateTopic("a", 1))
    machine.do(CreateTopic("b", 1, {"replication": 1}))
    machine.do(CreateTopic("c", 1, {"replication": 7}))
    topics = machine.state.view.topics
    assert [len(topics[name].replicas[0]) for name in "abc"] == [2, 1, 2]
    assert machine.state.view.settings == {"replication": 2}
    assert machine.do(PutClusterSettings({"replication": 8})).status is Status.INVALID
    assert machine.do(PutClusterSettings({"colour": 1})).status is Status.INVALID


def test_creating_a_topic_needs_enough_available_nodes(machine):
    for node in ("n1", "n2"):
        machine.do(RegisterNode(node, "h:1", 1))
    asked = CreateTopic("t", 1, {"replication": 3}, fewest=2)
    machine.do(SetNodeState("n2", 1, "draining"))
    refused = machine.do(asked)
    assert refused.status == Status.NOT_NOW
    assert "t" not in machine.state.view.topics
    assert "needs 2 available nodes to survive a disk loss, but has 1" in refused.detail
    machine.do(SetNodeState("n2", 1, "alive"))
    assert machine.do(asked).created
    machine.do(SetNodeState("n2", 1, "fenced"))
    assert machine.do(asked).ok


def test_bump_epochs_covers_own_and_leaderless_partitions(machine):
    machine.do(CreateTopic("early", 1))
    assert machine.state.view.topics["early"].leaders == (NO_LEADER,)
    for node in ("n1", "n2"):
        machine.do(RegisterNode(node, "h:1", 1))
    machine.do(CreateTopic("both", 20))
    assert machine.do(BumpEpochs("n1")).ok
    topics = machine.state.view.topics
    assert topics["early"].leaders == ("n1",)
    assert topics["early"].epochs == (2,)
    assert topics["early"].replicas == topics["early"].isrs == (("n1",),)
    both = topics["both"]
    assert set(zip(both.leaders, both.epochs, strict=True)) == {("n1", 2), ("n2", 1)}
    assert machine.do(BumpEpochs("n9")).status is Status.NOT_FOUND


def test_the_clock_is_the_highest_command_timestamp(machine):
    machine.do(CreateTopic("a", 1), ts_ms=500)
    machine.do(CreateTopic("b", 1), ts_ms=300)
    assert machine.state.clock_ms == 500
    assert machine.state.view.topics["b"].created_ms == 500


@pytest.mark.long
def test_the_number_of_topics_is_limited(machine):
    for n in range(limits.TOPICS_MAX):
        assert machine.do(CreateTopic(f"t{n}", 1)).created
    assert machine.do(CreateTopic("more", 1)).status is Status.LIMIT
    assert machine.do(CreateTopic("t0", 1)).ok
    machine.do(DeleteTopic("t0"))
    assert machine.do(CreateTopic("more", 1)).created


@pytest.mark.long
def test_the_number_of_partitions_is_limited(machine):
    for n in range(limits.PARTITIONS_MAX // 1_000):
        assert machine.do(CreateTopic(f"t{n}", 1_000)).created
    assert machine.do(CreateTopic("more", 1)).status is Status.LIMIT


@pytest.mark.parametrize(
    ("limit", "make"),
    [
        ("GROUPS_MAX", lambda n: PutGroup("orders", f"g{n}", "shared")),
        ("NODES_MAX", lambda n: RegisterNode(f"n{n}", "h:1", 1)),
    ],
)
def test_groups_and_nodes_are_limited(monkeypatch, limit, make):
    monkeypatch.setattr(limits, limit, 3)
    m = Machine()
    m.do(CreateTopic("orders", 1))
    assert [m.do(make(n)).status for n in range(4)] == [Status.OK] * 3 + [Status.LIMIT]
    assert m.do(make(0)).ok


def test_a_handler_bug_becomes_an_internal_result(machine, monkeypatch):
    monkeypatch.setattr(machine.state, "_dispatch", lambda _: 1 // 0)
    assert machine.state.apply_blob(encode(Request("c", 1, 1, Noop())), 1).status is Status.INTERNAL


def test_memory_errors_propagate(machine, monkeypatch):
    def no_memory(_: Command) -> Result:
        raise MemoryError

    monkeypatch.setattr(machine.state, "_dispatch", no_memory)
    with pytest.raises(MemoryError):
        machine.state.apply_blob(encode(Request("c", 1, 1, Noop())), 1)


def test_set_replication_changes_only_the_setting(machine):
    for node in ("n1", "n2"):
        machine.do(RegisterNode(node, "h:1", 1))
    machine.do(CreateTopic("t", 1, {"replication": 2, "min_insync": 2}))
    assert "min_insync=2 is more" in machine.do(SetReplication("t", 1)).detail
    assert machine.do(SetReplication("t", 3)).status is Status.LIMIT
    assert machine.do(SetReplication("t", 0)).status is Status.INVALID
    assert machine.do(SetReplication("u", 1)).status is Status.NOT_FOUND
    machine.do(CreateTopic("v", 1, {"retention_ms": 5}))
    replicas = machine.state.view.topics["v"].replicas
    assert machine.do(SetReplication("v", 2)).ok
    assert machine.state.view.topics["v"].settings == {"replication": 2, "retention_ms": 5}
    assert machine.state.view.topics["v"].replicas == replicas


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"acks": 3}, "acks=3"),
        ({"min_insync": 0}, "min_insync=0"),
        ({"replication": 2, "min_insync": 3}, "min_insync=3 is more"),
        ({"min_insync": 2}, "min_insync=2 is more"),
    ],
)
def test_invalid_acks_and_min_insync_are_rejected(settings, problem):
    result = Machine().do(CreateTopic("t", 1, settings))
    assert result.status is Status.INVALID
    assert problem in result.detail


def test_an_image_of_version_three_is_read(machine):
    machine.do(RegisterNode("n1", "h:1", 1))
    machine.do(CreateTopic("t", 2))
    machine.do(PutGroup("t", "g", "ordered"))
    old = msgpack.unpackb(msgpack.packb(machine.state.to_plain()))
    old[0] = 3
    old[5] = [topic[:-1] for topic in old[5]]
    old[6] = [group[:-2] for group in old[6]]
    read = ClusterState()
    read.restore(old)
    assert read.view == machine.state.view


def test_another_version_of_the_image_is_refused():
    with pytest.raises(ValueError, match="state version 99"):
        ClusterState().restore([99, *ClusterState().to_plain()[1:]])


@pytest.mark.parametrize(("limit", "most"), [("ACCOUNTS_MAX", 1), ("ACCOUNT_BYTES_TOTAL_MAX", 9)])
def test_an_account_beyond_a_limit_fits_once_another_is_deleted(machine, monkeypatch, limit, most):
    monkeypatch.setattr(limits, limit, most)
    machine.do(PutClusterSettings({"feature_level": 1}))
    assert machine.do(SwapAccount("a", b"", b"first")).created
    assert machine.do(SwapAccount("b", b"", b"other")).status is Status.LIMIT
    assert machine.do(SwapAccount("a", b"first", b"")).ok
    assert machine.do(SwapAccount("b", b"", b"other")).created


def test_new_epochs_of_one_node_leave_another_nodes_topic_alone(machine):
    machine.do(CreateTopic("t", 1))
    for node in ("n1", "n2"):
        machine.do(RegisterNode(node, "h:1", 1))
    assert machine.do(BumpEpochs("n1")).ok
    before = machine.state.view.topics["t"]
    assert machine.do(BumpEpochs("n2")).ok
    assert machine.state.view.topics["t"] == before
