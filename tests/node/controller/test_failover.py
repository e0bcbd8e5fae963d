"""A node dies, hangs, is cut off or starts again: others lead, and nobody leads without a lease."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.controller.election_rules import ReplicaPosition
from chronosdb.node.replication.messages import FenceRequest, FenceResponse
from chronosdb.raft import NO_LEADER, DeleteTopic, NodeState
from chronosdb.raft.limits import NAME_CHARS_MAX
from tests.node.controller.nodes import OPTIONS, FakeReplicas, nodes


async def test_nodes_that_start_become_alive_and_get_a_lease(autojump_clock: MockClock) -> None:
    """Within moments; and keep it."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        for name in "abc":
            assert them.state(name) is NodeState.ALIVE
        for _ in range(30):
            await trio.sleep(0.1)
            assert all(node.heartbeats.held for node in them.running)


async def test_the_partitions_of_a_node_that_dies_are_led_by_others(
    autojump_clock: MockClock,
) -> None:
    """After it was silent for one and a half leases, under a new epoch, with the same in-sync set."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        topic = await them.topic(partitions=30)
        raft_leader = await them.raft_leader()
        victim = next(node for node in them.running if node is not raft_leader)
        led = [p for p in range(30) if topic.leaders[p] == victim.name]
        assert led
        await victim.crash()
        took_s = await them.until(lambda: victim.name not in them.now().leaders)
        assert 1.0 < took_s < OPTIONS.fence_s + 0.5
        assert them.state(victim.name) is NodeState.FENCED
        now = them.now()
        for p in range(30):
            assert now.epochs[p] == 1 + (p in led)
            assert now.isrs[p] == topic.isrs[p]
            assert now.leaders[p] in topic.isrs[p]


async def test_a_dead_controller_costs_little_more(autojump_clock: MockClock) -> None:
    """The next one has heard of everyone already, and knows since when the dead one is silent."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=30)
        victim = await them.raft_leader()
        await victim.crash()
        took_s = await them.until(lambda: victim.name not in them.now().leaders)
        assert took_s < 3.5


async def test_who_has_most_is_elected(autojump_clock: MockClock) -> None:
    """Be it preferred or not."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        topic = await them.topic()
        first, second, third = topic.replicas[0]
        them[second].replica_manager.level = False
        them[second].replica_manager.positions[topic.id, 0] = ReplicaPosition(1, 90)
        await them[first].crash()
        await them.until(lambda: them.now().leaders[0] != first)
        assert them.now().leaders[0] == third


async def test_an_election_is_preceded_by_promises(autojump_clock: MockClock) -> None:
    """Whoever has a say takes nothing more of an epoch below the one that comes."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        topic = await them.topic()
        first, *others = topic.replicas[0]
        await them[first].crash()
        await them.until(lambda: them.now().leaders[0] in others)
        for name in others:
            assert them[name].replica_manager.promises[topic.id, 0] == them.now().epochs[0] == 2


async def test_without_enough_answers_nobody_leads_until_there_are(
    autojump_clock: MockClock,
) -> None:
    """Of three, one may have missed what the two others had."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        topic = await them.topic()
        first, second, third = topic.replicas[0]
        them[third].replica_manager.answers = False
        await them[first].crash()
        await them.until(lambda: them.now().leaders[0] == NO_LEADER)
        await trio.sleep(2)
        assert them.now().leaders[0] == NO_LEADER
        them[third].replica_manager.answers = True
        await them.until(lambda: them.now().leaders[0] == second)


async def test_elections_that_come_to_nothing_keep_no_others_waiting(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some are held at a time, and each has its turn: also behind many that only the dead could win."""
    monkeypatch.setattr("chronosdb.node.controller.controller._ELECTIONS_MAX", 1)
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=30, replication=1, name="single")
        await them.topic()
        raft_leader = await them.raft_leader()
        victim = next(node for node in them.running if node is not raft_leader)
        await victim.crash()
        await them.until(lambda: victim.name not in them.now("single").leaders)
        await them.until(lambda: them.now().leaders[0] in {node.name for node in them.running})
        await trio.sleep(1)
        before = them.now()
        them[before.leaders[0]].heartbeats.refused(before.id, 0, before.epochs[0])
        await them.until(lambda: them.now().epochs[0] > before.epochs[0])


async def test_a_node_that_started_again_leads_under_a_new_epoch_or_not_at_all(
    autojump_clock: MockClock,
) -> None:
    """Though nobody noticed that it was away."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        topic = await them.topic(partitions=10)
        raft_leader = await them.raft_leader()
        node = next(node for node in them.running if node is not raft_leader)
        await node.crash()
        await trio.sleep(0.3)
        await them.world.start()
        await them.until(
            lambda: all(
                epoch > 1 and leader != NO_LEADER
                for epoch, leader, before in zip(
                    them.now().epochs, them.now().leaders, topic.leaders, strict=True
                )
                if before == node.name
            )
        )


async def test_a_node_that_is_cut_off_has_no_lease_when_others_lead(
    autojump_clock: MockClock,
) -> None:
    """Its own clock tells it, before anyone else does anything; and it comes back."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=10)
        raft_leader = await them.raft_leader()
        node = next(node for node in them.running if node is not raft_leader)
        lost: list[bool] = []
        node.heartbeats.watch(lost.append)
        them.world.cut_off(node.name)
        await them.until(lambda: not node.heartbeats.held)
        assert node.name in them.now().leaders
        await trio.sleep(0.01)
        assert lost == [False]
        await them.until(lambda: node.name not in them.now().leaders)
        them.world.hosts.heal()
        await them.until(lambda: node.heartbeats.held)
        assert them.state(node.name) is NodeState.ALIVE
        assert lost == [False, True]


async def test_a_node_that_hears_nothing_is_replaced_though_it_is_heard(
    autojump_clock: MockClock,
) -> None:
    """A cut in one direction: what the controller answers does not arrive, so there is no lease."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=10)
        raft_leader = await them.raft_leader()
        deaf, third = (node for node in them.running if node is not raft_leader)
        for other in (raft_leader, third):
            them.world.hosts.cut(other.name, deaf.name)
        took_s = await them.until(lambda: deaf.name not in them.now().leaders)
        assert took_s < 2.5
        assert not deaf.heartbeats.held
        them.world.hosts.heal()
        await them.until(lambda: deaf.heartbeats.held)


async def test_a_controller_that_is_cut_off_grants_no_lease_even_to_itself(
    autojump_clock: MockClock,
) -> None:
    """Before another can be elected and give its partitions away."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=10)
        raft_leader = await them.raft_leader()
        them.world.cut_off(raft_leader.name)
        took_s = await them.until(lambda: not raft_leader.heartbeats.held)
        assert took_s <= OPTIONS.lease_s + OPTIONS.heartbeat_interval_ms / 1000
        assert raft_leader.name in them.now().leaders
        await them.until(lambda: raft_leader.name not in them.now().leaders)


async def test_a_node_that_stood_still_asks_the_clock_before_anything_else(
    autojump_clock: MockClock,
) -> None:
    """No task needs to run for the lease to be over."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        assert them["a"].heartbeats.held
        autojump_clock.jump(OPTIONS.lease_s)
        assert not them["a"].heartbeats.held


async def test_a_controller_that_stood_still_blames_nobody(autojump_clock: MockClock) -> None:
    """In this one process all stood still; nobody is fenced for it."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        before = await them.topic(partitions=10)
        for _ in range(5):
            autojump_clock.jump(1.9)
            await them.alive()
            await trio.sleep(1)
        assert them.now() == before


async def test_a_controller_that_often_stands_still_finds_the_dead(
    autojump_clock: MockClock,
) -> None:
    """A little later than another would."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=3)
        raft_leader = await them.raft_leader()
        victim = next(node for node in them.running if node is not raft_leader)
        await victim.crash()
        for _ in range(4):
            await trio.sleep(0.9)
            autojump_clock.jump(0.45)
        assert victim.name not in them.now().leaders


async def test_a_leader_that_is_refused_is_replaced(autojump_clock: MockClock) -> None:
    """Perhaps by itself: what a follower promised was to an election that came to nothing."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        topic = await them.topic()
        leader = them[topic.leaders[0]]
        leader.heartbeats.refused(topic.id, 0, 1)
        took_s = await them.until(lambda: them.now().epochs[0] == 2)
        assert took_s < 0.5
        assert them.now().leaders[0] == leader.name
        await trio.sleep(2)
        assert them.now().epochs[0] == 2


async def test_a_topic_that_is_made_anew_during_an_election_ends_no_node(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With fewer partitions: what was decided for the others is for nobody."""
    fence = FakeReplicas.fence

    async def slow(self: FakeReplicas, wants: FenceRequest) -> FenceResponse:
        await trio.sleep(0.3)
        return await fence(self, wants)

    monkeypatch.setattr(FakeReplicas, "fence", slow)
    async with nodes(autojump_clock, "a", "b", "c") as them:
        await them.topic(partitions=30)
        raft_leader = await them.raft_leader()
        victim = next(node for node in them.running if node is not raft_leader)
        await victim.crash()
        await them.until(lambda: them.state(victim.name) is NodeState.FENCED)
        await trio.sleep(0.1)
        await raft_leader.metadata.submit(DeleteTopic("t"))
        await them.topic(partitions=1, replication=2)
        await trio.sleep(1)
        assert all(node.heartbeats.held for node in them.running)


async def test_names_may_be_as_long_as_they_like(autojump_clock: MockClock) -> None:
    """What is decided for many partitions at once then takes more commands."""
    names = [name * NAME_CHARS_MAX for name in "abc"]
    async with nodes(autojump_clock, *names) as them:
        topic = await them.topic(partitions=200)
        raft_leader = await them.raft_leader()
        victim = next(node for node in them.running if node is not raft_leader)
        assert topic.leaders.count(victim.name) > 32
        await victim.crash()
        await them.until(lambda: not {victim.name, NO_LEADER} & {*them.now().leaders})


async def test_a_node_that_can_lead_nothing_says_so_of_everything(
    autojump_clock: MockClock,
) -> None:
    """As one whose disk is full, and that alone has more partitions than it can name in one heartbeat."""
    async with nodes(autojump_clock, "a", "b", "c") as them:
        for name in ("one", "two"):
            await them.topic(partitions=1000, replication=1, name=name)
        topic = await them.topic()
        first, *others = topic.replicas[0]
        them[first].replica_manager.answers = False
        heartbeats = them[first].heartbeats
        for info in (them.now("one"), them.now("two"), topic):
            for p, leader in enumerate(info.leaders):
                if leader == first:
                    heartbeats.refused(info.id, p, info.epochs[p])
        await them.until(lambda: them.now().leaders[0] in others)
