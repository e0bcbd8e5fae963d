"""Replica placement is balanced, rack-aware and stable."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.raft.machine.placement import evenly, extended, place
from tests.raft.sites import sites

_racks = st.dictionaries(
    st.sampled_from([f"n{n}" for n in range(9)]),
    st.sampled_from(["", "r1", "r2", "r3"]),
    min_size=1,
)
_partitions = st.tuples(st.integers(1, 50), st.integers(0, 50))


GOLDEN = [("n4", "n1", "n3"), ("n3", "n4", "n1"), ("n1", "n4", "n3"), ("n2", "n4", "n3")]


@pytest.mark.long
@given(_racks, _partitions, st.integers(1, 5))
@settings(deadline=None)
def test_replicas_are_distinct_and_independent_of_node_order(racks, where, replicas):
    placed = place(*where, sites(racks), replicas)
    assert len(set(placed)) == len(placed) == min(replicas, len(racks))
    assert set(placed) <= racks.keys()
    assert placed == place(*where, sites(dict(reversed(racks.items()))), replicas)


@pytest.mark.long
@given(_racks, _partitions, st.integers(1, 5))
@settings(deadline=None)
def test_racks_are_used_evenly(racks, where, replicas):
    placed = place(*where, sites(racks), replicas)
    used = Counter(racks[node] or node for node in placed)
    available = Counter(rack or node for node, rack in racks.items())
    for rack, count in available.items():
        if used[rack] < count:
            assert max(used.values()) <= used[rack] + 1


@pytest.mark.long
@given(_racks, _partitions, st.integers(1, 5), st.data())
@settings(deadline=None)
def test_removing_a_node_moves_only_its_replicas(racks, where, replicas, data):
    gone = data.draw(st.sampled_from(sorted(racks)))
    before = set(place(*where, sites(racks), replicas))
    after = set(place(*where, sites({n: r for n, r in racks.items() if n != gone}), replicas))
    assert len(after - before) <= (gone in before)
    assert before - after <= {gone}


@pytest.mark.long
@given(_racks, _partitions, st.integers(1, 4))
@settings(deadline=None)
def test_adding_a_replica_keeps_the_existing_ones(racks, where, replicas):
    fewer = place(*where, sites(racks), replicas)
    assert place(*where, sites(racks), replicas + 1)[: len(fewer)] == fewer


@pytest.mark.long
@given(_racks, _partitions, st.integers(1, 5), st.data())
@settings(deadline=None)
def test_extended_keeps_replicas_and_prefers_unused_racks(racks, where, replicas, data):
    kept = tuple(
        data.draw(st.lists(st.sampled_from(sorted(racks)), unique=True, max_size=replicas))
    )
    chosen = extended(*where, sites(racks), kept, replicas)
    assert chosen[: len(kept)] == kept
    assert len(set(chosen)) == len(chosen) == min(replicas, len(racks))
    for node in chosen[len(kept) :]:
        before = Counter(racks[other] for other in chosen[: chosen.index(node)] if racks[other])
        passed = racks.keys() - set(chosen)
        assert all(before[racks[node]] <= before[racks[other]] for other in passed if racks[node])


def test_leaders_are_spread_evenly():
    racks = {f"n{n}": "" for n in range(5)}
    leaders = Counter(place(t, p, sites(racks), 3)[0] for t in range(30) for p in range(100))
    assert all(500 < count < 700 for count in leaders.values())


def test_placement_matches_earlier_versions():
    racks = {"n1": "r1", "n2": "r1", "n3": "r2", "n4": ""}
    assert [place(7, p, sites(racks), 3) for p in range(4)] == GOLDEN


def test_single_replica_placement_matches_earlier_versions():
    assert "".join(evenly(7, 8, ["a", "b"])) == "abbbbaaa"
