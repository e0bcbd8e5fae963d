"""A short crash-state campaign, and proof that it detects planted bugs."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from chronosdb.node.integrity.watermarks import Watermarks
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.views.timers import Timers
from chronosdb.testing.memory_disk import MemoryDisk, MemoryFile
from chronosdb.wal import Journal, Log, Record, inventory, journal_replay, log, recovery
from chronosdb.wal.copying import next_piece
from chronosdb.wal.recovery import TailContent, Verdict
from chronosdb.wal.segment_writer import SegmentWriter
from tests.crash.campaign import run_script
from tests.crash.watch import Tally
from tests.support.soak import soak

Plant = Callable[[pytest.MonkeyPatch], None]


@pytest.fixture(scope="module")
def tallies() -> dict[int, Tally]:
    """The results of one script of each kind."""
    return {number: run_script(number) for number in (2, 3, 4)}


@pytest.mark.long
@pytest.mark.parametrize("number", [2, 3], ids=["log", "journal"])
def test_no_crash_state_of_one_script_violates_a_guarantee(number: int) -> None:
    tally = run_script(number)
    assert tally.states
    assert not tally.violations, tally.violations[:3]


@pytest.mark.soak
def test_no_crash_state_violates_a_guarantee(tallies: dict[int, Tally]) -> None:
    """Covers the first scripts only. Use `python -m tests.crash` for more."""
    total = Tally()
    for tally in tallies.values():
        total.add(tally)
    assert not total.violations, total.violations[:3]
    assert total.states > 2000
    assert len(total.kinds) == 7


@pytest.mark.soak
@pytest.mark.parametrize("number", [2, 3, 4])
def test_a_script_is_reproducible_from_its_number(tallies: dict[int, Tally], number: int) -> None:
    assert run_script(number) == tallies[number]


def nothing(*_: Any, **__: Any) -> None:
    """Do nothing, in place of the call that a planted bug omits."""


def sealed_without_sync(patch: pytest.MonkeyPatch) -> None:
    """Bug: start a new segment before the previous one is durable."""

    def hasty(writer: SegmentWriter) -> None:
        writer.opened().truncate(writer._end)

    patch.setattr(SegmentWriter, "trim", hasty)


def acked_without_sync(patch: pytest.MonkeyPatch) -> None:
    """Bug: return from `Log.sync` without syncing."""
    patch.setattr(SegmentWriter, "sync", nothing)


def names_never_synced(patch: pytest.MonkeyPatch) -> None:
    """Bug: never sync directories, so a new segment can vanish in a crash."""
    patch.setattr(MemoryDisk, "fsync_dir", nothing)


def dropped_without_mark(patch: pytest.MonkeyPatch) -> None:
    """Bug: delete the oldest segments without writing a start marker."""

    def removed(disk: MemoryDisk, directory: str, start_lsn: int) -> None:
        for name in disk.listdir(directory):
            if int(name[:20]) < start_lsn:
                disk.unlink(f"{directory}/{name}")

    patch.setattr(log, "mark_start", removed)


def mark_not_synced(patch: pytest.MonkeyPatch) -> None:
    """Bug: delete the oldest segments before the start marker is durable."""

    def hasty(disk: MemoryDisk, directory: str, files: inventory.Inventory) -> None:
        for name in files.dropped:
            disk.unlink(f"{directory}/{name}")

    patch.setattr(log, "remove_dropped", hasty)


def damage_taken_for_torn(patch: pytest.MonkeyPatch) -> None:
    """Bug: treat corruption in the middle of a log as a torn tail."""
    patch.setitem(recovery.VERDICTS, (False, TailContent.WITNESS), Verdict.TORN)


def timers_not_loaded(patch: pytest.MonkeyPatch) -> None:
    """Bug: restart without the timers of the last checkpoint."""
    patch.setattr(Timers, "load", nothing)


def checkpoint_ahead_of_its_views(patch: pytest.MonkeyPatch) -> None:
    """Bug: checkpoint an LSN whose record is missing from the views."""
    begin = PartitionState.begin_checkpoint

    def ahead(state: PartitionState, *prepared: Any) -> Any:
        before, state.applied_lsn = state.applied_lsn, state._log.end_lsn
        state.dedup._fresh.pop(next(iter(state.dedup._fresh), b""), None)
        try:
            return begin(state, *prepared)
        finally:
            state.applied_lsn = before

    patch.setattr(PartitionState, "begin_checkpoint", ahead)


def copied_in_one_write(patch: pytest.MonkeyPatch) -> None:
    """Bug: replicate a record before syncing the earlier records that it declares durable."""

    def whole(records: Sequence[Record], first: int, room: int, _: int) -> int:
        return next_piece(records, first, room, records[-1].lsn)

    patch.setattr(log, "next_piece", whole)


def cut_without_mark(patch: pytest.MonkeyPatch) -> None:
    """Bug: truncate a log file by file without a truncation marker."""

    def hasty(disk: MemoryDisk, directory: str, files: inventory.Inventory) -> None:
        for name in files.cut_marks:
            disk.unlink(f"{directory}/{name}")
        for name in files.above:
            disk.unlink(f"{directory}/{name}")

    patch.setattr(log, "remove_above", hasty)
    patch.setattr(log, "clear_cut_marks", nothing)


def entries_not_voided(patch: pytest.MonkeyPatch) -> None:
    """Bug: replay the journal's copies of discarded records."""
    patch.setattr(Journal, "void", nothing)


def voided_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    """Bug: void a log's entries while its files still lack their records."""
    patch.setattr(Log, "_leave_journal", lambda log: log.on_discard())


def trimmed_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    """Bug: delete the journal's entries once their logs are written, but not synced."""
    patch.setattr(Log, "write_back", Log._writer)


def replayed_without_sync(patch: pytest.MonkeyPatch) -> None:
    """Bug: delete the journal after a replay that synced no log."""
    replay_log = journal_replay._replay_log

    def hasty(*args: Any, careful: bool) -> bool:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(MemoryFile, "fdatasync", nothing)
            return replay_log(*args, careful=careful)

    patch.setattr(journal_replay, "_replay_log", hasty)


def removed_before_the_watermark(patch: pytest.MonkeyPatch) -> None:
    """Bug: delete the journal before the watermarks durably say that it is obsolete."""
    patch.setattr(Watermarks, "sync", nothing)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "number", "says"),
    [
        soak(sealed_without_sync, 1, "I1"),
        (acked_without_sync, 1, "I1"),
        soak(acked_without_sync, 4, "I1"),
        (names_never_synced, 1, "I1"),
        (dropped_without_mark, 1, "the log begins at"),
        (mark_not_synced, 1, "first segment is missing"),
        (damage_taken_for_torn, 1, "I14"),
        soak(copied_in_one_write, 1, "LogCorrupt"),
        (cut_without_mark, 1, "LogCorrupt"),
        soak(entries_not_voided, 3, "I2"),
        soak(voided_before_the_sync, 3, "I1"),
        soak(trimmed_before_the_sync, 3, "I1"),
        soak(replayed_without_sync, 3, "I1"),
        soak(removed_before_the_watermark, 3, "JournalDamaged"),
        soak(timers_not_loaded, 4, "I13"),
        soak(checkpoint_ahead_of_its_views, 4, "I5"),
    ],
)
def test_a_planted_bug_is_found(
    monkeypatch: pytest.MonkeyPatch, plant: Plant, number: int, says: str
) -> None:
    """One of four scripts of the same kind finds the bug and reports the expected violation."""
    plant(monkeypatch)
    assert any(run_script(n, says).is_found for n in range(number, number + 13, 4))
