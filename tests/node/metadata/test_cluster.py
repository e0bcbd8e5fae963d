"""Metadata on several nodes: elections, forwarding, reads and membership changes."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.raft import (
    AdmitNode,
    CreateTopic,
    NodeState,
    Noop,
    Outcome,
    OutcomeUnknownError,
    RefusedError,
    RemoveNode,
    Request,
)
from chronosdb.raft.limits import NAME_CHARS_MAX
from chronosdb.wire.errors import ChronosError, Conflict, Timeout
from tests.node.metadata.cluster import MetadataCluster, world
from tests.support.fixtures import fixture_of
from tests.support.waiting import until

cluster = fixture_of(world, "a", "b", "c")


async def test_any_node_accepts_commands_and_reads_its_own_writes(cluster) -> None:
    for machine in cluster.running:
        assert (await machine.metadata.submit(CreateTopic(machine.name, 1))).created
        assert machine.name in machine.metadata.view.topics
    for machine in cluster.running:
        assert set((await machine.metadata.read()).topics) == {"a", "b", "c"}


async def test_commands_get_the_leaders_timestamp(cluster) -> None:
    leader = await cluster.leader()
    follower = next(m for m in cluster.running if m is not leader)
    follower.metadata._env.clock.now_ms = lambda: 7  # type: ignore[method-assign]
    await follower.metadata.submit(CreateTopic("t", 1))
    assert follower.metadata.view.topics["t"].created_ms > 1_800_000_000_000


async def test_a_dead_leader_is_replaced_within_seconds(cluster) -> None:
    leader = await cluster.leader()
    await leader.crash()
    began_s = trio.current_time()
    survivor = cluster.running[0]
    assert (await survivor.metadata.submit(CreateTopic("t", 1))).created
    assert trio.current_time() - began_s < 5
    await cluster.start()
    assert "t" in (await cluster[leader.name].metadata.read()).topics


@pytest.mark.long
async def test_a_node_that_was_cut_off_does_not_depose_the_leader(cluster) -> None:
    leader = await cluster.leader()
    term = leader.metadata._replica.term
    follower = next(m for m in cluster.running if m is not leader)
    cluster.cut_off(follower.name)
    await trio.sleep(60)
    cluster.hosts.heal()
    await trio.sleep(10)
    assert cluster.leaders() == [leader]
    assert follower.metadata._replica.term == term
    assert follower.metadata.leader == leader.name


@pytest.mark.long
async def test_a_leader_that_is_cut_off_steps_down_and_catches_up(cluster) -> None:
    old = await cluster.leader()
    cluster.cut_off(old.name)
    with pytest.raises(ChronosError):
        await old.metadata.submit(CreateTopic("lost", 1))
    assert not old.metadata.is_leader
    (new,) = cluster.leaders()
    await new.metadata.submit(CreateTopic("kept", 1))
    cluster.hosts.heal()
    await trio.sleep(10)
    assert cluster.leaders() == [new]
    assert "kept" in (await old.metadata.read()).topics


async def test_a_rejection_after_an_unknown_outcome_is_retried(cluster) -> None:
    await cluster.leader()
    metadata = cluster["a"].metadata
    attempt = metadata._attempt
    heard = [OutcomeUnknownError("silence"), RefusedError("busy")]

    async def unlucky(request: Request) -> Outcome:
        outcome = await attempt(request)
        return heard.pop(0) if heard else outcome

    metadata._attempt = unlucky  # type: ignore[method-assign]
    assert (await metadata.submit(CreateTopic("t", 1))).created


@pytest.mark.long
async def test_a_leader_only_command_is_not_forwarded_to_the_next_leader(cluster) -> None:
    old = await cluster.leader()
    successor = next(m for m in cluster.running if m is not old)
    refused = trio.Event()

    async def decide() -> None:
        with pytest.raises(Timeout, match="is not known"):
            await old.metadata.submit(CreateTopic("late", 1), as_leader=True)
        refused.set()

    async with trio.open_nursery() as nursery:
        cluster.cut_off(old.name)
        nursery.start_soon(decide)
        await successor.metadata.submit(CreateTopic("first", 1))
        cluster.hosts.heal()
        await refused.wait()
    await trio.sleep(10)
    assert "late" not in (await old.metadata.read()).topics


@pytest.mark.long
@pytest.mark.parametrize("from_leader", [True, False])
async def test_the_majority_elects_a_leader_after_a_one_way_partition(
    cluster, from_leader: bool
) -> None:
    leader = await cluster.leader()
    for other in cluster.running:
        if other is not leader:
            pair = (leader.name, other.name)
            cluster.hosts.cut(*(pair if from_leader else pair[::-1]))
    await trio.sleep(10)
    others = [m for m in cluster.running if m is not leader]
    assert (await others[0].metadata.submit(CreateTopic("t", 1))).created
    cluster.hosts.heal()
    await trio.sleep(5)
    assert "t" in (await leader.metadata.read()).topics


@pytest.mark.long
async def test_event_loop_stalls_cause_no_election(cluster, clock) -> None:
    leader = await cluster.leader()
    term = leader.metadata._replica.term
    for _ in range(10):
        clock.jump(1.7)
        await trio.sleep(2.5)
    assert cluster.leaders() == [leader]
    assert leader.metadata._replica.term == term


async def test_readers_share_barriers(cluster) -> None:
    leader = await cluster.leader()
    before = leader.metadata._replica.applied_index
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(leader.metadata.read)
    assert leader.metadata._replica.applied_index - before <= 2


@pytest.mark.long
async def test_a_burst_of_commands_loses_no_result(cluster) -> None:
    follower = next(m for m in cluster.running if not m.metadata.is_leader)
    created = []

    async def create(n: int) -> None:
        result = await follower.metadata.submit(CreateTopic(f"t{n}", 1))
        created.append(result.created)

    async with trio.open_nursery() as nursery:
        for n in range(1_000):
            nursery.start_soon(create, n)
    assert created == [True] * 1_000


async def test_leadership_can_be_transferred(cluster) -> None:
    leader = await cluster.leader()
    successor, third = (m for m in cluster.running if m is not leader)
    began_s = trio.current_time()
    await third.metadata.transfer(successor.name)
    assert trio.current_time() - began_s < 1
    assert cluster.leaders() == [successor]


async def test_a_transfer_waits_for_its_target_to_catch_up(cluster) -> None:
    leader = await cluster.leader()
    successor = next(m for m in cluster.running if m is not leader)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leader.metadata.submit, CreateTopic("t", 1))
        while not leader.metadata._replica.behind(successor.name):
            await trio.lowlevel.checkpoint()
        began_s = trio.current_time()
        await leader.metadata.transfer(successor.name)
    assert trio.current_time() - began_s < 1


async def test_a_leader_that_has_stopped_ignores_a_transfer(cluster) -> None:
    leader = await cluster.leader()
    stopped = leader.metadata
    await leader.crash()
    with pytest.raises(Timeout):
        await stopped.transfer(cluster.running[0].name)


async def _join(cluster: MetadataCluster, name: str) -> None:
    """Admit a node, start it, and give it a vote."""
    asked = cluster.running[0].metadata
    await asked.submit(AdmitNode(name, f"{name}:1", ""))
    others = [m.name for m in cluster.running]
    cluster.add(name).set_up(others, joins=True)
    await cluster.start()
    await asked.change_voters(add=name)


@pytest.mark.long
async def test_all_voters_can_be_replaced_one_by_one(cluster) -> None:
    await cluster["a"].metadata.submit(CreateTopic("t", 1))
    for old, new in zip("abc", "def", strict=True):
        await _join(cluster, new)
        metadata = cluster[new].metadata
        if metadata.leader == old:
            await metadata.transfer(new)
        await metadata.change_voters(remove=old)
        await metadata.submit(RemoveNode(old))
        await trio.sleep(3)
        life = cluster[old].life
        assert life is not None
        assert [type(error) for error in life.errors] == [RemovedFromCluster]
        del cluster.nodes[old]
    assert {m.name for m in cluster.running} == {"d", "e", "f"}
    view = await cluster["f"].metadata.read()
    assert view.voters == ("d", "e", "f")
    assert "t" in view.topics
    assert view.nodes["a"].state is NodeState.LEFT
    # No bootstrap record lists the current members, yet all can restart at once.
    for machine in cluster.running:
        await machine.crash()
    await cluster.start()
    assert "t" in (await cluster["d"].metadata.read()).topics


async def test_a_joining_node_discovers_the_leader(cluster) -> None:
    leader = (await cluster.leader()).name
    follower = next(name for name in "abc" if name != leader)
    await cluster[follower].metadata.submit(AdmitNode("d", "d:1", ""))
    cluster.add("d").set_up([follower], joins=True)
    await cluster.start()
    assert cluster["d"].metadata.leader == leader
    assert (await cluster["d"].metadata.submit(CreateTopic("t", 1))).created


@pytest.mark.long
async def test_an_isolated_non_voter_discovers_a_leader_that_joined_later(cluster) -> None:
    await cluster["a"].metadata.submit(AdmitNode("d", "d:1", ""))
    cluster.add("d").set_up("abc", joins=True)
    await cluster.start()
    cluster.cut_off("d")
    cut_off = cluster.nodes.pop("d")
    await _join(cluster, "e")
    await cluster["a"].metadata.transfer("e")
    await trio.sleep(5)
    cluster.nodes["d"] = cut_off
    cluster.hosts.heal()
    await until(lambda: cut_off.metadata.leader == "e", every_s=0.05)


@pytest.mark.long
async def test_a_restarted_node_discovers_a_leader_that_joined_later(cluster) -> None:
    while "c" not in cluster["a"].metadata.view.nodes:  # noqa: ASYNC110 - until it has enrolled
        await trio.sleep(0.05)
    await cluster["c"].crash()
    away = cluster.nodes.pop("c")
    await _join(cluster, "d")
    await cluster["a"].metadata.transfer("d")
    cluster.nodes["c"] = away
    await cluster.start()
    assert away.metadata.leader == "d"


@pytest.mark.long
async def test_a_cluster_of_one_grows_to_three_and_shrinks_again(autojump_clock: MockClock) -> None:
    async with world(autojump_clock, "a") as cluster:
        await cluster["a"].metadata.submit(CreateTopic("t", 1))
        await _join(cluster, "b")
        await _join(cluster, "c")
        await cluster["a"].crash()
        assert (await cluster["b"].metadata.submit(CreateTopic("u", 1))).created
        await cluster.start()
        for machine in cluster.running:
            assert set((await machine.metadata.read()).topics) == {"t", "u"}
        await cluster["c"].metadata.transfer("c")
        for name in ("a", "b"):
            await cluster["c"].metadata.change_voters(remove=name)
            await cluster["c"].metadata.submit(RemoveNode(name))
            await trio.sleep(2)
            del cluster.nodes[name]
        assert (await cluster["c"].metadata.submit(CreateTopic("v", 1))).created


async def test_a_removed_node_cannot_restart(cluster) -> None:
    leader = await cluster.leader()
    gone = next(m for m in cluster.running if m is not leader)
    await gone.crash()
    await leader.metadata.change_voters(remove=gone.name)
    await leader.metadata.submit(RemoveNode(gone.name))
    await gone.start()
    assert gone.life is not None
    await gone.life.ended.wait()
    (error,) = gone.life.errors
    gone.life = None
    assert isinstance(error, RemovedFromCluster)
    assert "removed from this cluster" in str(error)
    assert cluster.leaders() == [leader]


async def test_an_empty_disk_under_an_old_name_is_refused(cluster) -> None:
    """The node has forgotten its votes."""
    leader = await cluster.leader()
    await trio.sleep(2)
    wiped = next(m for m in cluster.running if m is not leader)
    await wiped.wipe()
    wiped.set_up([m.name for m in cluster.running])
    await wiped.start()
    assert wiped.life is not None
    await wiped.life.ended.wait()
    (error,) = wiped.life.errors
    wiped.life = None
    assert isinstance(error, RemovedFromCluster)
    assert "another data directory" in str(error)


async def test_a_node_gets_no_vote_before_it_has_caught_up(cluster) -> None:
    leader = await cluster.leader()
    await leader.metadata.submit(AdmitNode("d", "d:1", ""))
    with pytest.raises(ChronosError, match="d is not connected"):
        await leader.metadata.change_voters(add="d")


async def test_the_leader_cannot_be_removed(cluster) -> None:
    leader = await cluster.leader()
    with pytest.raises(ChronosError, match="transfer the leadership first"):
        await leader.metadata.change_voters(remove=leader.name)
    with pytest.raises(Conflict, match="is a voter"):
        await leader.metadata.submit(RemoveNode(leader.name))


@pytest.mark.long
async def test_a_non_voter_accepts_commands_but_does_not_count_for_the_majority(cluster) -> None:
    await cluster["a"].metadata.submit(AdmitNode("d", "d:1", "r1"))
    cluster.add("d").set_up("abc", joins=True)
    await cluster.start()
    assert (await cluster["d"].metadata.submit(CreateTopic("t", 1))).created
    assert cluster["d"].metadata.view.voters == ("a", "b", "c")
    for name in ("b", "c"):
        await cluster[name].crash()
    with pytest.raises(ChronosError):
        await cluster["d"].metadata.submit(CreateTopic("u", 1))


async def test_the_longest_node_names_work(autojump_clock: MockClock) -> None:
    names = ["a" * NAME_CHARS_MAX, "b" * NAME_CHARS_MAX, "c" * NAME_CHARS_MAX]
    async with world(autojump_clock, *names) as cluster:
        for machine in cluster.running:
            await machine.metadata.submit(Noop())
