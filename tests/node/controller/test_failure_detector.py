"""The pure rules for heartbeat timeouts, leases, clock skew and voters."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.controller.failure_detector import (
    FailureDetector,
    LeaderEligibility,
    assess_eligibility,
    skewed_clocks,
)
from chronosdb.node.controller.messages import ClockReading, Heartbeat
from chronosdb.node.controller.voters import next_change
from chronosdb.raft import AdmitNode, ChangeVoters, ClusterView, RegisterIncarnation, SetNodeState
from chronosdb.raft.machine.view import NodeState
from tests.raft.machine import Machine

FENCE_S = 1.5


def heartbeat(
    incarnation: int = 1, follows: str = "a", *, unanswered_ms: int = 0, resigns: bool = False
) -> Heartbeat:
    return Heartbeat(incarnation, follows, None, unanswered_ms, resigns, [])


def test_timeouts_run_from_the_last_heartbeat_or_from_becoming_controller() -> None:
    detector = FailureDetector(FENCE_S, 0.0)
    detector.record_heartbeat("a", heartbeat(), 10.0)
    assert not detector.has_timed_out("a", 11.5)
    assert detector.has_timed_out("a", 11.51)
    assert detector.has_timed_out("b", 11.0)
    detector.became_controller(11.0)
    assert not detector.has_timed_out("b", 12.5)
    assert detector.has_timed_out("b", 12.51)
    assert detector.has_timed_out("a", 12.0)


def test_only_the_stall_itself_is_excluded_from_timeouts() -> None:
    detector = FailureDetector(FENCE_S, 0.0)
    detector.record_heartbeat("a", heartbeat(), 1.0)
    detector.exclude_stall(2.0, 12.0)
    assert detector.heartbeat_age_s("a", 12.0) == 1.0
    assert detector.heartbeat_age_s("b", 12.0) == 2.0
    detector.record_heartbeat("b", heartbeat(), 12.25)
    detector.exclude_stall(12.0, 13.0)
    assert detector.heartbeat_age_s("a", 13.0) == 1.0
    assert detector.heartbeat_age_s("b", 13.0) == 0.0
    assert detector.has_timed_out("a", 13.75)
    last = detector.last("a")
    assert last is not None
    assert last.at_s == 1.0


def test_heartbeats_of_an_earlier_incarnation_are_ignored() -> None:
    detector = FailureDetector(FENCE_S, 0.0)
    detector.record_heartbeat("a", heartbeat(2), 1.0)
    detector.record_heartbeat("a", heartbeat(1), 2.0)
    last = detector.last("a")
    assert last is not None
    assert last.at_s == 1.0
    assert last.heartbeat.incarnation == 2
    detector.record_heartbeat("a", heartbeat(2), 2.0)
    detector.record_heartbeat("a", heartbeat(3), 2.5)
    last = detector.last("a")
    assert last is not None
    assert last.at_s == 2.5
    assert last.since_s == 2.5


def test_leases_are_limited_by_the_last_contact_with_a_majority() -> None:
    detector = FailureDetector(FENCE_S, 0.0)
    voters = ("a", "b", "c")
    assert detector.followed_until_s("a", voters, 1.0, 5.0) == float("-inf")
    detector.record_heartbeat("b", heartbeat(), 4.0)
    assert detector.followed_until_s("a", voters, 1.0, 5.0) == 5.0
    detector.record_heartbeat("c", heartbeat(follows="b"), 4.9)
    detector.exclude_stall(4.0, 4.9)
    assert detector.followed_until_s("a", voters, 1.0, 5.0) == 5.0
    detector.record_heartbeat("c", heartbeat(), 4.9)
    assert detector.followed_until_s("a", voters, 1.0, 5.0) == 5.9
    assert detector.followed_until_s("a", ("a",), 1.0, 5.0) == 6.0
    assert detector.followed_until_s("d", ("a", "b"), 1.0, 5.0) == float("-inf")


@pytest.mark.long
@given(
    st.dictionaries(
        st.sampled_from("abcde"), st.tuples(st.integers(-9_000, 9_000), st.integers(0, 300))
    )
)
@settings(deadline=None)
def test_skew_must_exceed_the_limit_plus_the_measurement_error(
    clocks: dict[str, tuple[int, int]],
) -> None:
    readings = {node: ClockReading(-ahead, error) for node, (ahead, error) in clocks.items()}
    off = skewed_clocks(readings, 500, ())
    assert not clocks or off.keys() < clocks.keys()
    for node, ms in off.items():
        assert abs(ms) > 500 + clocks[node][1]


def test_skew_detection_has_hysteresis() -> None:
    readings = {"a": ClockReading(0, 1), "b": ClockReading(0, 1), "c": ClockReading(-505, 10)}
    assert skewed_clocks(readings, 500, ()) == {}
    assert skewed_clocks(readings, 500, {"c"}) == {"c": 505}
    readings["c"] = ClockReading(-515, 10)
    assert skewed_clocks(readings, 500, ()) == {"c": 515}
    readings["c"] = ClockReading(-489, 10)
    assert skewed_clocks(readings, 500, {"c"}) == {}


def test_both_middle_clocks_of_an_even_number_count_as_correct() -> None:
    assert skewed_clocks({"a": ClockReading(0, 1), "b": ClockReading(9_000, 1)}, 500, ()) == {}
    four = {
        "a": ClockReading(0, 1),
        "b": ClockReading(10, 1),
        "c": ClockReading(30, 1),
        "d": ClockReading(9_000, 1),
    }
    assert skewed_clocks(four, 500, ()) == {"d": -8_970}
    assert skewed_clocks({}, 500, ()) == {}


def _view(**states: str) -> ClusterView:
    machine = Machine()
    for node, state in states.items():
        machine.do(RegisterIncarnation(node, "h:1", 1))
        machine.do(SetNodeState(node, 1, state))
    return machine.state.view


def test_eligibility_depends_on_state_heartbeats_and_skew() -> None:
    view = _view(a="alive", b="alive", c="fenced", d="draining", e="alive", f="alive", g="fenced")
    detector = FailureDetector(FENCE_S, 0.0)
    for node in "abcdef":
        detector.record_heartbeat(node, heartbeat(resigns=node == "e"), 10.0)
    detector.record_heartbeat("b", heartbeat(2), 10.0)
    eligibility = assess_eligibility(view, detector, {"f"}, 10.5)
    assert eligibility.electable == {"a", "d", "e"}
    assert eligibility.assignable == {"a"}
    assert [node.node for node in eligibility.lost] == ["f"]
    assert [node.node for node in eligibility.back] == ["c"]
    late = assess_eligibility(view, detector, {"f"}, 11.6)
    assert late.electable == frozenset()
    assert late.back == ()
    assert [node.node for node in late.lost] == ["a", "b", "e", "f"]


def test_a_node_that_misses_responses_is_ineligible() -> None:
    view = _view(a="alive", b="fenced")
    detector = FailureDetector(FENCE_S, 0.0)
    for node in "ab":
        detector.record_heartbeat(node, heartbeat(), 8.4)
        detector.record_heartbeat(node, heartbeat(unanswered_ms=1_501), 10.0)
    eligibility = assess_eligibility(view, detector, (), 10.0)
    assert not eligibility.electable
    assert [node.node for node in eligibility.lost] == ["a"]
    assert eligibility.back == ()
    for node in "ab":
        detector.record_heartbeat(node, heartbeat(unanswered_ms=1_499), 10.0)
    eligibility = assess_eligibility(view, detector, (), 10.0)
    assert eligibility.electable == {"a"}
    assert [node.node for node in eligibility.back] == ["b"]


def test_a_restarted_controller_does_not_blame_others_for_its_own_downtime() -> None:
    detector = FailureDetector(FENCE_S, 8.0)
    detector.record_heartbeat("a", heartbeat(unanswered_ms=60_000), 10.0)
    assert assess_eligibility(_view(a="alive"), detector, (), 10.0).electable == {"a"}


def test_a_new_controller_gives_unheard_nodes_a_grace_period() -> None:
    view = _view(a="alive")
    detector = FailureDetector(FENCE_S, 10.0)
    assert assess_eligibility(view, detector, (), 11.0).electable == {"a"}
    assert assess_eligibility(view, detector, (), 12.0).electable == frozenset()


def _cluster(nodes: str, voters: str, racks: str = "") -> ClusterView:
    machine = Machine()
    for n, node in enumerate(nodes):
        machine.do(AdmitNode(node, "h:1", racks[n] if racks else ""))
        machine.do(RegisterIncarnation(node, "h:1", 1))
        machine.do(SetNodeState(node, 1, NodeState.ALIVE.value))
    machine.do(ChangeVoters(tuple(voters), 0))
    return machine.state.view


def _next(
    nodes: str, voters: str, electable: str = "", racks: str = "", most: int = 0
) -> str | None:
    them = frozenset(electable or nodes)
    view = _cluster(nodes, voters, racks)
    change = next_change(view, LeaderEligibility(them, them, (), ()), voters[:1], most)
    return change and change.add


def test_voters_grow_to_three_or_five() -> None:
    assert _next("a", "a") is None
    assert _next("ab", "a") == "b"
    assert _next("abc", "ab") == "c"
    assert _next("abcd", "abc") is None
    assert _next("abcde", "abc") == "d"
    assert _next("abcdef", "abcd") == "e"
    assert _next("abcdef", "abcde") is None
    assert _next("abcdefgh", "abcdefg") is None
    assert _next("abc", "") is None


def test_the_voter_limit_is_respected() -> None:
    assert _next("abc", "a", most=1) is None
    assert _next("abc", "a", most=2) == "b"
    assert _next("abcde", "ab", most=2) is None


def test_with_a_voter_down_only_an_even_count_grows() -> None:
    assert _next("abcde", "abc", electable="acde") is None
    assert _next("abcde", "abcd", electable="acde") == "e"


def test_voters_are_spread_over_racks() -> None:
    assert _next("abcde", "abcd", racks="rrsst") == "e"
    assert _next("abcd", "ab", racks="rsrt") == "d"
