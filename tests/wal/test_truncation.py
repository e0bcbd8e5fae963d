"""Log truncation, with concurrent readers and crashes."""

import errno
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

import pytest

from chronosdb.wal import (
    CorruptRecord,
    DiskFull,
    Draft,
    Log,
    LogClosed,
    LogCorrupt,
    LogFailed,
    OsDisk,
    OutOfRange,
    Record,
    verify,
)
from tests.crash.watch import Tally, Watch
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import DIRECTORY, SMALL, concurrent_readers, draft, grow, open_log, records_of

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.fixture
def log(disk: MemoryDisk) -> Log:
    """Four sealed segments, and one that is being written."""
    log = open_log(disk)
    grow(log, groups=30)
    assert len(log.segments()) == 5
    return log


def below(records: list[Record], lsn: int) -> list[Record]:
    return [record for record in records if record.lsn < lsn]


def append_new(log: Log, count: int = 100) -> list[Record]:
    """Append and sync records that differ from all earlier ones."""
    written: list[Record] = []
    for n in range(count):
        written += log.append([Draft(9, 10**7 + n, [b"other %d" % n], offsets=1, epoch=99)])
    log.sync()
    return written


def check_lookups(log: Log, records: list[Record]) -> None:
    for record in records:
        assert log.read(record.lsn) == record
        if record.offsets:
            assert log.at_offset(record.offset) == record
        if record.positions:
            assert log.at_position(record.position) == record
        assert log.at_time(record.ts_ms).ts_ms == record.ts_ms


@pytest.mark.long
def test_truncate_at_any_record_and_append(disk):
    log = open_log(disk)
    records = grow(log, groups=30)
    for record in records[::7]:
        state = disk.copy()
        cut = open_log(state)
        point = cut.point(record.lsn)
        cut.truncate(record.lsn)
        kept = below(records, record.lsn)
        assert records_of(cut) == kept
        assert cut.point(cut.end_lsn) == point
        assert cut.synced_lsn == cut.end_lsn == record.lsn
        assert cut.last_epoch() == (kept[-1].epoch if kept else 0)
        check_lookups(cut, kept[-30:])
        new = append_new(cut)
        assert records_of(cut) == kept + new
        check_lookups(cut, kept[-10:] + new)
        state.crash()
        assert verify(state, DIRECTORY).ok
        again = open_log(state)
        assert records_of(again) == kept + new
        check_lookups(again, kept[-10:] + new)


def test_truncation_removes_later_files(disk, log):
    kept = log.segments()[2]
    log.truncate(kept.start.lsn + 84)
    bases = [segment.start.lsn for segment in log.segments()]
    assert bases[-1] == kept.start.lsn
    assert disk.listdir(DIRECTORY) == sorted(
        [f"{base:020d}.log" for base in bases] + [f"{base:020d}.idx" for base in bases[:-1]]
    )
    assert disk.size(f"{DIRECTORY}/{bases[-1]:020d}.log") == 64 + log.end_lsn - bases[-1]


def test_truncating_at_a_segment_start_keeps_the_segment_empty(disk, log):
    records = records_of(log)
    start = log.segments()[3].start
    log.truncate(start.lsn)
    assert log.segments()[-1].start == log.segments()[-1].end == start
    for reader in (log, open_log(disk)):
        assert records_of(reader) == below(records, start.lsn)
        assert reader.next_offset == start.offset


def test_truncate_to_an_empty_log(disk, log):
    log.drop_before(log.segments()[2].start.lsn)
    start = log.segments()[0].start
    log.truncate(start.lsn)
    assert log.start_lsn == log.end_lsn == start.lsn
    log.truncate(start.lsn)
    disk.crash()
    again = open_log(disk)
    assert records_of(again) == []
    assert again.point(again.start_lsn) == start
    new = append_new(again)
    assert records_of(again) == new


def test_truncating_at_the_end_only_syncs(disk, log):
    records = records_of(log) + log.append([draft(999)])
    disk.calls.clear()
    log.truncate(log.end_lsn)
    assert disk.calls == ["fdatasync"]
    disk.crash()
    assert records_of(open_log(disk)) == records


def test_truncation_makes_the_remaining_records_durable(disk):
    log = open_log(disk)
    records = log.append([draft(n) for n in range(6)])
    log.truncate(records[4].lsn)
    disk.crash()
    assert records_of(open_log(disk)) == records[:4]


def test_truncate_again_after_appends_and_restarts(disk, log):
    records = records_of(log)
    rng = Random(5)
    for round_ in range(20):
        lsn = rng.choice(records).lsn
        log.truncate(lsn)
        records = below(records, lsn) + append_new(log)[: rng.randint(1, 100)]
        log.truncate(records[-1].next_lsn)
        if round_ % 3 == 0:
            log.close()
            log = open_log(disk)
        assert records_of(log) == records
        check_lookups(log, records[-5:])
        assert not [name for name in disk.listdir(DIRECTORY) if name.endswith(".cut")]


def test_truncation_discards_the_sidecar_of_a_clean_close(disk):
    log = open_log(disk)
    records = grow(log, groups=2)
    log.close()
    log = open_log(disk)
    log.truncate(records[2].lsn)
    disk.crash()
    assert records_of(open_log(disk)) == records[:2]


def test_truncation_can_remove_corrupt_records(disk, log):
    records = records_of(log)
    last = log.segments()[-1].start.lsn
    disk.damage(f"{DIRECTORY}/{last:020d}.log", 64 + 84 + 70, b"\xff")
    log.truncate(last + 84)
    assert records_of(log) == below(records, last + 84)
    assert verify(disk, DIRECTORY).ok


@pytest.mark.parametrize("away", [-1, 1, 50])
def test_truncation_requires_a_record_boundary(disk, log, away):
    records = records_of(log)
    calls = len(disk.calls)
    with pytest.raises(CorruptRecord):
        log.truncate(records[10].lsn + away)
    for lsn in (-84, log.end_lsn + 84):
        with pytest.raises(OutOfRange):
            log.truncate(lsn)
    assert not set(disk.calls[calls:]) & {"truncate", "unlink", "pwrite", "fdatasync"}
    assert records_of(log) == records


def test_a_closed_or_read_only_log_cannot_be_truncated(disk, log):
    log.close()
    for reader in (log, open_log(disk, writable=False)):
        with pytest.raises(LogClosed):
            reader.truncate(0)


def test_truncation_on_a_full_disk_changes_nothing(disk, log):
    records = records_of(log)
    listing = disk.listdir(DIRECTORY)
    lsn = records[10].lsn
    segments = log.segments()
    disk.fail_at(calls_of(disk, lambda: log.point(lsn)) + 1, errno.ENOSPC)
    with pytest.raises(DiskFull, match="truncation mark"):
        log.truncate(lsn)
    assert log.segments() == segments
    assert disk.listdir(DIRECTORY) == listing
    log.truncate(lsn)
    assert records_of(log) == below(records, lsn)


def calls_of(disk: MemoryDisk, action: Callable[[], object]) -> int:
    """Count the disk calls that `action` makes with warm caches."""
    action()
    before = len(disk.calls)
    action()
    return len(disk.calls) - before


def unsynced_log(disk: MemoryDisk, lsn: int) -> tuple[Log, list[Record]]:
    """Build a log with an unsynced tail and a record boundary at `lsn`."""
    log = open_log(disk)
    written = grow(log, groups=30) + log.append([draft(n) for n in range(900, 904)])
    assert log.point(lsn).lsn == lsn
    return log, written


@pytest.mark.long
@pytest.mark.parametrize("lsn", [0, 84 * 30, 84 * 63, 84 * 85, 84 * 92])
@pytest.mark.parametrize("fault", ["dies", "power", "torn"])
def test_a_crash_at_any_call_leaves_the_old_or_truncated_log(lsn, fault):
    for n in range(1, 200):
        disk = MemoryDisk()
        log, written = unsynced_log(disk, lsn)
        synced = log.synced_lsn
        end = log.end_lsn
        if fault == "dies":
            disk.fail_at(n)
        else:
            disk.cut_power_at(n)
        try:
            log.truncate(lsn)
            # A failed sidecar read does not prevent the truncation.
            assert log.end_lsn == lsn
        except LogFailed, CorruptRecord:
            if fault != "dies":
                disk.crash(Random(n) if fault == "torn" else None)
            assert verify(disk, DIRECTORY).ok
            reader = open_log(disk, writable=False)
            again = open_log(disk)
            assert again.end_lsn == reader.end_lsn == lsn or synced <= again.end_lsn <= end
            left = records_of(again)
            assert left == below(written, again.end_lsn)
            new = append_new(again)
            disk.crash()
            assert records_of(open_log(disk)) == left + new
        if disk.armed:
            assert n > 8
            return
    raise AssertionError("truncation never ends")


@pytest.mark.long
@pytest.mark.parametrize("lsn", [0, 84 * 30, 84 * 63, 84 * 85, 84 * 92])
def test_every_state_after_a_power_cut_is_the_old_or_truncated_log(disk, lsn):
    log, written = unsynced_log(disk, lsn)
    durable = below(written, log.synced_lsn)
    cut = below(written, lsn)
    acked: list[Record] | None = None

    def check(survivor: MemoryDisk) -> None:
        assert verify(survivor, DIRECTORY).ok
        found = records_of(open_log(survivor))
        if acked is None:
            assert found == cut or (found[: len(durable)], found) == (
                durable,
                written[: len(found)],
            )
        else:
            assert found[: len(acked)] == acked

    tally = Tally()
    with Watch(disk, Random(lsn), tally, check, None):
        log.truncate(lsn)
        acked = cut
        acked = cut + append_new(log, count=5)
    assert not tally.violations, tally.violations[:3]
    assert tally.states > 40


@pytest.mark.long
def test_truncation_survives_a_second_crash_during_recovery():
    lsn = 84 * 30
    for first in range(4, 14):
        original = MemoryDisk()
        log, written = unsynced_log(original, lsn)
        original.cut_power_at(first)
        with pytest.raises(LogFailed):
            log.truncate(lsn)
        original.crash(Random(first))
        before = open_log(original.copy(), writable=False).end_lsn
        n = 0
        armed = False
        while not armed:
            disk = original.copy()
            n += 1
            disk.cut_power_at(n)
            with suppress(LogFailed, OSError):
                open_log(disk)
            armed = disk.armed
            disk.crash(Random(n))
            again = open_log(disk)
            assert again.end_lsn in {before, lsn}
            assert records_of(again) == below(written, again.end_lsn)


def test_readers_and_verify_respect_an_unfinished_truncation(disk):
    _, written = unsynced_log(disk, lsn := 84 * 30)
    disk.open(f"{DIRECTORY}/{lsn:020d}.cut", create=True)
    before = disk.listdir(DIRECTORY)
    assert records_of(open_log(disk, writable=False)) == below(written, lsn)
    report = verify(disk, DIRECTORY)
    assert report.ok
    assert report.end_lsn == lsn
    assert report.torn_bytes == 0
    assert f"{lsn:020d}.cut: left over; the next start removes it" in str(report)
    assert disk.listdir(DIRECTORY) == before
    again = open_log(disk)
    assert records_of(again) == below(written, lsn)
    assert not set(disk.listdir(DIRECTORY)) & {f"{lsn:020d}.cut", *before[5:]}


def test_truncating_below_the_callers_durable_lsn_is_corruption(disk):
    """Otherwise a view could keep state from records that no longer exist."""
    log, _ = unsynced_log(disk, lsn := 84 * 30)
    log.truncate(lsn)
    open_log(disk, durable_lsn=lsn)
    with pytest.raises(LogCorrupt, match="was durable up to lsn 2604"):
        open_log(disk, durable_lsn=lsn + 84)


def test_only_scans_past_a_truncation_become_out_of_range(log):
    records = records_of(log)
    lsn = log.segments()[2].start.lsn + 84
    under = log.scan(stop_lsn=lsn)
    over = log.scan()
    assert next(under) == next(over) == records[0]
    log.truncate(lsn)
    assert [records[0], *under] == below(records, lsn)
    seen = [records[0]]
    with pytest.raises(OutOfRange, match="concurrent truncation"):
        seen += over
    assert seen == records[: len(seen)]


def test_a_lookup_that_races_with_truncation_tries_again(disk, log, monkeypatch):
    records = records_of(log)
    start = log.segments()[2].start
    wanted = next(r for r in records if r.lsn >= start.lsn and r.offsets)
    disk.unlink(f"{DIRECTORY}/{start.lsn:020d}.idx")
    read_file = disk.read_file

    def cut_first(path: str) -> bytes:
        monkeypatch.undo()
        log.truncate(start.lsn + 5 * 84)
        return read_file(path)

    monkeypatch.setattr(disk, "read_file", cut_first)
    assert log.at_offset(wanted.offset) == wanted
    assert log.end_lsn == start.lsn + 5 * 84


def test_an_index_rebuilt_before_truncation_is_not_stored(disk, log):
    start = log.segments()[2].start
    disk.unlink(f"{DIRECTORY}/{start.lsn:020d}.idx")
    log.at_offset(start.offset)
    log.truncate(start.lsn + 84)
    log.close()
    assert f"{start.lsn:020d}.idx" in disk.listdir(DIRECTORY)
    again = open_log(disk)
    assert again.end_lsn == start.lsn + 84
    written = append_new(again)
    check_lookups(again, written)


@pytest.mark.long
def test_concurrent_reads_below_the_truncation_point(tmp_path):
    log = open_log(OsDisk(), SMALL, directory=str(tmp_path))
    kept = grow(log, groups=15)

    def read():
        assert list(log.scan(stop_lsn=kept[-1].next_lsn)) == kept
        check_lookups(log, kept[-20:])

    with concurrent_readers(read):
        rng = Random(1)
        for _ in range(20):
            above = [record.lsn for record in append_new(log, count=40)]
            log.truncate(rng.choice([kept[-1].next_lsn, *above]))
            log.truncate(kept[-1].next_lsn)
    assert records_of(log) == kept
    log.close()
