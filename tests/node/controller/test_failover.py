"""Failover and node leases when a node crashes, stalls, is isolated or restarts."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.controller.election_rules import ReplicaPosition
from chronosdb.node.replication.messages import FenceRequest, FenceResponse
from chronosdb.raft import NO_LEADER, DeleteTopic, NodeState
from chronosdb.raft.limits import NAME_CHARS_MAX
from tests.node.controller.nodes import OPTIONS, FakeReplicas, nodes
from tests.support.fixtures import fixture_of

cluster = fixture_of(nodes, "a", "b", "c")


@pytest.mark.long
async def test_started_nodes_become_alive_and_keep_their_leases(cluster) -> None:
    for name in "abc":
        assert cluster.state(name) is NodeState.ALIVE
    for _ in range(30):
        await trio.sleep(0.1)
        assert all(node.heartbeats.held for node in cluster.running)


@pytest.mark.long
async def test_a_dead_nodes_partitions_fail_over_with_the_same_isr(cluster) -> None:
    topic = await cluster.topic(partitions=30)
    raft_leader = await cluster.leader()
    victim = next(node for node in cluster.running if node is not raft_leader)
    led = [p for p in range(30) if topic.leaders[p] == victim.name]
    assert led
    await victim.crash()
    took_s = await cluster.until(lambda: victim.name not in cluster.now().leaders)
    assert took_s < 0.5  # Its closed port shows the crash.
    assert cluster.state(victim.name) is NodeState.FENCED
    now = cluster.now()
    for p in range(30):
        assert now.epochs[p] == 1 + (p in led)
        assert now.isrs[p] == topic.isrs[p]
        assert now.leaders[p] in topic.isrs[p]


@pytest.mark.long
async def test_failover_is_quick_when_the_controller_itself_dies(cluster) -> None:
    await cluster.topic(partitions=30)
    victim = await cluster.leader()
    await victim.crash()
    took_s = await cluster.until(lambda: victim.name not in cluster.now().leaders)
    assert took_s < 3.5


@pytest.mark.long
async def test_the_best_log_wins_over_the_preferred_replica(cluster) -> None:
    topic = await cluster.topic()
    first, second, third = topic.replicas[0]
    cluster[second].replica_manager.caught_up = False
    cluster[second].replica_manager.positions[topic.id, 0] = ReplicaPosition(1, 90)
    await cluster[first].crash()
    await cluster.until(lambda: cluster.now().leaders[0] != first)
    assert cluster.now().leaders[0] == third


@pytest.mark.long
async def test_replicas_are_fenced_before_an_election(cluster) -> None:
    topic = await cluster.topic()
    first, *others = topic.replicas[0]
    await cluster[first].crash()
    await cluster.until(lambda: cluster.now().leaders[0] in others)
    for name in others:
        assert (
            cluster[name].replica_manager.fenced_epochs[topic.id, 0] == cluster.now().epochs[0] == 2
        )


@pytest.mark.long
async def test_a_partition_has_no_leader_until_enough_replicas_respond(cluster) -> None:
    topic = await cluster.topic()
    first, second, third = topic.replicas[0]
    cluster[third].replica_manager.answers = False
    await cluster[first].crash()
    await cluster.until(lambda: cluster.now().leaders[0] == NO_LEADER)
    await trio.sleep(2)
    assert cluster.now().leaders[0] == NO_LEADER
    cluster[third].replica_manager.answers = True
    await cluster.until(lambda: cluster.now().leaders[0] == second)


@pytest.mark.long
async def test_failing_elections_do_not_starve_others(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chronosdb.node.controller.controller._ELECTIONS_MAX", 1)
    async with nodes(autojump_clock, "a", "b", "c") as cluster:
        await cluster.topic(partitions=30, replication=1, name="single")
        await cluster.topic()
        raft_leader = await cluster.leader()
        victim = next(node for node in cluster.running if node is not raft_leader)
        await victim.crash()
        await cluster.until(lambda: victim.name not in cluster.now("single").leaders)
        await cluster.until(
            lambda: cluster.now().leaders[0] in {node.name for node in cluster.running}
        )
        await trio.sleep(1)
        before = cluster.now()
        cluster[before.leaders[0]].heartbeats.refused(before.id, 0, before.epochs[0])
        await cluster.until(lambda: cluster.now().epochs[0] > before.epochs[0])


@pytest.mark.long
async def test_a_quick_restart_forces_a_new_epoch(cluster) -> None:
    topic = await cluster.topic(partitions=10)
    raft_leader = await cluster.leader()
    node = next(node for node in cluster.running if node is not raft_leader)
    await node.crash()
    await trio.sleep(0.3)
    await cluster.start()
    await cluster.until(
        lambda: all(
            epoch > 1 and leader != NO_LEADER
            for epoch, leader, before in zip(
                cluster.now().epochs, cluster.now().leaders, topic.leaders, strict=True
            )
            if before == node.name
        )
    )


@pytest.mark.long
async def test_an_isolated_node_loses_its_lease_before_failover(cluster) -> None:
    await cluster.topic(partitions=10)
    raft_leader = await cluster.leader()
    node = next(node for node in cluster.running if node is not raft_leader)
    lost: list[bool] = []
    node.heartbeats.watch(lost.append)
    cluster.cut_off(node.name)
    await cluster.until(lambda: not node.heartbeats.held)
    assert node.name in cluster.now().leaders
    await trio.sleep(0.01)
    assert lost == [False]
    await cluster.until(lambda: node.name not in cluster.now().leaders)
    cluster.hosts.heal()
    await cluster.until(lambda: node.heartbeats.held)
    assert cluster.state(node.name) is NodeState.ALIVE
    assert lost == [False, True]


@pytest.mark.long
async def test_a_node_that_gets_no_heartbeat_responses_is_replaced(cluster) -> None:
    await cluster.topic(partitions=10)
    raft_leader = await cluster.leader()
    deaf, third = (node for node in cluster.running if node is not raft_leader)
    for other in (raft_leader, third):
        cluster.hosts.cut(other.name, deaf.name)
    took_s = await cluster.until(lambda: deaf.name not in cluster.now().leaders)
    assert took_s < 2.5
    assert not deaf.heartbeats.held
    cluster.hosts.heal()
    await cluster.until(lambda: deaf.heartbeats.held)


@pytest.mark.long
async def test_an_isolated_controller_loses_its_own_lease_before_failover(cluster) -> None:
    await cluster.topic(partitions=10)
    raft_leader = await cluster.leader()
    cluster.cut_off(raft_leader.name)
    took_s = await cluster.until(lambda: not raft_leader.heartbeats.held)
    assert took_s <= OPTIONS.lease_s + OPTIONS.heartbeat_interval_ms / 1000
    assert raft_leader.name in cluster.now().leaders
    await cluster.until(lambda: raft_leader.name not in cluster.now().leaders)


async def test_a_lease_expires_during_a_stall_without_any_task_running(cluster, clock) -> None:
    assert cluster["a"].heartbeats.held
    clock.jump(OPTIONS.lease_s)
    assert not cluster["a"].heartbeats.held


@pytest.mark.long
async def test_a_stalled_controller_fences_no_node(cluster, clock) -> None:
    before = await cluster.topic(partitions=10)
    for _ in range(5):
        clock.jump(1.9)
        await cluster.alive()
        await trio.sleep(1)
    assert cluster.now() == before


@pytest.mark.long
async def test_a_controller_that_stalls_often_still_detects_failures(cluster, clock) -> None:
    await cluster.topic(partitions=3)
    raft_leader = await cluster.leader()
    victim = next(node for node in cluster.running if node is not raft_leader)
    await victim.crash()
    for _ in range(4):
        await trio.sleep(0.9)
        clock.jump(0.45)
    assert victim.name not in cluster.now().leaders


@pytest.mark.long
async def test_a_rejected_leader_triggers_one_election(cluster) -> None:
    topic = await cluster.topic()
    leader = cluster[topic.leaders[0]]
    leader.heartbeats.refused(topic.id, 0, 1)
    took_s = await cluster.until(lambda: cluster.now().epochs[0] == 2)
    assert took_s < 0.5
    assert cluster.now().leaders[0] == leader.name
    await trio.sleep(2)
    assert cluster.now().epochs[0] == 2


@pytest.mark.long
async def test_recreating_a_smaller_topic_during_an_election_crashes_no_node(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    fence = FakeReplicas.fence

    async def slow(self: FakeReplicas, wants: FenceRequest) -> FenceResponse:
        await trio.sleep(0.3)
        return await fence(self, wants)

    monkeypatch.setattr(FakeReplicas, "fence", slow)
    async with nodes(autojump_clock, "a", "b", "c") as cluster:
        await cluster.topic(partitions=30)
        raft_leader = await cluster.leader()
        victim = next(node for node in cluster.running if node is not raft_leader)
        await victim.crash()
        await cluster.until(lambda: cluster.state(victim.name) is NodeState.FENCED)
        await trio.sleep(0.1)
        await raft_leader.metadata.submit(DeleteTopic("t"))
        await cluster.topic(partitions=1, replication=2)
        await trio.sleep(1)
        assert all(node.heartbeats.held for node in cluster.running)


@pytest.mark.long
async def test_failover_works_with_the_longest_node_names(autojump_clock: MockClock) -> None:
    """Long names split the election results over more commands."""
    names = [name * NAME_CHARS_MAX for name in "abc"]
    async with nodes(autojump_clock, *names) as cluster:
        topic = await cluster.topic(partitions=200)
        raft_leader = await cluster.leader()
        victim = next(node for node in cluster.running if node is not raft_leader)
        assert topic.leaders.count(victim.name) > 32
        await victim.crash()
        await cluster.until(lambda: not {victim.name, NO_LEADER} & {*cluster.now().leaders})


@pytest.mark.long
async def test_election_requests_beyond_one_heartbeat_all_arrive(cluster) -> None:
    for name in ("one", "two"):
        await cluster.topic(partitions=1000, replication=1, name=name)
    topic = await cluster.topic()
    first, *others = topic.replicas[0]
    cluster[first].replica_manager.answers = False
    heartbeats = cluster[first].heartbeats
    for info in (cluster.now("one"), cluster.now("two"), topic):
        for p, leader in enumerate(info.leaders):
            if leader == first:
                heartbeats.refused(info.id, p, info.epochs[p])
    await cluster.until(lambda: cluster.now().leaders[0] in others)
