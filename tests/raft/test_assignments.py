"""Partition assignments of ordered groups."""

import pytest

from chronosdb.raft import (
    CreateTopic,
    DeleteGroup,
    PutAssignment,
    PutGroup,
    Status,
    limits,
)
from tests.raft.machine import Machine, copied


def test_assignment_requires_the_current_generation(machine):
    machine.do(CreateTopic("t", 3))
    machine.do(PutGroup("t", "g", "ordered"))
    assert machine.do(PutAssignment("t", "g", 0, ("m", "n"), (1, -1, 0))).ok
    group = machine.state.view.groups["t", "g"]
    assert group.generation == machine.index
    assert group.owners == ("n", "", "m")
    assert machine.do(PutAssignment("t", "g", 0, (), (-1, -1, -1))).status is Status.CONFLICT
    assert machine.do(PutAssignment("t", "g", group.generation, (), (-1, -1, -1))).ok
    machine.do(DeleteGroup("t", "g"))
    machine.do(PutGroup("t", "g", "ordered"))
    assert machine.state.view.groups["t", "g"].generation == 0
    assert machine.do(PutAssignment("t", "g", 0, ("m",), (0, 0, 0))).ok
    assert machine.state.view.groups["t", "g"].generation > group.generation


def test_the_total_size_of_owner_names_is_limited(monkeypatch):
    monkeypatch.setattr(limits, "OWNERS_BYTES_TOTAL_MAX", 2 * 3 * (10 + 2))
    m = Machine()
    m.do(CreateTopic("t", 3))
    groups = ("a", "b", "c")
    for group in groups:
        m.do(PutGroup("t", group, "ordered"))
    assign = [PutAssignment("t", group, 0, ("m" * 10,), (0, 0, 0)) for group in groups]
    assert [m.do(one).status for one in assign] == [Status.OK, Status.OK, Status.LIMIT]
    m.state = copied(m.state)
    assert m.do(assign[2]).status is Status.LIMIT
    m.do(DeleteGroup("t", "a"))
    assert m.do(assign[2]).ok
    smaller = PutAssignment("t", "b", m.state.view.groups["t", "b"].generation, (), (-1, -1, -1))
    assert m.do(smaller).ok


@pytest.mark.parametrize(
    ("members", "owners"),
    [
        (("m",), (0, 0)),
        (("m",), (0, 1, 0)),
        (("m",), (0, -2, 0)),
        (("m", "n"), (0, 0, 0)),
        (("n", "m"), (0, 1, 0)),
        (("m", "m"), (0, 1, 0)),
        (("",), (0, 0, 0)),
        (("m" * 129,), (0, 0, 0)),
    ],
)
def test_invalid_assignments_are_rejected(machine, members, owners):
    machine.do(CreateTopic("t", 3))
    machine.do(PutGroup("t", "g", "ordered"))
    machine.do(PutGroup("t", "s", "shared"))
    assert machine.do(PutAssignment("t", "g", 0, members, owners)).status is Status.INVALID
    assert machine.do(PutAssignment("t", "s", 0, ("m",), (0, 0, 0))).status is Status.INVALID
    assert machine.do(PutAssignment("t", "x", 0, ("m",), (0, 0, 0))).status is Status.NOT_FOUND
