"""Schedule generations, progress and limits."""

import msgpack
import pytest

from chronosdb.raft import (
    LEVEL_SETTING,
    AdvanceSchedules,
    CreateTopic,
    DeleteSchedule,
    DeleteTopic,
    PauseOverdueSchedule,
    PauseSchedule,
    PutClusterSettings,
    PutOwnedSchedule,
    PutSchedule,
    RecordRuns,
    Request,
    ResumeSchedule,
    ScheduleInfo,
    Status,
    limits,
)
from chronosdb.raft.machine.encoding import encode
from chronosdb.raft.machine.schedules import Schedules
from chronosdb.raft.machine.state import ClusterState
from tests.raft.schedule_machine import Machine


@pytest.fixture
def machine() -> Machine:
    return Machine()


def test_putting_an_equal_schedule_again_changes_nothing(machine):
    first = machine.put()
    machine.do(AdvanceSchedules({f"s/{first.id}": 500}))
    view = machine.state.view
    again = machine.put(now_ms=900)
    assert again.ok is True
    assert again.created is False
    assert again.id == first.id
    assert machine.state.view is view


@pytest.mark.parametrize("change", [{"definition": b"daily"}, {"paused": True}, {"topic": "u"}])
def test_a_changed_schedule_is_a_new_generation_that_begins_now(machine, change):
    machine.do(CreateTopic("u", 1))
    first = machine.put()
    machine.do(AdvanceSchedules({f"s/{first.id}": 5_000}))
    second = machine.put(now_ms=900, **change)
    schedule = machine.schedules["s"]
    assert first.id < second.id == schedule.generation
    assert schedule.put_ms == 900
    assert schedule.done_ms == 900


def test_a_generation_is_never_reused(machine):
    generations = [machine.put().id]
    machine.do(DeleteSchedule("s"))
    generations.append(machine.put().id)
    machine.do(DeleteTopic("t"))
    assert not machine.schedules
    machine.do(CreateTopic("t", 1))
    generations.append(machine.put().id)
    assert generations == sorted(set(generations))


def test_pause_keeps_progress_and_resume_skips_missed_occurrences(machine):
    first = machine.put()
    machine.do(PauseSchedule("s"))
    machine.do(PauseSchedule("s"))
    assert machine.schedules["s"] == ScheduleInfo("s", "t", b"hourly", True, first.id, 100, 100)
    resumed = machine.do(ResumeSchedule("s", 700))
    assert machine.do(ResumeSchedule("s", 800)).id == resumed.id > first.id
    assert machine.schedules["s"] == ScheduleInfo("s", "t", b"hourly", False, resumed.id, 100, 700)


def test_progress_is_per_generation_and_never_decreases(machine):
    first = machine.put()
    second = machine.put(definition=b"daily")
    for mark in (f"s/{first.id}", "gone/1", "s", "/", f"s/0{second.id}"):
        machine.do(AdvanceSchedules({mark: 9_999}))
    machine.do(AdvanceSchedules({f"s/{second.id}": 300}))
    machine.do(AdvanceSchedules({f"s/{second.id}": 200}))
    assert machine.schedules["s"].done_ms == 300


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({"topic": "nowhere"}, Status.NOT_FOUND),
        ({"name": "no/slash"}, Status.INVALID),
        ({"name": "x" * 81}, Status.INVALID),
        ({"definition": bytes(limits.SCHEDULE_BYTES_MAX + 1)}, Status.INVALID),
        ({"now_ms": -1}, Status.INVALID),
    ],
)
def test_an_invalid_schedule_is_rejected(machine, change, status):
    result = machine.put(**change)
    assert result.status is status
    assert result.detail
    assert not machine.schedules


@pytest.mark.parametrize(
    "command", [PauseSchedule("s"), ResumeSchedule("s", 1), DeleteSchedule("s")]
)
def test_a_missing_schedule_is_not_found(machine, command):
    result = machine.do(command)
    assert result.status is Status.NOT_FOUND
    assert "'s'" in result.detail


def test_schedules_are_bounded_in_number_and_in_bytes(machine, monkeypatch):
    monkeypatch.setattr(limits, "FORMER_SCHEDULES_MAX", 2)
    monkeypatch.setattr(limits, "SCHEDULE_BYTES_TOTAL_MAX", 20)
    machine.put("a", definition=bytes(10))
    machine.put("b", definition=bytes(9))
    assert machine.put("c", definition=b"").status is Status.LIMIT
    assert machine.put("b", definition=bytes(11)).status is Status.LIMIT
    assert machine.put("b", definition=bytes(10)).ok
    machine.do(DeleteSchedule("a"))
    assert machine.put("c", definition=bytes(10)).ok


def test_the_largest_command_fits():
    name = "x" * limits.SCHEDULE_NAME_CHARS_MAX
    largest = limits.INTEGER_MAX
    marks = {
        f"{n:0{limits.SCHEDULE_NAME_CHARS_MAX}}/{largest}": largest
        for n in range(limits.SCHEDULE_MARKS_MAX)
    }
    put = PutSchedule(name, "t" * 249, bytes(limits.SCHEDULE_BYTES_MAX), paused=True, now_ms=0)
    for command in (put, AdvanceSchedules(marks)):
        blob = encode(Request("c" * 128, largest, largest, command))
        assert len(blob) <= limits.COMMAND_BYTES_MAX


def test_the_longest_event_id_fits():
    longest = f"{'x' * limits.SCHEDULE_NAME_CHARS_MAX}/{limits.INTEGER_MAX}/{253_402_300_799_999}"
    assert len(longest) <= 128


def test_an_image_from_before_schedules_is_read():
    state = ClusterState()
    _, *before = state.to_plain()
    state.restore([1, *before[:-3]])
    assert not state.view.schedules


@pytest.mark.parametrize(("level", "columns"), [(1, 7), (2, 9)])
def test_a_draft_is_in_a_snapshot_only_at_its_feature_level(machine, level, columns):
    machine.do(PutClusterSettings({LEVEL_SETTING: level}))
    machine.put(paused=True)
    [row] = Schedules(machine.schedules).to_plain()
    assert len(row) == columns
    assert machine.schedules["s"].draft == (level == 2)
    assert Schedules.from_plain([row]).view == machine.schedules


def test_the_limit_rises_with_the_feature_level(machine, monkeypatch):
    monkeypatch.setattr(limits, "FORMER_SCHEDULES_MAX", 1)
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 2)
    machine.put("a")
    assert machine.put("b").status is Status.LIMIT
    machine.do(PutClusterSettings({"feature_level": 2}))
    assert machine.put("b").ok
    assert machine.put("c").status is Status.LIMIT


@pytest.mark.parametrize(("level", "run"), [(3, ()), (4, ("s/1/5", 2, "t"))])
def test_a_moved_schedule_keeps_its_run_from_level_4(level: int, run: tuple[object, ...]) -> None:
    schedules = Schedules()
    schedules.apply(PutSchedule("s", "t", b"", False, 0), 1, level)
    schedules.apply(RecordRuns({"s/1/5": 2}), 2, level)
    schedules.apply(PutSchedule("s", "u", b"", False, 0), 3, level)
    [row] = schedules.to_plain()
    assert row[9:] == run
    assert Schedules.from_plain([row]).view["s"] == schedules.view["s"]


def test_overdue_runs_are_limited_and_survive_a_snapshot():
    schedules = Schedules()
    kept = []
    for number in range(limits.SCHEDULE_OVERDUE_MAX + 1):
        schedules.apply(PutSchedule("s", "t", b"%d" % number, False, 100), number, 7)
        kept.append(schedules.apply(PauseOverdueSchedule("s", 200), 99, 7).created)
    assert kept == [True] * limits.SCHEDULE_OVERDUE_MAX + [False]
    assert schedules.view["s"].paused
    loaded = Schedules.from_plain(msgpack.unpackb(msgpack.packb(schedules.to_plain())))
    assert loaded.view["s"] == schedules.view["s"]


def test_overdue_runs_end_with_their_topic():
    schedules = Schedules()
    schedules.apply(PutSchedule("s", "t", b"hourly", False, 100), 1, 7)
    schedules.apply(PauseOverdueSchedule("s", 200), 2, 7)
    schedules.apply(PutSchedule("s", "u", b"hourly", False, 300), 3, 7)
    schedules.delete_of_topic("t")
    assert schedules.view["s"].overdue == ()


@pytest.mark.parametrize(
    ("mark", "done_ms", "left"),
    [("s/1", 150, [150]), ("s/1", 50, [100]), ("s/1", 200, []), ("s/9", 200, [100])],
)
def test_overdue_runs_advance_only_with_their_own_generation(mark, done_ms, left):
    schedules = Schedules()
    schedules.apply(PutSchedule("s", "t", b"hourly", False, 100), 1, 7)
    schedules.apply(PauseOverdueSchedule("s", 200), 2, 7)
    schedules.apply(AdvanceSchedules({mark: done_ms}), 3, 7)
    assert [runs.done_ms for runs in schedules.view["s"].overdue] == left


def test_a_schedule_with_an_invalid_owner_is_not_stored():
    schedules = Schedules()
    put = PutOwnedSchedule("s", "t", b"hourly", False, 100, owner="")
    assert schedules.apply(put, 1, 7).status is Status.INVALID
    assert "s" not in schedules.view
