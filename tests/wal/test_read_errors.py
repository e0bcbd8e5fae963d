"""A read error names the affected record and leaves the other records readable."""

import errno
import os
from typing import TYPE_CHECKING

import pytest

from chronosdb.wal import CorruptRecord, Log, OutOfRange, Record, UnreadableRecord
from chronosdb.wal.segment_reader import SegmentReader
from tests.support.memory_disk import MemoryDisk, MemoryFile
from tests.wal.logs import DIRECTORY, grow, open_log, records_of

pytestmark = pytest.mark.usefixtures("segment_kind")

if TYPE_CHECKING:
    from collections.abc import Callable

RECORD_BYTES = 84
#: In a packed segment, a read error costs a whole block, and test_packed.py tests that.
plain_only = pytest.mark.parametrize("segment_kind", ["plain"], indirect=True)


@pytest.fixture
def log(disk: MemoryDisk) -> Log:
    log = open_log(disk)
    grow(log, groups=30)
    return log


def break_sector(monkeypatch: pytest.MonkeyPatch, path: str, first: int, stop: int) -> None:
    """Make every read of a byte range in a file fail."""
    pread = MemoryFile.pread

    def failing(file: MemoryFile, n: int, pos: int) -> bytes:
        hit = pos < stop and pos + n > first
        if hit and file._disk._names.get(path) is file._inode:
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return pread(file, n, pos)

    monkeypatch.setattr(MemoryFile, "pread", failing)


def break_record(monkeypatch: pytest.MonkeyPatch, log: Log, record: Record) -> None:
    base = max(s.start.lsn for s in log.segments() if s.start.lsn <= record.lsn)
    first = 64 + record.lsn - base + 70
    break_sector(monkeypatch, f"{DIRECTORY}/{base:020d}.log", first, first + 2)


def reads_of(log: Log, record: Record) -> list[Callable[[], object]]:
    """Return every kind of read that touches `record`."""
    return [
        lambda: log.read(record.lsn),
        lambda: list(log.scan()),
        lambda: log.raw(record.lsn, 1 << 20),
        lambda: log.raw(record.lsn, 1),
        lambda: log.at_offset(record.offset),
        lambda: log.at_time(record.ts_ms),
        lambda: log.point(record.next_lsn),
    ]


@plain_only
def test_a_failed_read_names_the_record_and_its_cause(monkeypatch, log):
    record = next(r for r in records_of(log)[10:] if r.offsets)
    break_record(monkeypatch, log, record)
    for read in reads_of(log, record):
        with pytest.raises(UnreadableRecord, match="the disk cannot be read") as caught:
            read()
        assert caught.value.lsn == record.lsn
        assert isinstance(caught.value.__cause__, OSError)
        assert caught.value.__cause__.errno == errno.EIO


def test_unreadable_record_is_a_corrupt_record():
    assert issubclass(UnreadableRecord, CorruptRecord)


@plain_only
def test_all_other_records_can_still_be_read(monkeypatch, log):
    records = records_of(log)
    broken = records[10]
    break_record(monkeypatch, log, broken)
    for record in records:
        if record is not broken:
            assert log.read(record.lsn) == record
    scan = log.scan()
    assert [next(scan) for _ in range(10)] == records[:10]
    with pytest.raises(UnreadableRecord):
        next(scan)
    assert list(log.scan(stop_lsn=broken.lsn)) == records[:10]
    assert list(log.scan(broken.next_lsn)) == records[11:]
    assert log.raw(0, 1 << 20) == log.raw(0, RECORD_BYTES)


@plain_only
def test_a_read_error_does_not_fail_the_log(monkeypatch, log):
    records = records_of(log)
    break_record(monkeypatch, log, records[0])
    with pytest.raises(UnreadableRecord):
        log.read(0)
    assert log.failed is None
    monkeypatch.undo()
    assert log.read(0) == records[0]
    more = grow(log, groups=1)
    assert records_of(log) == records + more


def test_a_segment_that_cannot_be_opened_is_unreadable(disk, log):
    sealed = log.segments()[2].start.lsn
    disk.unlink(f"{DIRECTORY}/{sealed:020d}.log")
    with pytest.raises(UnreadableRecord, match=r"no valid record at lsn .*: the disk cannot"):
        log.read(sealed)
    with pytest.raises(OutOfRange):
        log.read(log.end_lsn)


def test_a_sidecar_that_cannot_be_read_costs_only_a_scan(monkeypatch, disk, log):
    def failing(path: str) -> bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO), path)

    monkeypatch.setattr(disk, "read_file", failing)
    for record in records_of(log):
        if record.offsets:
            assert log.at_offset(record.offset) == record


def test_walk_propagates_read_errors_instead_of_ending_the_log(disk):

    def failing(n: int, pos: int) -> bytes:
        raise OSError(errno.EIO, f"{n} bytes at {pos}")

    with pytest.raises(OSError, match="64 bytes at 64"):
        list(SegmentReader(failing, 0).walk(0, 1000, 64))
    assert not disk.files()
