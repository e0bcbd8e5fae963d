"""Segment rolls and sidecars across restarts."""

import pytest

from chronosdb.wal import SEAL_KIND, Draft, Log, Record
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import DIRECTORY, SMALL, drafts, grow, open_log, records_of


def segment_names(disk: MemoryDisk) -> list[str]:
    return [name for name in disk.listdir(DIRECTORY) if name.endswith(".log")]


def find_all(log: Log, records: list[Record]) -> None:
    for record in records:
        if record.offsets:
            assert log.at_offset(record.offset).lsn == record.lsn
        if record.positions:
            assert log.at_position(record.position).lsn == record.lsn
        assert log.at_time(record.ts_ms).ts_ms == record.ts_ms


def test_segments_are_contiguous_and_within_the_size_limit(disk, log):
    grow(log, groups=40)
    log.close()
    bases = [int(name[:20]) for name in segment_names(disk)]
    sizes = [disk.size(f"{DIRECTORY}/{name}") for name in segment_names(disk)]
    assert len(bases) > 5
    assert bases[0] == 0
    assert [base + size - 64 for base, size in zip(bases, sizes, strict=True)] == [
        *bases[1:],
        log.end_lsn,
    ]
    assert max(sizes) <= SMALL.segment_bytes


def test_a_group_never_spans_two_segments(disk, log):
    group = grow(log, groups=1, per_group=20)
    assert segment_names(disk) == [f"{0:020d}.log"]
    other = grow(log, groups=1, per_group=20)
    assert [int(name[:20]) for name in segment_names(disk)] == [0, other[0].lsn]
    assert other[0].lsn == group[-1].next_lsn


def test_a_group_may_fill_a_segment_to_its_last_byte(disk, log):
    per_record = (SMALL.group_bytes_max - 4 * 64) // 4
    grow(log, groups=1, per_group=4, size=per_record)
    grow(log, groups=1, per_group=4, size=per_record)
    log.close()
    sizes = [disk.size(f"{DIRECTORY}/{name}") for name in segment_names(disk)]
    assert sizes == [SMALL.segment_bytes] * 2


def test_append_rolls_by_itself_when_nothing_was_reserved(disk, log):
    records = [record for _ in range(3) for record in log.append(drafts(0, 20))]
    assert len(segment_names(disk)) == 3
    assert records_of(log) == records


def test_rolling_makes_the_previous_segment_durable(disk, log):
    unsynced = log.append(drafts(0, 20))
    assert log.synced_lsn == 0
    log.reserve(sum(d.nbytes for d in drafts(0, 20)))
    assert log.synced_lsn == unsynced[-1].next_lsn
    disk.crash()
    assert len(segment_names(disk)) == 2
    assert records_of(open_log(disk)) == unsynced


@pytest.mark.long
def test_offsets_stay_contiguous_over_fifty_restarts(disk):
    expected: list[Record] = []
    for restart in range(50):
        log = open_log(disk)
        assert (log.next_offset, log.next_position) == _counters(expected)
        expected += grow(log, groups=restart % 5, size=20 + restart)
        if restart % 3 == 0:
            log.close()
        elif restart % 3 == 1:
            disk.crash()
    log = open_log(disk)
    assert records_of(log) == expected
    assert len(segment_names(disk)) > 10
    find_all(log, expected)


def _counters(records: list[Record]) -> tuple[int, int]:
    return (records[-1].end.offset, records[-1].end.position) if records else (0, 0)


def test_an_empty_last_segment_preserves_the_next_offset(disk, log):
    records = grow(log, groups=1, per_group=20)
    log.reserve(SMALL.group_bytes_max)
    disk.crash()
    again = open_log(disk)
    assert len(segment_names(disk)) == 2
    assert (again.next_offset, again.next_position) == _counters(records)
    assert again.last_ts_ms == records[-1].ts_ms
    assert records_of(again) == records
    find_all(again, records)


@pytest.mark.parametrize("restart", [False, True])
def test_lookups_rebuild_missing_and_corrupt_sidecars(disk, log, restart):
    records = grow(log, groups=40)
    if restart:
        log.close()
    sidecars = [name for name in disk.listdir(DIRECTORY) if name.endswith(".idx")]
    assert len(sidecars) >= 5
    before = {name: disk.read_file(f"{DIRECTORY}/{name}") for name in sidecars}
    for i, name in enumerate(sidecars):
        path = f"{DIRECTORY}/{name}"
        if i % 2:
            disk.unlink(path)
        else:
            disk.damage(path, disk.size(path) // 2, b"\xaa\xaa\xaa")
    again = open_log(disk) if restart else log
    find_all(again, records)
    again.close()
    for name in sidecars:
        assert disk.read_file(f"{DIRECTORY}/{name}") == before[name], "sidecar not rebuilt"


def test_a_sidecar_that_covers_less_than_its_segment_is_not_used(disk, log):
    records = grow(log, groups=2)
    log.close()
    stale = disk.read_file(f"{DIRECTORY}/{0:020d}.idx")
    log = open_log(disk)
    records += grow(log, groups=30)
    log.close()
    whole = disk.read_file(f"{DIRECTORY}/{0:020d}.idx")
    disk.write_file_atomic(f"{DIRECTORY}/{0:020d}.idx", stale)
    again = open_log(disk)
    find_all(again, records)
    again.close()
    assert disk.read_file(f"{DIRECTORY}/{0:020d}.idx") == whole


def test_a_read_only_log_writes_no_sidecar(disk, log):
    records = grow(log, groups=40)
    log.close()
    disk.unlink(f"{DIRECTORY}/{0:020d}.idx")
    reader = open_log(disk, writable=False)
    find_all(reader, records)
    reader.close()
    assert not disk.exists(f"{DIRECTORY}/{0:020d}.idx")


def test_leftover_temporary_files_are_removed(disk, log):
    log.close()
    disk.write_file_atomic(f"{DIRECTORY}/{84:020d}.log.tmp", b"half")
    open_log(disk)
    assert not disk.exists(f"{DIRECTORY}/{84:020d}.log.tmp")


def test_reads_reuse_open_files(disk, log):
    records = grow(log, groups=40)
    disk.calls.clear()
    for record in records:
        log.read(record.lsn)
    opened = disk.calls.count("open")
    assert opened == len(segment_names(disk))
    for _ in range(10):
        log.read(records[-1].lsn)
    assert disk.calls.count("open") == opened


def seal(log: Log) -> Record:
    [record] = log.append([Draft(SEAL_KIND, 0, [], epoch=log.last_epoch())])
    return record


def test_a_seal_record_begins_a_segment_in_a_log_and_in_its_copy():
    log = open_log(MemoryDisk())
    copy = open_log(MemoryDisk())
    log.append(drafts(0, 2))
    first = seal(log)
    log.append(drafts(2, 2))
    second = seal(log)
    copy.copy(log.raw(0, log.end_lsn) + log.raw(first.lsn, log.end_lsn) + log.raw(second.lsn, 64))
    assert [segment.start.lsn for segment in log.segments()] == [0, first.lsn, second.lsn]
    assert copy.segments() == log.segments()


def test_a_seal_record_is_written_again_into_the_empty_segment_that_a_truncation_left():
    log = open_log(MemoryDisk())
    grow(log, groups=1)
    lsn = seal(log).lsn
    log.truncate(lsn)
    seal(log)
    assert [segment.start.lsn for segment in log.segments()] == [0, lsn]
