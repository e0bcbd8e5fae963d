"""The stored controls of groups."""

from __future__ import annotations

from chronosdb.raft import CreateTopic, PauseGroup, PutGroup, UpdateGroup
from tests.raft.machine import copied


def test_controls_outlast_a_repeated_creation_and_a_snapshot(machine):
    machine.do(CreateTopic("t", 1))
    machine.do(PutGroup("t", "g", "shared"))
    plain = machine.state.to_plain()[6]
    machine.do(UpdateGroup("t", "g", {"concurrency": 4, "rate": 1}))
    machine.do(UpdateGroup("t", "g", {"max_attempts": 2}, ("rate",)))
    machine.do(PauseGroup("t", "g", True, "incident"))
    machine.do(PutGroup("t", "g", "shared"))
    group = copied(machine.state).view.groups["t", "g"]
    assert group == machine.state.view.groups["t", "g"]
    assert group.controls == {"concurrency": 4, "max_attempts": 2}
    assert group.pause_reason == "incident"
    machine.do(UpdateGroup("t", "g", {}, ("concurrency", "max_attempts")))
    machine.do(PauseGroup("t", "g", paused=False))
    assert machine.state.to_plain()[6] == plain, "an older version must be able to read this"
