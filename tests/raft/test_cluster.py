"""Three voters over an in-memory network."""

import random
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from chronosdb.raft import (
    BadMessageError,
    CreateTopic,
    MetadataFailedError,
    Options,
    Outcome,
    OutcomeUnknownError,
    PutSchedule,
    Replica,
    Request,
    Result,
)
from chronosdb.raft.consensus import facades
from chronosdb.raft.disk import snapshot
from tests.raft.cluster import RaftCluster
from tests.raft.fake_storage import MemoryStorage


def elected(**options: float) -> RaftCluster:
    cluster = RaftCluster(options=Options(**options))
    cluster.run(5)
    return cluster


def test_one_leader_is_elected_and_replicates_commands():
    cluster = elected()
    assert cluster.do(CreateTopic("orders", 3)).created
    leader, _ = cluster.leader()
    for replica in cluster.replicas.values():
        assert replica.ready
        assert replica.leader == leader
        assert replica.view == cluster.leader()[1].view
        assert "orders" in replica.view.topics


def test_a_crashed_leader_is_replaced_and_catches_up():
    cluster = elected()
    cluster.do(CreateTopic("before", 1))
    old, _ = cluster.leader()
    cluster.crash(old)
    cluster.run(6)
    assert "before" in cluster.leader()[1].view.topics
    cluster.do(CreateTopic("meanwhile", 1))
    cluster.boot(old)
    cluster.run(3)
    assert cluster.replicas[old].view == cluster.leader()[1].view
    assert set(cluster.leader()[1].view.topics) == {"before", "meanwhile"}


def test_a_follower_far_behind_gets_a_snapshot():
    cluster = elected(compact_entries=5)
    behind = next(name for name, r in cluster.replicas.items() if not r.is_leader)
    cluster.crash(behind)
    for n in range(20):
        cluster.do(CreateTopic(f"t{n}", 1))
    cluster.boot(behind)
    cluster.run(3)
    assert len(cluster.replicas[behind].view.topics) == 20
    assert "d/snapshot" in cluster.disks[behind].files
    for n in range(3):
        cluster.do(CreateTopic(f"u{n}", 1))
    assert cluster.replicas[behind].view == cluster.leader()[1].view


@pytest.mark.long
def test_a_large_snapshot_is_sent_without_blocking_the_leader():
    cluster = elected(compact_entries=20)
    cluster.do(CreateTopic("orders", 1))
    behind = next(name for name, r in cluster.replicas.items() if not r.is_leader)
    cluster.crash(behind)
    for n in range(100):
        cluster.do(PutSchedule(f"s{n}", "orders", bytes(24 * 1024), paused=False, now_ms=1), 0.3)
    cluster.boot(behind)
    cluster.run(1)
    assert cluster.do(CreateTopic("bills", 1)).created
    assert cluster.replicas[behind].view == cluster.leader()[1].view


def test_a_follower_deletes_only_conflicting_entries():
    """A long log takes several messages; entries missing from the first may be committed."""
    cluster = elected()
    for n in range(3):
        cluster.do(CreateTopic(f"t{n}", 1))
    term = cluster.leader()[1].term + 1
    sender, _ = cluster.leader()
    follower = next(r for r in cluster.replicas.values() if not r.is_leader)
    before = list(follower._core._journal.entries)
    (_, index, at_term), second, *_ = before
    append = {"type": "append_entries", "term": term, "commit_index": 1, "entries": [second]}
    follower.deliver(sender, {**append, "prevLogIdx": index, "prevLogTerm": at_term})
    assert follower._core._journal.entries == before


def test_an_isolated_leader_reports_an_unknown_outcome():
    cluster = elected()
    name, leader = cluster.leader()
    for other in cluster.first:
        cluster.cut |= {(name, other), (other, name)}
    outcomes: list[Outcome] = []
    leader.submit(Request("c", 1, 1, CreateTopic("orders", 1)), outcomes.append)
    cluster.run(4)
    assert isinstance(outcomes[0], OutcomeUnknownError)


def test_bad_messages_change_nothing():
    cluster = elected()
    name, leader = cluster.leader()
    peer = next(n for n in cluster.first if n != name)
    for message in ({}, {"type": "apply_command", "command": b"\x00"}, {"type": "timeout_now"}):
        with pytest.raises(BadMessageError):
            leader.deliver(peer, message)
    assert cluster.do(CreateTopic("orders", 1)).created


@pytest.mark.parametrize("reads", range(1, 6))
def test_a_timeout_within_a_tick_does_not_bypass_pre_vote(reads):
    """The clock advances on every read, so the deadline passes mid-tick."""
    times = count(0.0, 0.001)
    sent = []

    def send(_peer, message):
        sent.append(message)
        return True

    replica = Replica(
        MemoryStorage(),
        "d",
        node_id="a",
        peers=("b", "c"),
        transport=SimpleNamespace(send=send, has_capacity=lambda _peer: True),
        clock=lambda: next(times),
        rng=random.Random(1),
    )
    replica.connected("b")
    replica._core._library.election_deadline_s = next(times) + (reads + 0.5) * 0.001
    replica.tick()
    assert {message["type"] for message in sent} <= {"pre_vote"}
    assert replica.term == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_crashes_in_any_order_lose_nothing_acknowledged(seed):
    rng = random.Random(seed)
    cluster = RaftCluster(seed, options=Options(compact_entries=8))
    for n in range(60):
        if n % 6 == 5:
            victim = rng.choice(cluster.first)
            cluster.crash(victim)
            cluster.run(rng.uniform(0.0, 4.0))
            cluster.boot(victim)
        for name in cluster.first:
            topic = f"{name}-{n}"
            cluster.submit(name, CreateTopic(topic, 1), topic)
        cluster.run(rng.uniform(0.0, 1.5))
    cluster.run(10)
    acked = {topic for topic, tries in cluster.outcomes.items() if isinstance(tries[-1], Result)}
    assert len(acked) > 10
    for replica in cluster.replicas.values():
        assert replica.view == cluster.leader()[1].view
        assert acked <= set(replica.view.topics)


@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize("seed", range(5))
def test_voters_that_hurry_together_elect_a_leader_at_once(seed, voters):
    cluster = RaftCluster(seed, voters, Options())
    cluster.run(5)
    crashed, _ = cluster.leader()
    cluster.crash(crashed)
    for replica in cluster.replicas.values():
        replica.hurry()
    cluster.run(0.7)
    assert cluster.leader()[0] != crashed


def test_one_voter_that_hurries_deposes_no_leader():
    cluster = elected()
    name, leader = cluster.leader()
    term = leader.term
    next(one for other, one in cluster.replicas.items() if other != name).hurry()
    cluster.run(3)
    assert leader.is_leader
    assert leader.term == term


def _with_a_follower_behind() -> tuple[RaftCluster, str]:
    """Return a cluster with a snapshot, and a crashed follower that needs it."""
    cluster = elected(compact_entries=5)
    behind = next(name for name, r in cluster.replicas.items() if not r.is_leader)
    cluster.crash(behind)
    for n in range(12):
        cluster.do(CreateTopic(f"t{n}", 1), 0.2)
    return cluster, behind


def _leaders_snapshot(cluster: RaftCluster) -> bytes:
    return cluster.disks[cluster.leader()[0]].read_file("d/snapshot")


def _deliver_snapshot(cluster: RaftCluster, follower: str, image: bytes) -> None:
    name, leader = cluster.leader()
    append = {"type": "append_entries", "term": leader.term, "commit_index": 1}
    cluster.replicas[follower].deliver(name, {**append, "serialized": (image, True, True, 0)})


def test_a_corrupt_snapshot_is_ignored_and_the_next_one_is_installed():
    cluster, behind = _with_a_follower_behind()
    cluster.boot(behind)
    _deliver_snapshot(cluster, behind, _leaders_snapshot(cluster).replace(b"t3", b"t?"))
    assert not cluster.disks[behind].exists("d/snapshot")
    cluster.run(3)
    assert cluster.replicas[behind].view == cluster.leader()[1].view


def test_an_oversized_snapshot_stops_the_follower_before_it_is_stored(monkeypatch):
    cluster, behind = _with_a_follower_behind()
    cluster.boot(behind)
    monkeypatch.setattr(facades, "SNAPSHOT_BYTES_MAX", 100)
    with pytest.raises(MetadataFailedError, match="exceeds 100 bytes"):
        _deliver_snapshot(cluster, behind, _leaders_snapshot(cluster))
    assert not cluster.disks[behind].exists("d/snapshot")


def test_a_snapshot_of_a_later_version_stops_the_follower():
    """The library swallows the error, and would go on with the old state."""
    cluster, behind = _with_a_follower_behind()
    cluster.boot(behind)
    known = snapshot.decode_snapshot(_leaders_snapshot(cluster), "snapshot")
    later = snapshot.encode_snapshot(replace(known, state=[99, *known.state[1:]]))
    with pytest.raises(MetadataFailedError, match="version 99"):
        _deliver_snapshot(cluster, behind, later)


def test_a_snapshot_waits_for_room_in_the_send_queue():
    cluster, behind = _with_a_follower_behind()
    name, leader = cluster.leader()
    cluster.in_flight[name, behind] += 64
    cluster.boot(behind)
    assert cluster.do(CreateTopic("meanwhile", 1), 3).created
    assert not cluster.replicas[behind].view.topics
    cluster.in_flight[name, behind] -= 64
    cluster.run(3)
    assert cluster.replicas[behind].view == leader.view


def test_the_leaders_snapshot_ends_an_older_one_that_the_follower_is_encoding(monkeypatch):
    def slowly(own):
        yield from [None] * 100
        yield snapshot.encode_snapshot(own)

    cluster = elected(compact_entries=5)
    name, _ = cluster.leader()
    behind = next(other for other in cluster.first if other != name)
    tick = cluster.replicas[behind].tick

    def tick_slowly():
        with monkeypatch.context() as patch:
            patch.setattr(facades, "encode_in_steps", slowly)
            tick()

    monkeypatch.setattr(cluster.replicas[behind], "tick", tick_slowly)
    for n in range(18):
        if n == 6:
            cluster.cut.add((name, behind))
            cluster.disconnect(name, behind)
        cluster.do(CreateTopic(f"t{n}", 1), 0.1)
    assert not cluster.disks[behind].exists("d/snapshot")
    cluster.cut.clear()
    cluster.connect(name, behind)
    cluster.run(10)
    assert cluster.disks[behind].read_file("d/snapshot") == _leaders_snapshot(cluster)


def test_a_restricted_voter_follows_only_after_it_has_asked_its_peers_for_their_terms():
    cluster = elected(heartbeat_s=0.05)
    name, leader = cluster.leader()
    restored, third = (other for other in cluster.first if other != name)
    cluster.cut.add((third, restored))
    cluster.replicas[restored].restrict_vote()
    assert cluster.do(CreateTopic("orders", 1), 0.3).created
    assert "orders" not in cluster.replicas[restored].view.topics
    term = leader.term
    cluster.cut.clear()
    cluster.run(0.5)  # Less than an election timeout, which would ask too.
    assert "orders" in cluster.replicas[restored].view.topics
    assert leader.term == term
