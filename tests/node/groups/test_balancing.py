"""Partition assignment when some members cannot reach some leaders."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.groups.balancing import balance_partitions

NODES = ("n1", "n2", "n3")
MEMBERS = ("a", "b", "c", "d", "e")
leaders = st.lists(st.sampled_from([*NODES, ""]), min_size=1, max_size=24)
groups = st.sets(st.sampled_from(MEMBERS))
missing = st.dictionaries(st.sampled_from(NODES), groups)
assignments = st.dictionaries(st.integers(0, 24), st.sampled_from(MEMBERS))


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(leaders, groups, assignments, missing)
def test_each_partition_has_one_owner_that_reaches_its_leader_if_possible(
    leaders: list[str], members: set[str], current: dict[int, str], missing: dict[str, set[str]]
) -> None:
    shares = balance_partitions(leaders, members, current, missing)
    assert sorted(shares) == (list(range(len(leaders))) if members else [])
    for partition, owner in shares.items():
        near = members - missing.get(leaders[partition], set())
        assert owner in (near or members)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(leaders, groups, assignments, missing)
def test_balancing_is_idempotent(
    leaders: list[str], members: set[str], current: dict[int, str], missing: dict[str, set[str]]
) -> None:
    """Otherwise the assigner would commit new assignments forever."""
    shares = balance_partitions(leaders, members, current, missing)
    assert balance_partitions(leaders, members, shares, missing) == shares


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(leaders, groups.filter(bool), assignments)
def test_partitions_are_spread_evenly_when_all_leaders_are_reachable(
    leaders: list[str], members: set[str], current: dict[int, str]
) -> None:
    shares = Counter(balance_partitions(leaders, members, current, {}).values())
    counts = [shares[member] for member in members]
    assert max(counts) - min(counts) <= 1


def test_partitions_unreachable_for_one_member_go_to_the_others() -> None:
    shares = balance_partitions(["n1", "n1", "n2", "n2"], {"a", "b", "c"}, {}, {"n2": {"a"}})
    assert {shares[2], shares[3]} == {"b", "c"}
    assert len({shares[0], shares[1]}) == 2
