"""The division of a group's limits between nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.sched import Census, Demand, Limits, Quota

#: A node asks after some milliseconds, having used or freed some of its share, and wanting more.
_ASKS = st.lists(
    st.tuples(st.sampled_from("abc"), st.integers(0, 60), st.integers(0, 9), st.integers(0, 9)),
    max_size=50,
)


@pytest.mark.long
@given(limit=st.integers(1, 8), leaders=st.integers(1, 3), asks=_ASKS)
def test_the_nodes_can_never_hold_more_leases_than_the_limit(limit, leaders, asks):
    quota = Quota(0, 0)
    now_ms = 0
    most = dict.fromkeys("abc", 0)
    quota.leaders = leaders
    for number, (node, wait_ms, leased, wanted) in enumerate(asks):
        now_ms += wait_ms
        demand = Demand(min(leased, most[node]), wanted)
        share = quota.ask(node, number, demand, Limits(concurrency=limit), now_ms)
        most[node] = max(demand.leased, share.slots)
        assert sum(most.values()) <= limit


@pytest.mark.long
@given(rate=st.sampled_from([0.5, 20, 300]), asks=_ASKS)
def test_the_nodes_can_never_deliver_more_than_the_rate_and_one_event(rate, asks):
    quota = Quota(0, 0)
    now_ms = 0
    granted = 0
    held = dict.fromkeys("abc", 0)
    for number, (node, wait_ms, unused, wanted) in enumerate(asks):
        now_ms += wait_ms
        demand = Demand(0, wanted, min(unused, held[node]))
        held[node] = quota.ask(node, number, demand, Limits(rate), now_ms).tokens
        granted += held[node] - demand.unused
        assert granted <= 1.000_001 + rate * now_ms / 1000


def test_a_slow_rate_goes_to_each_waiting_node_in_turn():
    quota = Quota(0, 0)
    served = [
        node
        for now_ms in range(0, 6000, 125)
        for node in "abc"
        if quota.ask(node, now_ms, Demand(0, 5), Limits(1), now_ms).tokens
    ]
    assert sorted(served[-3:]) == ["a", "b", "c"]


def test_a_new_quota_hears_of_existing_leases_before_it_grants_any():
    quota = Quota(0, opens_ms=1500)
    limits = Limits(concurrency=3)
    assert quota.ask("a", 1, Demand(0, 3), limits, 0).slots == 0
    quota.ask("b", 1, Demand(2, 0), limits, 1400)
    assert quota.ask("a", 2, Demand(0, 3), limits, 1500).slots == 1


def test_a_delayed_report_frees_no_slots_but_a_long_silence_does():
    quota = Quota(0, 0)
    limits = Limits(concurrency=1)
    quota.ask("a", 2, Demand(1, 0), limits, 0)
    quota.ask("a", 1, Demand(0, 0), limits, 1)
    assert quota.ask("b", 1, Demand(0, 1), limits, 3000).slots == 0
    assert quota.ask("b", 2, Demand(0, 1), limits, 3300).slots == 1


def test_a_quota_opens_and_forgets_a_former_leader_once_all_leaders_have_counted():
    quota = Quota(0, opens_ms=1500)
    limits = Limits(concurrency=4)
    quota.ask("old", 1, Demand(leased=3), limits, 0)
    quota.note("a", Census(7, is_complete=True))
    quota.note("b", Census(7, is_complete=False))
    assert not quota.settle({"a", "b"}, 7, 10)
    quota.note("b", Census(7, is_complete=True))
    assert quota.settle({"a", "b"}, 7, 20)
    assert quota.ask("a", 1, Demand(0, 9), limits, 20).slots == 4


def test_a_quota_does_not_settle_on_leaders_that_a_node_knows_to_be_former():
    quota = Quota(0, opens_ms=1500)
    quota.note("a", Census(7, is_complete=True))
    quota.note("new", Census(8))
    assert not quota.settle({"a"}, 7, 0)
