"""The stored controls of groups."""

from chronosdb.raft import CreateTopic, PauseGroup, PutGroup, Status, UpdateGroup, limits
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


def test_a_pause_with_too_long_a_reason_is_refused(machine):
    machine.do(CreateTopic("t", 1))
    machine.do(PutGroup("t", "g", "shared"))
    before = machine.state.view.groups["t", "g"]
    reason = "x" * (limits.PAUSE_REASON_CHARS_MAX + 1)
    assert machine.do(PauseGroup("t", "g", True, reason)).status is Status.INVALID
    assert machine.state.view.groups["t", "g"] == before
