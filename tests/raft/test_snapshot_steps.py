"""A snapshot that is encoded over several ticks."""

from chronosdb.raft import CreateTopic, DeleteSchedule, PutSchedule, Request
from chronosdb.raft.disk import snapshot
from chronosdb.raft.disk.record import Entry
from chronosdb.raft.machine.state import ClusterState


def test_it_holds_the_state_at_its_start(monkeypatch):
    monkeypatch.setattr(snapshot, "_STEP_ROWS", 2)
    state = ClusterState()
    puts = [PutSchedule(f"s{n}", "t", b"", paused=False, now_ms=0) for n in range(5)]
    for index, command in enumerate([CreateTopic("t", 1, {}), *puts], 1):
        assert state.apply(Request("c", index, 0, command), index).ok
    entries = Entry(b"", 6, 1), Entry(b"", 5, 1), ("n1",)
    whole = snapshot.encode_snapshot(snapshot.Snapshot(state.to_plain(), *entries))
    steps = snapshot.encode_in_steps(snapshot.Snapshot(state.to_plain(lazy=True), *entries))
    assert next(steps) is None
    assert state.apply(Request("c", 7, 0, DeleteSchedule("s4")), 7).ok
    assert list(steps) == [None, whole]
