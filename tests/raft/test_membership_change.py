"""Voter changes, leadership transfers and snapshots in a running cluster."""

from collections import Counter

import pytest

from chronosdb.raft import (
    ChangeVoters,
    CreateTopic,
    Message,
    Outcome,
    RefusedError,
    Replica,
    Request,
)
from chronosdb.raft.disk.snapshot import decode_snapshot
from tests.raft import chaos
from tests.raft.cluster import Endpoint, RaftCluster
from tests.raft.fake_storage import MemoryStorage


def _world(voters: int = 3, seed: int = 1) -> RaftCluster:
    world = RaftCluster(seed, voters)
    world.options = world.options.__class__(compact_entries=8)
    world.delays_s = (0.0005, 0.002)
    world.run(6)
    return world


def _change(world: RaftCluster, *voters: str) -> Outcome:
    _, leader = world.leader()
    return world.do(ChangeVoters(tuple(sorted(voters)), leader.voters_base))


def _bootstrapped(seed: int = 1) -> RaftCluster:
    world = _world(seed=seed)
    _change(world, *world.first)
    return world


def test_the_first_change_must_record_the_initial_voters():
    world = _world()
    outcome = _change(world, *world.first, "n9")
    assert isinstance(outcome, RefusedError)
    assert "initial voters: n0, n1, n2" in str(outcome)
    _change(world, *world.first)
    for replica in world.replicas.values():
        assert replica.view.voters == world.first
        assert replica.view.voters_base == replica.voters_base > 0


@pytest.mark.long
def test_a_new_node_catches_up_before_it_votes():
    world = _bootstrapped()
    for n in range(20):
        world.do(CreateTopic(f"t{n}", 1))
    refused = _change(world, *world.first, "n3")
    assert isinstance(refused, RefusedError)
    assert "n3 is not connected" in str(refused)
    world.boot("n3")
    world.run(2)
    assert len(world.replicas["n3"].view.topics) == 20
    assert not world.replicas["n3"].is_leader
    _change(world, *world.first, "n3")
    assert world.replicas["n3"].voters == ("n0", "n1", "n2", "n3")


def test_a_learner_never_stands_for_election():
    world = _bootstrapped()
    world.boot("n3")
    world.run(2)
    term = world.replicas["n3"].term
    for name in world.first:
        world.crash(name)
    world.run(30)
    assert world.replicas["n3"].term == term
    assert not world.replicas["n3"].is_leader


@pytest.mark.long
def test_an_idle_learner_gets_few_heartbeats_and_stays_in_contact(monkeypatch):
    world = _bootstrapped()
    world.boot("n3")
    world.run(2)
    leader, _ = world.leader()
    receivers = Counter()
    send = world.send

    def counted(sender, peer, message):
        receivers[peer] += sender == leader
        return send(sender, peer, message)

    monkeypatch.setattr(world, "send", counted)
    for _ in range(200):
        world.run(0.1)
        assert world.replicas["n3"].has_leader_contact
    assert 3 * receivers["n3"] <= max(receivers.values())


def test_an_idle_learner_hears_of_a_change_at_once():
    world = _bootstrapped()
    world.boot("n3")
    world.run(2)
    world.do(CreateTopic("news", 1))
    world.run(0.15)
    assert "news" in world.replicas["n3"].view.topics


def test_removing_voters_shrinks_the_quorum():
    world = _bootstrapped()
    name, _ = world.leader()
    gone = next(n for n in world.first if n != name)
    world.crash(gone)
    world.run(1)
    _change(world, *(n for n in world.first if n != gone))
    third = next(n for n in world.first if n not in {name, gone})
    _change(world, name)
    world.crash(third)
    assert not isinstance(world.do(CreateTopic("alone", 1)), RefusedError)


def test_a_leader_cannot_remove_its_own_vote():
    world = _bootstrapped()
    name, _ = world.leader()
    outcome = _change(world, *(n for n in world.first if n != name))
    assert "transfer the leadership first" in str(outcome)


def test_a_leadership_is_transferred_at_once():
    world = _bootstrapped()
    name, leader = world.leader()
    target = next(n for n in world.first if n != name)
    leader.transfer(target)
    world.run(0.3)
    assert world.leader()[0] == target
    with pytest.raises(RefusedError):
        leader.transfer(name)


def test_leadership_transfer_requires_a_caught_up_voter():
    world = _bootstrapped()
    world.boot("n3")
    world.run(1)
    _, leader = world.leader()
    for non_voter in ("n3", "n9"):
        with pytest.raises(RefusedError, match="another voter that has caught up"):
            leader.transfer(non_voter)


def _isolated_leader_changes(world: RaftCluster) -> tuple[str, Replica, tuple[str, ...]]:
    """Isolate the leader and make it append a voter change."""
    name, leader = world.leader()
    for other in world.first:
        if other != name:
            world.cut |= {(name, other), (other, name)}
    rest = tuple(n for n in world.first if n in {name, min(set(world.first) - {name})})
    change = ChangeVoters(rest, leader.voters_base)
    leader.submit(Request("c", 999, 1, change), lambda _: None)
    leader.tick()
    assert leader.voters == rest
    return name, leader, rest


def test_a_change_waits_until_the_one_before_is_committed():
    world = _bootstrapped()
    name, leader, _ = _isolated_leader_changes(world)
    outcomes: list[Outcome] = []
    again = ChangeVoters((name,), leader.voters_base)
    leader.submit(Request("c", 1_000, 1, again), outcomes.append)
    leader.tick()
    assert "not committed yet" in str(outcomes[0])


def test_an_overruled_change_is_undone():
    world = _bootstrapped()
    name, leader, _ = _isolated_leader_changes(world)
    world.run(6)
    world.cut.clear()
    for other in world.first:
        if other != name:
            world.connect(name, other)
            world.connect(other, name)
    world.run(6)
    assert leader.voters == world.first
    assert world.leader()[1].view == leader.view


def test_a_snapshot_has_the_voters_as_of_its_end():
    world = _bootstrapped()
    name, leader, rest = _isolated_leader_changes(world)
    leader._core._library._raft.forceLogCompaction()
    leader.tick()
    snapshot = decode_snapshot(world.disks[name].files["d/snapshot"].cached, "here")
    assert leader.voters == rest
    assert snapshot.voters == world.first


def test_only_voters_votes_count():
    world = _bootstrapped()
    leader_name, leader = world.leader()
    name, other = (n for n in world.first if n != leader_name)
    replica = world.replicas[name]
    for peer in (leader_name, other):
        world.cut |= {(name, peer), (peer, name)}
    replica.deliver(leader_name, {"type": "timeout_now", "term": leader.term})
    replica.tick()
    vote = {"type": "response_vote", "term": replica.term}
    replica.deliver("n9", vote)
    replica.tick()
    assert not replica.is_leader
    replica.deliver(other, vote)
    assert replica.is_leader


def test_a_restarted_node_uses_an_uncommitted_change():
    world = _bootstrapped()
    name, _, rest = _isolated_leader_changes(world)
    world.crash(name)
    world.boot(name)
    assert world.replicas[name].voters == rest


@pytest.mark.long
def test_a_snapshot_that_comes_late_discards_no_entries():
    """G6: the duplicate arrives after the follower has acknowledged later entries."""
    world = _bootstrapped()
    for n in range(20):
        world.do(CreateTopic(f"t{n}", 1))
    name, leader = world.leader()
    follower = next(n for n in world.first if n != name)
    image = world.disks[name].files["d/snapshot"].cached
    replica = world.replicas[follower]
    before = replica.applied_index
    message = {"type": "append_entries", "term": leader.term, "commit_index": before}
    replica.deliver(name, {**message, "serialized": [image, True, True, 0]})
    replica.tick()
    assert replica.applied_index == before
    assert len(replica.view.topics) == 20
    assert replica._core._journal.last_index >= before


@pytest.mark.long
def test_a_snapshot_that_is_ignored_commits_nothing():
    """G2b: the follower's last entry may differ from the one that the leader committed."""
    world = _bootstrapped()
    for n in range(20):
        world.do(CreateTopic(f"t{n}", 1))
    name, leader = world.leader()
    follower = next(n for n in world.first if n != name)
    image = world.disks[name].files["d/snapshot"].cached
    replica = world.replicas[follower]
    term = leader.term
    last = replica._core._journal.last_index
    overruled = [b"\x01", last + 1, term]
    append = {"type": "append_entries", "term": term, "commit_index": 1}
    at = {"prevLogIdx": last, "prevLogTerm": replica._core._journal.term_at(last)}
    replica.deliver(name, {**append, **at, "entries": [overruled]})
    assert replica._core._journal.last_index == last + 1
    late = {"type": "append_entries", "term": term + 1, "commit_index": last + 1}
    replica.deliver(name, {**late, "serialized": [image, True, True, 0]})
    replica.tick()
    assert replica.applied_index == last


@pytest.mark.long
@pytest.mark.parametrize("chunks", [[(1, 2)], [(0, 1), (2, 3)], [(0, 1), (0, 1)]])
def test_a_snapshot_with_a_missing_chunk_is_not_installed(chunks):
    world = _bootstrapped()
    for n in range(20):
        world.do(CreateTopic(f"t{n}", 1))
    name, leader = world.leader()
    image = world.disks[name].files["d/snapshot"].cached
    third = len(image) // 3
    fresh = Replica(
        MemoryStorage(),
        "d",
        node_id="n9",
        peers=world.first,
        learner=True,
        transport=Endpoint(world, "n9"),
        clock=lambda: world.now_s,
        rng=world.rng,
    )
    message = {"type": "append_entries", "term": leader.term, "commit_index": 1}
    for start, end in chunks:
        piece = image[start * third : end * third if end < 3 else None]
        chunk = [piece, start == 0, end == 3, start * third]
        fresh.deliver(name, {**message, "serialized": chunk})
    assert not fresh.view.topics
    fresh.deliver(name, {**message, "serialized": [image, True, True, 0]})
    assert len(fresh.view.topics) > 10


def test_a_stalled_follower_asks_for_no_votes():
    world = _bootstrapped()
    leader_name, _ = world.leader()
    follower = next(n for n in world.first if n != leader_name)
    asked: list[tuple[str, str]] = []

    def note(_sender: str, peer: str, message: Message) -> bool:
        asked.append((peer, message["type"]))
        return True

    world.send = note
    world.now_s += 5
    world.replicas[follower].resume()
    world.replicas[follower].tick()
    assert asked == []
    world.now_s += 5
    world.replicas[follower].tick()
    others = [n for n in world.first if n != follower]
    assert asked == [(name, "pre_vote") for name in others]


def test_nodes_that_always_tick_late_still_elect_a_leader():
    world = _bootstrapped()
    name, _ = world.leader()
    world.crash(name)
    for _ in range(40):
        world.run(0.3)
        for replica in world.replicas.values():
            replica.resume()
    assert world.leader()[0] != name


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
def test_invariants_hold_under_random_faults(seed):
    world = chaos.run(seed, voters=3 if seed % 2 else 5)
    assert len(world.outcomes) > 50
