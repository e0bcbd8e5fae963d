"""Replicas and leaderships move safely as nodes are added, drained and removed."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.controller.operations import Operations
from chronosdb.node.controller.reassignment_plan import replica_count
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.node.replication.messages import TransferRequest
from chronosdb.raft import (
    NO_LEADER,
    AlterPartitions,
    ChangeVoters,
    CreateTopic,
    NodeState,
    PartitionChange,
    PutClusterSettings,
    RemoveNode,
)
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound
from tests.node.controller.nodes import FakeReplicas, Nodes, nodes
from tests.support.fixtures import fixture_of


async def _join(cluster: Nodes, name: str, rack: str = "") -> None:
    await cluster.operations.add_node(name, f"{name}:1", rack)
    cluster.add_joining(name)
    await cluster.start()
    await cluster.alive()


def _balanced(cluster: Nodes) -> bool:
    topic = cluster.now()
    return not topic.targets and all(
        leader == replicas[0]
        for leader, replicas in zip(topic.leaders, topic.replicas, strict=True)
    )


cluster = fixture_of(nodes, "a", "b", "c")


@pytest.mark.long
async def test_a_node_that_joins_gets_its_share_and_a_vote(cluster) -> None:
    before = await cluster.topic(partitions=30, replication=2)
    await _join(cluster, "d")
    assert await cluster.operations.rebalance() > 0
    await cluster.until(lambda: _balanced(cluster), 60)
    after = cluster.now()
    for p in range(30):
        came = set(after.replicas[p]) - set(before.replicas[p])
        assert came <= {"d"}
        assert set(after.isrs[p]) == set(after.replicas[p])
    assert 5 <= replica_count(cluster.view, "d") <= 25
    assert len(cluster.view.voters) == 3
    await _join(cluster, "e")
    await cluster.until(lambda: len(cluster.view.voters) == 5, 60)


@pytest.mark.parametrize("address", ["b..lan:1", "b", "0.0.0.0:1", "b:0"])
async def test_an_unusable_peer_address_is_refused(autojump_clock: MockClock, address: str) -> None:
    async with nodes(autojump_clock, "a") as cluster:
        with pytest.raises(InvalidArgument, match="invalid peer address of node b"):
            await cluster.operations.add_node("b", address)
        assert "b" not in cluster.view.nodes


async def test_an_address_change_keeps_the_rack(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a") as cluster:
        await cluster.operations.add_node("b", "b:1", "r1")
        await cluster.operations.add_node("b", "moved:1")
        assert cluster.view.nodes["b"].peer_address == "moved:1"
        assert cluster.view.nodes["b"].rack == "r1"
        await cluster.operations.add_node("b", "moved:1", "r2")
        assert cluster.view.nodes["b"].rack == "r2"


async def test_a_peer_address_cannot_be_used_twice(cluster) -> None:
    where = cluster.view.nodes["b"].peer_address
    await cluster.operations.add_node("d", "d:1")
    with pytest.raises(Conflict, match="already used by node d"):
        await cluster.operations.add_node("b", "d:1")
    assert cluster.view.nodes["b"].peer_address == where
    assert await cluster.operations.remove_node("d") == 0
    await cluster.operations.add_node("e", "d:1")


@pytest.mark.long
async def test_a_cluster_of_one_gains_voters_and_replicas(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a") as cluster:
        await cluster["a"].metadata.submit(CreateTopic("t", 4))
        await _join(cluster, "b")
        await _join(cluster, "c")
        await cluster.until(lambda: cluster.view.voters == ("a", "b", "c"), 30)
        await cluster["b"].metadata.submit(PutClusterSettings({"replication": 3}))
        await cluster.until(lambda: all(len(isr) == 3 for isr in cluster.now().isrs), 30)


@pytest.mark.long
async def test_a_drained_node_can_be_removed_permanently(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c", "d") as cluster:
        await cluster.topic(partitions=12, replication=3)
        held = replica_count(cluster.view, "b")
        assert await cluster.operations.drain_node("b") == held > 0
        with trio.fail_after(60):
            while await cluster.operations.remove_node("b"):
                topic = cluster.now()
                assert all(len(isr) >= 3 for isr in topic.isrs)
                await trio.sleep(0.2)
        assert cluster.state("b") is NodeState.LEFT
        assert "b" not in cluster.view.voters
        assert all(len(replicas) == 3 for replicas in cluster.now().replicas)
        life = cluster["b"].life
        assert life is not None
        await life.ended.wait()
        assert [type(error) for error in life.errors] == [RemovedFromCluster]
        del cluster.nodes["b"]
        with pytest.raises(Conflict, match="was removed"):
            await cluster.operations.add_node("b", "b:1")
        assert await cluster.operations.remove_node("b") == 0


@pytest.mark.long
async def test_a_drain_survives_concurrent_fencing(cluster) -> None:
    raft_leader = await cluster.leader()
    silent = next(node.name for node in cluster.running if node is not raft_leader)
    operations = Operations(raft_leader.metadata)
    cluster.hosts.bytes_per_s = 10_000  # So that a commit takes a while.
    for n in range(6):
        await trio.sleep(3)
        cluster.cut_off(silent)
        await trio.sleep(1.34 + n * 0.03)
        await operations.drain_node(silent)
        await trio.sleep(0.5)
        assert raft_leader.metadata.view.nodes[silent].state is NodeState.DRAINING
        cluster.hosts.heal()
        await operations.undrain_node(silent)


@pytest.mark.long
async def test_a_node_with_immovable_replicas_can_be_drained_but_not_removed(cluster) -> None:
    await cluster.topic(partitions=12)
    with pytest.raises(Conflict, match="add a node, lower its replication"):
        await cluster.operations.remove_node("b")
    assert cluster.state("b") is NodeState.ALIVE
    await cluster.operations.drain_node("b")
    await cluster.until(lambda: "b" not in cluster.now().leaders)
    assert replica_count(cluster.view, "b") == 12
    await cluster.operations.undrain_node("b")
    await cluster.until(lambda: _balanced(cluster), 60)


@pytest.mark.long
async def test_replication_can_be_lowered_and_raised(cluster) -> None:
    await cluster.topic(partitions=12)
    await cluster.operations.set_replication("t", 2)
    await cluster.until(lambda: all(len(r) == 2 for r in cluster.now().replicas), 30)
    assert all(
        set(i) == set(r) for i, r in zip(cluster.now().isrs, cluster.now().replicas, strict=True)
    )
    await cluster.operations.set_replication("t", 3)
    await cluster.until(lambda: all(len(isr) == 3 for isr in cluster.now().isrs), 30)
    with pytest.raises(InvalidArgument, match="3 nodes are alive"):
        await cluster.operations.set_replication("t", 4)
    with pytest.raises(NotFound):
        await cluster.operations.set_replication("u", 2)


@pytest.mark.long
async def test_a_lost_node_can_be_removed_by_force(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c", "d") as cluster:
        await cluster.topic(partitions=12, replication=2)
        alone = await cluster.topic(partitions=12, replication=1, name="alone")
        raft_leader = await cluster.leader()
        victim = next(node for node in cluster.running if node is not raft_leader).name
        lost = [p for p in range(12) if alone.leaders[p] == victim]
        await cluster[victim].crash()
        await cluster.until(lambda: victim not in cluster.now().leaders)
        assert lost
        assert all(cluster.now("alone").leaders[p] == NO_LEADER for p in lost)
        with trio.fail_after(60):
            while await cluster.operations.remove_node(victim, force=True):  # noqa: ASYNC110
                await trio.sleep(0.2)
        now = cluster.now("alone")
        assert all(now.epochs[p] > alone.epochs[p] for p in lost)
        assert NO_LEADER not in {*now.leaders, *cluster.now().leaders}
        del cluster.nodes[victim]
        await cluster.until(lambda: all(len(isr) == 2 for isr in cluster.now().isrs), 30)


@pytest.mark.long
async def test_forced_removal_waits_for_the_only_other_replica(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c", "d", "e") as cluster:
        await cluster.until(lambda: len(cluster.view.voters) == 5, 60)
        topic = await cluster.topic(replication=2)
        first, second = topic.replicas[0]
        await cluster[second].crash()
        alone = PartitionChange("t", 0, topic.versions[0], first, (first, second), (first,))
        await cluster.running[0].metadata.submit(AlterPartitions((alone,)))
        await cluster[first].crash()
        await cluster.until(lambda: cluster.now().leaders[0] == NO_LEADER)
        assert await cluster.operations.remove_node(first, force=True) == 0
        del cluster.nodes[first]
        await trio.sleep(5)
        assert cluster.now().leaders[0] == NO_LEADER
        assert cluster.now().replicas[0] == (second,)
        await cluster.start()
        await cluster.until(lambda: cluster.now().leaders[0] == second)
        await cluster.until(lambda: len(cluster.now().isrs[0]) == 2, 30)


async def test_a_vote_granted_during_removal_is_revoked(cluster) -> None:
    metadata = (await cluster.leader()).metadata
    gone = next(name for name in "abc" if name != metadata.leader)
    voters = metadata.view.voters
    await metadata.change_voters(remove=gone)
    both = RemoveNode(gone), ChangeVoters(voters, metadata.view.voters_base)
    for command in both:
        metadata._replica.submit(metadata._request(command), lambda _: None)
    await cluster.until(lambda: cluster.state(gone) is NodeState.LEFT)
    del cluster.nodes[gone]
    assert cluster.view.voters == voters
    await cluster.until(lambda: gone not in cluster.view.voters)


@pytest.mark.long
async def test_leaderships_return_gradually_to_a_restarted_node(cluster) -> None:
    await cluster.topic(partitions=30)
    raft_leader = await cluster.leader()
    node = next(node for node in cluster.running if node is not raft_leader)
    await node.crash()
    await cluster.until(lambda: node.name not in cluster.now().leaders)
    await cluster.start()
    await cluster.alive()
    await trio.sleep(3)
    assert node.name not in cluster.now().leaders
    took_s = await cluster.until(lambda: _balanced(cluster), 60)
    assert took_s > 1
    requests = [request for other in cluster.running for request in other.replica_manager.asked]
    assert {request.to for request in requests} == {node.name}


@pytest.mark.long
async def test_a_slow_transfer_target_does_not_starve_others(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_transfer = FakeReplicas.prepare_transfer

    async def in_time(self: FakeReplicas, wanted: TransferRequest) -> bool:
        return wanted.to != "a" and await prepare_transfer(self, wanted)

    monkeypatch.setattr(FakeReplicas, "prepare_transfer", in_time)
    async with nodes(autojump_clock, "a", "b", "c") as cluster:
        topic = await cluster.topic(partitions=60)
        for name in "ab":
            await cluster[name].crash()
            await cluster.until(lambda gone=name: gone not in cluster.now().leaders)
            await cluster.start()
            await cluster.alive()
        theirs = [p for p in range(60) if topic.replicas[p][0] == "b"]
        await cluster.until(lambda: all(cluster.now().leaders[p] == "b" for p in theirs), 30)


@pytest.mark.long
async def test_a_failed_transfer_is_retried_with_backoff(cluster) -> None:
    topic = await cluster.topic()
    first, second, _ = topic.replicas[0]
    cluster[first].replica_manager.accepts_transfers = False
    await trio.sleep(5)
    await cluster.operations.transfer_partition("t", 0, second)
    await trio.sleep(6)
    assert cluster.now().leaders[0] == first
    assert len(cluster[first].replica_manager.asked) <= 2
    cluster[first].replica_manager.accepts_transfers = True
    await cluster.until(lambda: cluster.now().leaders[0] == second)


@pytest.mark.long
async def test_a_transfer_changes_the_preferred_leader(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c", "d") as cluster:
        topic = await cluster.topic()
        stranger = next(name for name in "abcd" if name not in topic.replicas[0])
        with pytest.raises(InvalidArgument, match="holds no replica"):
            await cluster.operations.transfer_partition("t", 0, stranger)
        with pytest.raises(NotFound):
            await cluster.operations.transfer_partition("t", 1, "a")
        successor = topic.replicas[0][2]
        await cluster.operations.transfer_partition("t", 0, successor)
        await cluster.until(lambda: cluster.now().leaders[0] == successor)
        assert cluster.now().replicas[0][0] == successor
        await trio.sleep(2)
        assert cluster.now().leaders[0] == successor


async def test_a_resigning_node_gives_up_all_leaderships_quickly(cluster) -> None:
    await cluster.topic(partitions=100)
    raft_leader = await cluster.leader()
    began_s = trio.current_time()
    await raft_leader.heartbeats.resign()
    assert trio.current_time() - began_s < 3
    assert raft_leader.name not in cluster.now().leaders
    assert not raft_leader.metadata.is_leader


@pytest.mark.parametrize("stops", [True, False])
async def test_another_transfer_target_is_tried_when_the_first_is_slow(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, stops: bool
) -> None:
    """A stopping node waits for only three seconds."""
    prepare_transfer = FakeReplicas.prepare_transfer

    async def in_time(self: FakeReplicas, wanted: TransferRequest) -> bool:
        return wanted.to != second and await prepare_transfer(self, wanted)

    monkeypatch.setattr(FakeReplicas, "prepare_transfer", in_time)
    async with nodes(autojump_clock, "a", "b", "c") as cluster:
        topic = await cluster.topic()
        first, second, third = topic.replicas[0]
        assert topic.leaders == (first,)
        if stops:
            with trio.fail_after(3):
                await cluster[first].heartbeats.resign()
        else:
            await cluster.operations.drain_node(first)
        await cluster.until(lambda: cluster.now().leaders[0] == third, 3)


async def test_resigning_does_not_wait_for_single_replica_partitions(cluster) -> None:
    await cluster.topic(partitions=12, replication=1)
    raft_leader = await cluster.leader()
    began_s = trio.current_time()
    await raft_leader.heartbeats.resign()
    assert trio.current_time() - began_s < 1
    assert raft_leader.name in cluster.now().leaders


@pytest.mark.long
async def test_a_new_controller_continues_reassignments(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c", "d") as cluster:
        await cluster.topic(partitions=40, replication=2)
        await _join(cluster, "e")
        await cluster.operations.rebalance()
        await trio.sleep(0.3)
        left = await cluster.operations.moves_left()
        assert left > 0
        raft_leader = await cluster.leader()
        await raft_leader.crash()
        await trio.sleep(2)
        await cluster.start()
        await cluster.alive()
        await cluster.until(lambda: not cluster.now().targets, 60)


@pytest.mark.long
async def test_moves_can_be_cancelled(cluster) -> None:
    await cluster.topic(partitions=100, replication=2)
    await _join(cluster, "d")
    await cluster.operations.rebalance()
    await trio.sleep(0.3)
    await cluster.operations.cancel_moves()
    await cluster.until(lambda: all(len(r) == 2 for r in cluster.now().replicas), 30)
    assert not cluster.now().targets
    assert replica_count(cluster.view, "d") < 40


@pytest.mark.long
async def test_a_node_does_not_lead_while_its_clock_is_skewed(cluster) -> None:
    await cluster.topic(partitions=10)
    node = cluster.running[0]
    node.set_clock_ahead(2_000)
    await cluster.until(lambda: not node.heartbeats.held)
    await cluster.until(lambda: node.name not in cluster.now().leaders)
    health = (await cluster.leader()).controller.node_health()[node.name]
    assert health.is_skewed
    assert health.ahead_ms is not None
    node.set_clock_ahead(100)
    await cluster.until(lambda: node.heartbeats.held)
    await cluster.until(lambda: _balanced(cluster), 60)


@pytest.mark.long
async def test_a_controller_with_a_skewed_clock_transfers_raft_leadership(cluster) -> None:
    await cluster.topic(partitions=10)
    raft_leader = await cluster.leader()
    others = [node.name for node in cluster.running if node is not raft_leader]
    raft_leader.set_clock_ahead(-3_000)
    while raft_leader.name in cluster.now().leaders:
        assert all(cluster.state(name) is NodeState.ALIVE for name in others)
        await trio.sleep(0.01)
    await cluster.until(lambda: not raft_leader.metadata.is_leader)


@pytest.mark.long
async def test_an_unclean_election_needs_an_operator(cluster) -> None:
    topic = await cluster.topic(replication=2)
    first, second = topic.replicas[0]
    cluster[second].replica_manager.caught_up = False
    alone = PartitionChange("t", 0, topic.versions[0], first, (first, second), (first,))
    await cluster["a"].metadata.submit(AlterPartitions((alone,)))
    await cluster[first].crash()
    await cluster.until(lambda: cluster.now().leaders[0] == NO_LEADER)
    await trio.sleep(2)
    assert cluster.now().leaders[0] == NO_LEADER
    await cluster.operations.elect_unclean("t", 0, second)
    now = cluster.now()
    assert now.leaders[0] == second
    assert now.isrs[0] == (second,)
    assert now.epochs[0] == 4
