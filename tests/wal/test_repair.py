"""Repairing corrupt records from another replica, without changing any other byte."""

import errno
from contextlib import suppress
from random import Random

import pytest
from msgspec import structs

from chronosdb.wal import (
    BadCopy,
    CorruptRecord,
    Draft,
    LogClosed,
    LogCorrupt,
    LogFailed,
    OutOfRange,
    Record,
    UnreadableRecord,
    verify,
)
from chronosdb.wal.codec import encode_group
from tests.support.memory_disk import MemoryDisk
from tests.support.searching import searchable
from tests.wal.logs import DIRECTORY, draft, grow, open_log, records_of

pytestmark = pytest.mark.usefixtures("segment_kind")

RECORD_BYTES = 84


class Replicas:
    """A writable log and an intact replica of it."""

    def __init__(self) -> None:
        self.disk = MemoryDisk()
        self.log = open_log(self.disk)
        self.records = grow(self.log, groups=30)
        self.intact = open_log(self.disk.copy(), writable=False)
        assert len(self.log.segments()) == 5

    def raw(self, record: Record) -> bytes:
        """Return a record's bytes from the intact replica."""
        return self.intact.raw(record.lsn, 1)

    def damage(self, record: Record, at: int = 70, nbytes: int = 1) -> None:
        """Flip `nbytes` bytes, starting at byte `at` of the record."""
        base = self.segment_of(record)
        path = f"{DIRECTORY}/{base:020d}.log"
        pos = 64 + record.lsn - base + at
        data = searchable(self.disk.read_file(path))[pos : pos + nbytes]
        self.disk.damage(path, pos, bytes(byte ^ 0xFF for byte in data))

    def segment_of(self, record: Record) -> int:
        return max(s.start.lsn for s in self.log.segments() if s.start.lsn <= record.lsn)

    def edges(self) -> list[Record]:
        """Return records at the ends of the log, and at the ends and middle of a segment."""
        second = self.log.segments()[1]
        wanted = {0, second.start.lsn, second.start.lsn + 3 * RECORD_BYTES}
        ends = {second.end.lsn, self.log.end_lsn}
        return [r for r in self.records if r.lsn in wanted or r.next_lsn in ends]


@pytest.fixture
def replicas() -> Replicas:
    return Replicas()


def test_a_corrupt_record_is_repaired_at_any_position(replicas):
    edges = replicas.edges()
    assert len(edges) == 5
    for record in edges:
        for at in (0, 4, 10, 70):
            replicas.damage(record, at)
            with pytest.raises(CorruptRecord):
                replicas.log.read(record.lsn)
            replicas.log.repair(record.lsn, replicas.raw(record))
            assert replicas.log.read(record.lsn) == record
    assert records_of(replicas.log) == replicas.records
    replicas.disk.crash()
    assert verify(replicas.disk, DIRECTORY).ok
    assert records_of(open_log(replicas.disk)) == replicas.records


def test_adjacent_corrupt_records_are_repaired_in_any_order(replicas):
    for order in range(4):
        hole = replicas.records[30:37]
        replicas.damage(hole[0], at=40, nbytes=6 * RECORD_BYTES)
        Random(order).shuffle(hole)
        for record in hole:
            replicas.log.repair(record.lsn, replicas.raw(record))
        assert records_of(replicas.log) == replicas.records


def test_repair_works_without_a_sidecar(replicas):
    start = replicas.log.segments()[1].start
    first, *_, late = [r for r in replicas.records if start.lsn <= r.lsn][:15]
    replicas.disk.unlink(f"{DIRECTORY}/{start.lsn:020d}.idx")
    for record in (first, late):
        replicas.damage(record)
    for record in (late, first):
        replicas.log.repair(record.lsn, replicas.raw(record))
    assert records_of(replicas.log) == replicas.records


def test_an_intact_record_is_never_overwritten(replicas):
    record = replicas.records[40]
    replicas.disk.calls.clear()
    replicas.log.repair(record.lsn, replicas.raw(record))
    assert "pwrite" not in replicas.disk.calls
    point = replicas.log.point(record.lsn)
    other = b"".join(encode_group([draft(999)], point, 0)[0])
    with pytest.raises(BadCopy, match="overlaps a different, valid record"):
        replicas.log.repair(record.lsn, other)
    assert records_of(replicas.log) == replicas.records


def wrong_replacements(replicas: Replicas, record: Record) -> list[bytes]:
    raw = replicas.raw(record)
    point = replicas.intact.point(record.lsn)
    return [
        b"",
        raw[:-1],
        raw + b"\0",
        raw[:70] + b"\xff" + raw[71:],
        replicas.raw(replicas.records[0]),
        raw + b"".join(encode_group([draft(1)], record.end, 0)[0]),
        # One byte too long: it would overlap the next record.
        b"".join(encode_group([draft(40, 21)], point, 0)[0]),
        # The right length, but inconsistent with the neighbouring records.
        b"".join(encode_group([draft(record.offsets + 1)], point, 0)[0]),
        b"".join(encode_group([draft(40)], replicas.intact.point(record.next_lsn), 0)[0]),
    ]


def test_bytes_that_are_not_the_missing_record_are_refused(replicas):
    for record in replicas.edges()[1:]:
        replicas.damage(record)
        replicas.disk.calls.clear()
        for raw in wrong_replacements(replicas, record):
            with pytest.raises(BadCopy):
                replicas.log.repair(record.lsn, raw)
        assert "pwrite" not in replicas.disk.calls
        replicas.log.repair(record.lsn, replicas.raw(record))
    assert records_of(replicas.log) == replicas.records


def test_a_replacement_that_extends_into_the_next_segment_is_rejected(replicas):
    end_lsn = replicas.log.segments()[1].end.lsn
    [(n, record)] = [(n, r) for n, r in enumerate(replicas.records) if r.next_lsn == end_lsn]
    longer = draft(n, len(record.body) + 1)
    raw = b"".join(encode_group([longer], replicas.intact.point(record.lsn), 0)[0])
    replicas.damage(record)
    with pytest.raises(BadCopy, match=f"the corrupt range ends at {end_lsn}"):
        replicas.log.repair(record.lsn, raw)


def test_a_replacement_with_an_out_of_order_epoch_is_rejected(replicas):
    record = replicas.records[40]
    before = replicas.records[39]
    after = replicas.records[41]
    assert before.epoch > 0
    replicas.damage(record)
    point = replicas.log.point(record.lsn)
    for epoch in (before.epoch - 1, after.epoch + 1):
        other = structs.replace(draft(record.offsets + 3 * 40), epoch=epoch)
        raw = b"".join(encode_group([other], point, 0)[0])
        assert len(raw) == record.nbytes
        with pytest.raises(BadCopy, match="would put epoch"):
            replicas.log.repair(record.lsn, raw)


def test_every_kind_of_read_records_corruption(replicas):
    log = replicas.log
    record = replicas.records[40]
    replicas.damage(record)
    for read in (
        lambda: log.read(record.lsn),
        lambda: log.raw(record.lsn, 1),
        lambda: list(log.scan()),
        lambda: log.at_offset(record.offset),
    ):
        with pytest.raises(CorruptRecord):
            read()
        assert log.corruption is not None
        assert log.corruption.lsn == record.lsn
        log.clear_corruption()
    assert log.repair(record.lsn, replicas.raw(record)) is True
    assert log.repair(record.lsn, replicas.raw(record)) is False
    assert records_of(log) == replicas.records


def test_records_around_corruption_stay_readable(replicas):
    log = replicas.log
    second = log.segments()[1]
    inside = [r for r in replicas.records if second.start.lsn <= r.lsn < second.end.lsn]
    for record in (inside[4], inside[5]):
        replicas.damage(record)
    assert log.epoch_before(inside[4].lsn) == inside[3].epoch
    assert list(log.valid_records_after(inside[4].lsn)) == inside[6:]
    with pytest.raises(CorruptRecord):
        log.epoch_before(inside[5].lsn)
    assert log.epoch_before(0) == 0
    with pytest.raises(OutOfRange):
        log.epoch_before(log.end_lsn + 1)
    with pytest.raises(OutOfRange):
        list(log.valid_records_after(log.end_lsn + 4096))


def test_nothing_is_written_into_the_middle_of_a_record(replicas):
    record = replicas.records[40]
    inside = replicas.intact.point(record.lsn)
    shifted = type(inside)(inside.lsn + 10, inside.offset, inside.position, inside.ts_ms)
    raw = b"".join(encode_group([draft(1, 0)], shifted, 0)[0])
    with pytest.raises(BadCopy, match=f"valid record at lsn {record.lsn}"):
        replicas.log.repair(shifted.lsn, raw)
    assert records_of(replicas.log) == replicas.records


def test_repair_outside_the_log_is_out_of_range(replicas):
    replicas.log.drop_before(replicas.log.segments()[1].start.lsn)
    point = replicas.log.point(replicas.log.end_lsn)
    beyond = b"".join(encode_group([draft(1)], point, 0)[0])
    for lsn, raw in ((0, replicas.raw(replicas.records[0])), (point.lsn, beyond)):
        with pytest.raises(OutOfRange):
            replicas.log.repair(lsn, raw)


def test_repairing_a_dropped_segment_does_not_fail_the_log(replicas):
    record = replicas.records[0]
    replicas.damage(record)
    replicas.log.read(record.next_lsn)  # opens the file
    replicas.disk.unlink(f"{DIRECTORY}/{replicas.segment_of(record):020d}.log")
    with pytest.raises(OutOfRange, match="dropped"):
        replicas.log.repair(record.lsn, replicas.raw(record))
    assert replicas.log.failed is None


def test_an_intact_closed_or_read_only_log_rejects_repair(replicas):
    replicas.log.close()
    raw = replicas.raw(replicas.records[0])
    for log in (replicas.log, open_log(replicas.disk, writable=False)):
        with pytest.raises(LogClosed):
            log.repair(0, raw)


def test_a_log_too_corrupt_for_writing_is_repaired_read_only(replicas):
    last = [r for r in replicas.records if r.lsn >= replicas.log.segments()[-1].start.lsn]
    damaged = [last[0], last[3], last[4]]
    for record in damaged:
        replicas.damage(record)
    replicas.log.close()
    repaired = []
    while True:
        with suppress(LogCorrupt):
            log = open_log(replicas.disk)
            break
        reader = open_log(replicas.disk, writable=False)
        lsn = reader.end_lsn
        reader.repair(lsn, replicas.intact.raw(lsn, 1))
        reader.close()
        with pytest.raises(LogClosed):
            reader.repair(lsn, replicas.intact.raw(lsn, 1))
        repaired.append(lsn)
    assert repaired == [record.lsn for record in damaged]
    assert records_of(log) == replicas.records


@pytest.mark.parametrize("power_cut", [False, True])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_a_failed_repair_can_be_retried(code, power_cut):
    failures = 0
    for n in range(1, 40):
        replicas = Replicas()
        record = replicas.records[30]
        replicas.damage(record)
        replicas.disk.fail_at(n, code)
        try:
            replicas.log.repair(record.lsn, replicas.raw(record))
        except UnreadableRecord, OSError:
            assert replicas.log.repair(record.lsn, replicas.raw(record))
        except LogFailed:
            failures += 1
            with pytest.raises(LogFailed):
                replicas.log.append([draft(1)])
            if power_cut:
                replicas.disk.crash(Random(n))
            log = open_log(replicas.disk)
            log.repair(record.lsn, replicas.raw(record))
            assert records_of(log) == replicas.records
        if replicas.disk.armed:
            assert failures >= 3
            return
    raise AssertionError("repairing never ends")


@pytest.mark.parametrize(
    ("more_offsets", "earlier", "why"),
    [(0, 1, "with this replacement"), (1, 0, "recorded for the segment's end")],
)
def test_a_valid_record_with_other_counters_is_no_replacement(replicas, more_offsets, earlier, why):
    end_lsn = replicas.log.segments()[1].end.lsn
    [record] = [r for r in replicas.records if r.next_lsn == end_lsn]
    point = replicas.intact.point(record.lsn)
    point = structs.replace(point, offset=point.offset - earlier)
    other = Draft(
        record.kind,
        record.ts_ms,
        [bytes(record.body)],
        offsets=record.offsets + more_offsets + earlier,
        positions=record.positions,
        epoch=record.epoch,
    )
    replicas.damage(record)
    with pytest.raises(BadCopy, match=why):
        replicas.log.repair(record.lsn, b"".join(encode_group([other], point, 0)[0]))
