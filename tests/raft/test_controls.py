"""The stored controls of groups."""

from __future__ import annotations

from chronosdb.raft import CreateTopic, PauseGroup, PutGroup, UpdateGroup
from tests.raft.machine import Machine
from tests.raft.test_state import copied


def test_controls_outlast_a_repeated_creation_and_a_snapshot():
    m = Machine()
    m.do(CreateTopic("t", 1))
    m.do(PutGroup("t", "g", "shared"))
    plain = m.state.to_plain()[6]
    m.do(UpdateGroup("t", "g", {"concurrency": 4, "rate": 1}))
    m.do(UpdateGroup("t", "g", {"max_attempts": 2}, ("rate",)))
    m.do(PauseGroup("t", "g", True, "incident"))
    m.do(PutGroup("t", "g", "shared"))
    group = copied(m.state).view.groups["t", "g"]
    assert group == m.state.view.groups["t", "g"]
    assert (group.controls, group.pause_reason) == (
        {"concurrency": 4, "max_attempts": 2},
        "incident",
    )
    m.do(UpdateGroup("t", "g", {}, ("concurrency", "max_attempts")))
    m.do(PauseGroup("t", "g", paused=False))
    assert m.state.to_plain()[6] == plain, "an older version must be able to read this"
