"""Tracking voters through appends, truncations and snapshots."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.raft import ChangeVoters, Command, CreateTopic, Request
from chronosdb.raft.consensus import codec
from chronosdb.raft.consensus.membership import Membership
from chronosdb.raft.disk.record import Entry
from chronosdb.raft.machine.encoding import encode
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.machine.voters import Voters, change_problem

FIRST = Voters(0, ("a", "b", "c"))


def _entry(index: int, command: Command) -> Entry:
    blob = encode(Request("c", index, 1, command))
    return Entry(b"\x00" + codec.dumps((0, (blob,))), index, 1)


def _change(index: int, base: int, *voters: str) -> Entry:
    return _entry(index, ChangeVoters(voters, base))


def test_a_change_takes_effect_when_appended():
    m = Membership(FIRST, [_change(2, 0, "a", "b", "c")])
    m.append(_change(3, 2, "a", "b", "c", "d"))
    m.append(_entry(4, CreateTopic("change_voters", 1)))
    m.append(_change(5, 3, "a", "b", "d"))
    assert m.current == Voters(5, ("a", "b", "d"))
    assert m.as_of(4).names == ("a", "b", "c", "d")
    assert m.as_of(1) == FIRST


def test_truncation_undoes_a_change():
    m = Membership(FIRST, [_change(2, 0, "a", "b", "c"), _change(3, 2, "a", "b")])
    m.truncate_from(3)
    assert m.current == Voters(2, ("a", "b", "c"))
    m.truncate_from(1)
    assert m.current == FIRST


def test_a_snapshot_resets_the_voters():
    m = Membership(FIRST, [_change(2, 0, "a", "b", "c")])
    m.restart(Voters(8, ("x", "y")))
    m.append(_change(8, 2, "a", "b"))
    assert m.current == Voters(8, ("x", "y"))
    m.append(_change(9, 8, "x"))
    assert m.current == Voters(9, ("x",))


@pytest.mark.parametrize(
    ("voters", "base"),
    [
        (("a", "b", "c", "d"), 1),
        ((), 2),
        (("b", "a", "c"), 2),
        (("a", "a", "b", "c"), 2),
        (("a", "b", "d"), 2),
        (("a",), 2),
        (("a", "b", "c", "no/name"), 2),
        (tuple("abcdefgh"), 2),
    ],
)
def test_an_invalid_change_has_no_effect(voters, base):
    m = Membership(FIRST, [_change(2, 0, "a", "b", "c")])
    m.append(_change(3, base, *voters))
    assert m.current.index == 2
    assert change_problem(m.current, ChangeVoters(voters, base))


@pytest.mark.parametrize("command", [b"\x00change_voters", b"\x01", b"\x00\xc1change_voters"])
def test_entries_that_cannot_be_read_change_nothing(command):
    m = Membership(FIRST, [Entry(command, 2, 1)])
    assert m.current == FIRST


_lists = st.lists(st.sampled_from("abcd"), min_size=1, max_size=4, unique=True)


@pytest.mark.long
@given(
    st.lists(st.tuples(_lists.map(sorted).map(tuple), st.integers(0, 12)), max_size=12),
    st.integers(0, 12),
)
@settings(deadline=None)
def test_membership_and_the_state_machine_agree(changes, split):
    state = ClusterState()
    reader = Membership(Voters(0, ("a",)))
    for index, (voters, base) in enumerate(changes, start=1):
        change = ChangeVoters(voters, base)
        state.apply(Request("c", index, 1, change), index)
        reader.append(_entry(index, change))
        if index == split:
            reader.truncate_from(index)
            reader.append(_entry(index, change))
            copy = ClusterState()
            copy.restore(state.to_plain())
            state = copy
    if state.view.voters:
        assert reader.current == Voters(state.view.voters_base, state.view.voters)
    else:
        assert reader.current.index == 0
