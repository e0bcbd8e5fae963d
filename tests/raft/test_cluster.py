"""Three voters over an in-memory network."""

from __future__ import annotations

import random
from functools import partial
from itertools import count

import pytest

from chronosdb.raft import (
    BadMessageError,
    CreateTopic,
    Options,
    Outcome,
    OutcomeUnknownError,
    PutSchedule,
    Replica,
    Request,
    Result,
)
from tests.raft.fake_storage import MemoryStorage
from tests.raft.harness import Cluster, Network

NAMES = ("a", "b", "c")


def _storages() -> dict[str, MemoryStorage]:
    return {name: MemoryStorage() for name in NAMES}


def _name(cluster: Cluster, replica: Replica) -> str:
    return next(name for name, r in cluster.replicas.items() if r is replica)


def test_one_leader_is_elected_and_replicates_commands():
    cluster = Cluster(dict(_storages()))
    cluster.run(5)
    assert cluster.do(CreateTopic("orders", 3)).created
    leader = _name(cluster, cluster.leader())
    for replica in cluster.replicas.values():
        assert replica.ready
        assert replica.leader == leader
        assert replica.view == cluster.leader().view
        assert "orders" in replica.view.topics


def test_a_crashed_leader_is_replaced_and_catches_up():
    storages = _storages()
    cluster = Cluster(dict(storages))
    cluster.run(5)
    cluster.do(CreateTopic("before", 1))
    old = _name(cluster, cluster.leader())
    cluster.stop(old)
    cluster.run(6)
    assert "before" in cluster.leader().view.topics
    cluster.do(CreateTopic("meanwhile", 1))
    cluster._storages[old] = storages[old].after_power_cut()
    cluster.start(old)
    cluster.run(3)
    assert cluster.replicas[old].view == cluster.leader().view
    assert set(cluster.leader().view.topics) == {"before", "meanwhile"}


def test_a_follower_far_behind_gets_a_snapshot():
    storages = _storages()
    options = Options(compact_entries=5)
    cluster = Cluster(dict(storages), options)
    cluster.run(5)
    behind = next(name for name, r in cluster.replicas.items() if not r.is_leader)
    cluster.stop(behind)
    for n in range(20):
        cluster.do(CreateTopic(f"t{n}", 1))
    survivor = storages[behind].after_power_cut()
    cluster._storages[behind] = survivor
    cluster.start(behind)
    cluster.run(3)
    assert len(cluster.replicas[behind].view.topics) == 20
    assert "d/snapshot" in survivor.files
    for n in range(3):
        cluster.do(CreateTopic(f"u{n}", 1))
    assert cluster.replicas[behind].view == cluster.leader().view


def test_a_large_snapshot_is_sent_without_blocking_the_leader():
    cluster = Cluster(dict(_storages()), Options(compact_entries=20))
    cluster.run(5)
    cluster.do(CreateTopic("orders", 1))
    behind = next(name for name, r in cluster.replicas.items() if not r.is_leader)
    cluster.stop(behind)
    for n in range(100):
        cluster.do(PutSchedule(f"s{n}", "orders", bytes(24 * 1024), paused=False, now_ms=1))
    cluster.start(behind)
    cluster.run(1)
    assert cluster.do(CreateTopic("bills", 1)).created
    assert cluster.replicas[behind].view == cluster.leader().view


def test_a_follower_deletes_only_conflicting_entries():
    """A long log takes several messages; entries missing from the first may be committed."""
    cluster = Cluster(dict(_storages()))
    cluster.run(5)
    for n in range(3):
        cluster.do(CreateTopic(f"t{n}", 1))
    term = cluster.leader().term + 1
    sender = _name(cluster, cluster.leader())
    follower = next(r for r in cluster.replicas.values() if not r.is_leader)
    before = list(follower._core._journal.entries)
    (_, index, at_term), second, *_ = before
    append = {"type": "append_entries", "term": term, "commit_index": 1, "entries": [second]}
    follower.deliver(sender, {**append, "prevLogIdx": index, "prevLogTerm": at_term})
    assert follower._core._journal.entries == before


def test_an_isolated_leader_reports_an_unknown_outcome():
    cluster = Cluster(dict(_storages()))
    cluster.run(5)
    leader = cluster.leader()
    cluster.network.cut.add(_name(cluster, leader))
    outcomes: list[Outcome] = []
    leader.submit(Request("c", 1, 1, CreateTopic("orders", 1)), outcomes.append)
    cluster.run(4)
    assert isinstance(outcomes[0], OutcomeUnknownError)


def test_bad_messages_change_nothing():
    cluster = Cluster(dict(_storages()))
    cluster.run(5)
    leader = cluster.leader()
    name = _name(cluster, leader)
    peer = next(n for n in NAMES if n != name)
    for message in ({}, {"type": "apply_command", "command": b"\x00"}, {"type": "timeout_now"}):
        with pytest.raises(BadMessageError):
            leader.deliver(peer, message)
    assert cluster.do(CreateTopic("orders", 1)).created


@pytest.mark.parametrize("reads", range(1, 6))
def test_a_timeout_within_a_tick_does_not_bypass_pre_vote(reads):
    """The clock advances on every read, so the deadline passes mid-tick."""
    network, times = Network(NAMES), count(0.0, 0.001)
    replica = Replica(
        MemoryStorage(),
        "d",
        node_id="a",
        peers=("b", "c"),
        transport=network.endpoint("a"),
        clock=lambda: next(times),
        rng=random.Random(1),
    )
    replica.connected("b")
    replica._core._library.election_deadline_s = next(times) + (reads + 0.5) * 0.001
    replica.tick()
    sent = network.take("a", "b")
    assert sent is None or sent["type"] == "pre_vote"
    assert replica.term == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_crashes_in_any_order_lose_nothing_acknowledged(seed):
    rng = random.Random(seed)
    storages = _storages()
    cluster = Cluster(dict(storages), Options(compact_entries=8))
    outcomes: list[tuple[str, Outcome]] = []
    for n in range(60):
        if n % 6 == 5:
            victim = rng.choice(NAMES)
            cluster.stop(victim)
            cluster.run(rng.uniform(0.0, 4.0))
            storages[victim] = storages[victim].after_power_cut()
            cluster._storages[victim] = storages[victim]
            cluster.start(victim)
        _submit_everywhere(cluster, n, outcomes)
        cluster.run(rng.uniform(0.0, 1.5))
    cluster.run(10)
    acked = {name for name, outcome in outcomes if isinstance(outcome, Result)}
    assert len(acked) > 10
    for replica in cluster.replicas.values():
        assert replica.view == cluster.leader().view
        assert acked <= set(replica.view.topics)


def _submit_everywhere(cluster: Cluster, n: int, outcomes: list[tuple[str, Outcome]]) -> None:
    for name, replica in cluster.replicas.items():
        topic = f"{name}{n}"
        request = Request(f"c{name}", n + 1, n, CreateTopic(topic, 1))
        replica.submit(request, partial(_note, outcomes, topic))


def _note(outcomes: list[tuple[str, Outcome]], topic: str, outcome: Outcome) -> None:
    outcomes.append((topic, outcome))
