"""Deleting old segments, with concurrent readers and crashes."""

import errno
from contextlib import suppress
from itertools import combinations, pairwise

import pytest

from chronosdb.wal import (
    DiskFull,
    Log,
    LogCorrupt,
    LogFailed,
    OsDisk,
    OutOfRange,
    Record,
    UnreadableRecord,
    verify,
)
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import DIRECTORY, concurrent_readers, draft, grow, open_log, records_of


@pytest.fixture
def log(disk: MemoryDisk) -> Log:
    """Seven sealed segments, and one that is being written."""
    log = open_log(disk)
    grow(log, groups=50)
    assert len(log.segments()) == 8
    return log


def names(disk: MemoryDisk, suffix: str) -> list[int]:
    return [int(name[:20]) for name in disk.listdir(DIRECTORY) if name.endswith(suffix)]


def above(records: list[Record], lsn: int) -> list[Record]:
    return [record for record in records if record.lsn >= lsn]


def test_segments_are_contiguous(log):
    segments = log.segments()
    records = records_of(log)
    assert segments[0].start.lsn == log.start_lsn == 0
    for segment, following in pairwise(segments):
        assert segment.end == following.start
        (last,) = [record for record in records if record.next_lsn == segment.end.lsn]
        assert segment.end == last.end
    assert segments[-1].end == records[-1].end
    assert sum(segment.nbytes for segment in segments) == log.end_lsn


def test_drop_removes_whole_segments_and_their_sidecars(disk, log):
    before = log.segments()
    records = records_of(log)
    log.drop_before(before[3].start.lsn)
    assert log.segments() == before[3:]
    assert log.start_lsn == before[3].start.lsn
    assert names(disk, ".log") == [segment.start.lsn for segment in before[3:]]
    assert names(disk, ".idx") == [segment.start.lsn for segment in before[3:-1]]
    assert names(disk, ".start") == [log.start_lsn]
    assert records_of(log) == above(records, log.start_lsn)
    assert records_of(open_log(disk)) == above(records, log.start_lsn)
    assert verify(disk, DIRECTORY).ok


def test_a_partly_covered_segment_is_kept(log):
    before = log.segments()
    log.drop_before(before[3].start.lsn - 1)
    assert log.segments() == before[2:]
    log.drop_before(before[2].start.lsn)
    log.drop_before(0)
    assert log.segments() == before[2:]


def test_the_last_segment_is_never_dropped(disk, log):
    before = log.segments()
    log.drop_before(log.end_lsn + 10**6)
    assert log.segments() == before[-1:]
    more = grow(log, groups=20)
    assert records_of(log)[-len(more) :] == more
    assert records_of(open_log(disk)) == records_of(log)


def test_dropped_records_are_out_of_range(disk, log):
    records = records_of(log)
    log.drop_before(log.segments()[3].start.lsn)
    start = log.segments()[0].start
    assert 0 < start.offset < log.next_offset
    for reader in (log, open_log(disk), open_log(disk, writable=False)):
        with pytest.raises(OutOfRange, match=r"is outside the log, which spans [1-9]"):
            reader.read(0)
        with pytest.raises(OutOfRange, match=r"is outside the log, which spans [1-9]"):
            reader.scan(start.lsn - 84)
        with pytest.raises(OutOfRange, match=r"is outside the log, which spans [1-9]"):
            reader.at_offset(start.offset - 1)
        with pytest.raises(OutOfRange, match=r"is outside the log, which spans [1-9]"):
            reader.at_position(start.position - 1)
        oldest = above(records, start.lsn)[0]
        assert reader.at_time(0) == reader.read(start.lsn) == oldest
        assert reader.at_offset(start.offset).offset <= start.offset


def test_repeated_drops_keep_one_start_mark(disk):
    log = open_log(disk)
    written: list[Record] = []
    for round_ in range(12):
        written += grow(log, groups=20)
        log.drop_before(log.segments()[len(log.segments()) // 2].start.lsn)
        if round_ % 3 == 0:
            log.close()
            log = open_log(disk)
        assert records_of(log) == above(written, log.start_lsn)
        assert names(disk, ".start") == [log.start_lsn]
        assert len(log.segments()) <= 8


def test_only_a_log_that_is_open_for_writing_can_drop(disk, log):
    lsn = log.end_lsn
    log.close()
    before = disk.listdir(DIRECTORY)
    for reader in (log, open_log(disk, writable=False)):
        with pytest.raises(Exception, match="closed or read-only"):
            reader.drop_before(lsn)
    assert disk.listdir(DIRECTORY) == before


def test_a_scan_inside_a_dropped_segment_ends_with_out_of_range(log):
    records = records_of(log)
    scan = log.scan()
    seen = [next(scan) for _ in range(3)]
    log.drop_before(log.segments()[3].start.lsn)
    with pytest.raises(OutOfRange, match="has just been dropped"):
        seen += scan
    assert seen == records[: len(seen)]


def test_an_unexpectedly_missing_segment_is_a_read_error(disk, log):
    disk.unlink(f"{DIRECTORY}/{log.segments()[1].start.lsn:020d}.log")
    with pytest.raises(UnreadableRecord, match="the disk cannot be read"):
        records_of(log)


def test_the_rebuilt_index_of_a_dropped_segment_is_not_stored(disk, log):
    records = records_of(log)
    first = log.segments()[0].start
    kept = log.segments()[3].start
    for start in (first, kept):
        disk.unlink(f"{DIRECTORY}/{start.lsn:020d}.idx")
        log.at_offset(start.offset)
    log.drop_before(kept.lsn)
    log.close()
    assert names(disk, ".idx") == names(disk, ".log")
    assert records_of(open_log(disk)) == above(records, kept.lsn)


def test_a_leftover_sidecar_below_the_start_is_removed(disk, log):
    records = records_of(log)
    sidecar = disk.read_file(f"{DIRECTORY}/{0:020d}.idx")
    log.drop_before(log.segments()[3].start.lsn)
    disk.write_file_atomic(f"{DIRECTORY}/{0:020d}.idx", sidecar)
    report = verify(disk, DIRECTORY)
    assert report.ok
    assert "left over; the next start removes it" in str(report)
    assert records_of(open_log(disk)) == above(records, log.start_lsn)
    assert 0 not in names(disk, ".idx")


@pytest.mark.soak
def test_concurrent_readers_get_correct_records_or_out_of_range(tmp_path):
    log = open_log(OsDisk(), directory=str(tmp_path))
    written: dict[int, Record] = {}

    def read():
        with suppress(OutOfRange):
            for record in log.scan(stop_lsn=log.synced_lsn):
                assert written[record.lsn] == record
                if record.offsets:
                    assert log.at_offset(record.offset) == record

    with concurrent_readers(read):
        for n in range(500):
            log.reserve(3 * 84)
            group = log.append([draft(3 * n + i) for i in range(3)])
            written.update((record.lsn, record) for record in group)
            log.sync()
            if n % 5 == 0:
                log.drop_before(log.end_lsn - 3000)
    assert records_of(log) == above(list(written.values()), log.start_lsn)
    log.close()


def drop_three(log: Log) -> None:
    log.drop_before(log.segments()[3].start.lsn)


def test_drop_on_a_full_disk_changes_nothing(disk, log):
    before = log.segments()
    listing = disk.listdir(DIRECTORY)
    disk.fail_at(1, errno.ENOSPC)
    with pytest.raises(DiskFull, match="start mark"):
        drop_three(log)
    assert log.segments() == before
    assert disk.listdir(DIRECTORY) == listing
    drop_three(log)
    assert log.segments() == before[3:]


@pytest.mark.parametrize("power_cut", [False, True])
def test_an_error_at_any_call_stops_writes_and_leaves_a_valid_log(power_cut):
    for n in range(1, 100):
        disk = MemoryDisk()
        log = open_log(disk)
        written = grow(log, groups=50)
        kept = log.segments()[3].start.lsn
        disk.fail_at(n)
        try:
            drop_three(log)
        except LogFailed:
            with pytest.raises(LogFailed):
                log.append([draft(1)])
            if power_cut:
                disk.crash()
            again = open_log(disk)
            assert again.start_lsn in {0, kept}
            assert records_of(again) == above(written, again.start_lsn)
        else:
            assert n > 8
            return
    raise AssertionError("dropping never ends")


def test_any_subset_of_dropped_files_may_reappear_after_a_power_cut(disk, log):
    written = records_of(log)
    before = {name: disk.read_file(f"{DIRECTORY}/{name}") for name in disk.listdir(DIRECTORY)}
    drop_three(log)
    log.close()
    removed = sorted(before.keys() - set(disk.listdir(DIRECTORY)))
    assert len(removed) == 6
    for count in range(len(removed) + 1):
        for returned in combinations(removed, count):
            state = disk.copy()
            for name in returned:
                state.write_file_atomic(f"{DIRECTORY}/{name}", before[name])
            assert verify(state, DIRECTORY).ok
            again = open_log(state)
            assert records_of(again) == above(written, log.start_lsn)
            assert not set(state.listdir(DIRECTORY)) & set(removed)


def test_recovery_syncs_the_start_mark_before_removing_files(disk, log):
    written = records_of(log)
    disk.fail_at(2)
    with pytest.raises(LogFailed):
        drop_three(log)
    assert names(disk, ".start") != []
    for n in range(1, 100):
        state = disk.copy()
        state.open(f"{DIRECTORY}/{names(disk, '.start')[0]:020d}.start", create=True)
        state.cut_power_at(n)
        try:
            open_log(state)
        except LogFailed, OSError:
            state.crash()
            again = open_log(state)
            assert records_of(again) == above(written, again.start_lsn)
        else:
            assert n > 10
            return
    raise AssertionError("opening never ends")


def test_a_missing_first_segment_is_corruption(disk, log):
    drop_three(log)
    log.close()
    first = log.start_lsn
    for suffix in ("log", "idx"):
        disk.unlink(f"{DIRECTORY}/{first:020d}.{suffix}")
    why = "first segment is missing"
    with pytest.raises(LogCorrupt, match=why):
        open_log(disk)
    assert why in str(verify(disk, DIRECTORY))


@pytest.mark.parametrize("missing", ["the mark", "segment 0"])
def test_an_unexplained_log_start_is_corruption(disk, log, missing):
    if missing == "the mark":
        drop_three(log)
        disk.unlink(f"{DIRECTORY}/{log.start_lsn:020d}.start")
    else:
        disk.unlink(f"{DIRECTORY}/{0:020d}.log")
        disk.unlink(f"{DIRECTORY}/{0:020d}.idx")
    with pytest.raises(LogCorrupt, match=f"{0:020d}.log: the log's first segment"):
        open_log(disk)


def test_a_lone_start_mark_is_not_a_new_log(disk, log):
    drop_three(log)
    log.close()
    for suffix in (".log", ".idx"):
        for lsn in names(disk, suffix):
            disk.unlink(f"{DIRECTORY}/{lsn:020d}{suffix}")
    with pytest.raises(LogCorrupt, match="first segment is missing"):
        open_log(disk)
    assert not verify(disk, DIRECTORY).ok
