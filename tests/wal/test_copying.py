"""Replicating raw records between logs."""

import errno
from dataclasses import replace
from random import Random

import pytest
from msgspec import structs

from chronosdb.wal import (
    BadCopy,
    CorruptRecord,
    DiskFull,
    Draft,
    Log,
    LogClosed,
    LogFailed,
    OutOfRange,
    Point,
    Record,
    verify,
)
from chronosdb.wal.codec import encode_group
from tests.crash.watch import Tally, Watch
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import DIRECTORY, SMALL, draft, drafts, grow, open_log, records_of

NARROW = replace(SMALL, segment_bytes=1300)
RECORD_BYTES = 84


@pytest.fixture
def leader() -> Log:
    """A log of several segments, each group synced before the next."""
    log = open_log(MemoryDisk())
    grow(log, groups=40)
    assert len(log.segments()) > 4
    return log


def raw_bytes(log: Log) -> bytes:
    """Return all of a log's records as bytes."""
    raw = b""
    while chunk := log.raw(log.start_lsn + len(raw), 1 << 20):
        raw += chunk
    return raw


def group(drafts_: list[Draft], point: Point, synced_lsn: int) -> tuple[bytes, Point]:
    buffers, _, end = encode_group(drafts_, point, synced_lsn)
    return b"".join(buffers), end


def test_raw_returns_the_whole_log_in_chunks(leader):
    for max_bytes in (1, RECORD_BYTES, 200, 700, 1 << 20):
        pieces = list[bytes]()
        lsn = 0
        while piece := leader.raw(lsn, max_bytes):
            assert len(piece) <= max(max_bytes, RECORD_BYTES)
            pieces.append(piece)
            lsn += len(piece)
        assert lsn == leader.end_lsn
        assert b"".join(pieces) == raw_bytes(leader)


def test_raw_returns_at_least_one_record(log):
    (large,) = log.append([draft(1, 512)])
    grow(log, groups=1)
    assert len(log.raw(0, 10)) == large.next_lsn


def test_raw_ends_at_the_stop_lsn(leader):
    stop = records_of(leader)[5].lsn
    assert leader.raw(stop, 1000, stop) == b""
    assert leader.raw(0, 1 << 20, stop) == raw_bytes(leader)[:stop]
    assert leader.raw(leader.end_lsn, 1000) == b""
    assert open_log(MemoryDisk()).raw(0, 1000) == b""


@pytest.mark.parametrize(("lsn", "stop"), [(-84, None), (10**6, None), (84, 0), (0, 10**6)])
def test_raw_outside_the_log_is_out_of_range(leader, lsn, stop):
    with pytest.raises(OutOfRange):
        leader.raw(lsn, 1000, stop)


def test_raw_never_returns_corrupt_records(log, disk):
    records = grow(log, groups=3)
    bad = records[4].lsn
    disk.damage(f"{DIRECTORY}/{0:020d}.log", 64 + bad + 70, b"\xff")
    assert log.raw(0, 1 << 20) == log.raw(0, 1 << 20, bad)
    assert len(log.raw(0, 1 << 20)) == bad
    for lsn in (bad, bad + 5):
        with pytest.raises(CorruptRecord):
            log.raw(lsn, 1 << 20)
    assert len(log.raw(records[5].lsn, 1 << 20)) == log.end_lsn - records[5].lsn


def test_raw_stops_at_a_discontinuity(log, disk):
    first, second, *_ = grow(log, groups=1)
    wrong = structs.replace(first.end, offset=77)
    stray, _ = group([draft(5)], wrong, 0)
    disk.damage(f"{DIRECTORY}/{0:020d}.log", 64 + second.lsn, stray)
    assert len(log.raw(0, 1 << 20)) == second.lsn


def test_a_point_is_known_before_every_record_and_at_the_end(leader):
    point = Point(0, 0, 0, 0)
    for record in records_of(leader):
        assert leader.point(record.lsn) == point
        point = record.end
    assert leader.point(leader.end_lsn) == point
    for segment in leader.segments():
        assert leader.point(segment.start.lsn) == segment.start


def test_there_is_no_point_inside_a_record_or_outside_the_log(leader):
    for record in records_of(leader):
        for lsn in (record.lsn + 1, record.next_lsn - 1):
            with pytest.raises(CorruptRecord):
                leader.point(lsn)
    for lsn in (-1, leader.end_lsn + 1):
        with pytest.raises(OutOfRange):
            leader.point(lsn)


@pytest.mark.parametrize("max_bytes", [1, 500, 3000, 1 << 20])
def test_replicas_match_despite_different_segment_sizes(leader, disk, max_bytes):
    copy = open_log(disk, NARROW)
    while raw := leader.raw(copy.end_lsn, max_bytes):
        assert [record.lsn for record in copy.copy(raw)][-1] < copy.end_lsn
    assert raw_bytes(copy) == raw_bytes(leader)
    assert len(copy.segments()) > len(leader.segments())
    assert copy.next_offset == leader.next_offset
    assert copy.next_position == leader.next_position
    assert copy.last_ts_ms == leader.last_ts_ms
    copy.close()
    assert verify(disk, DIRECTORY).ok
    again = open_log(disk, NARROW)
    assert records_of(again) == records_of(leader)
    for record in records_of(leader):
        if record.offsets:
            assert again.at_offset(record.offset) == record


def test_one_batch_may_span_several_segments(leader, disk):
    copy = open_log(disk, NARROW)
    raw = raw_bytes(leader)
    assert len(raw) > 2 * NARROW.segment_bytes
    assert copy.copy(raw) == records_of(leader)
    assert records_of(copy) == records_of(leader)


def test_a_replica_accepts_its_own_appends(leader, disk):
    copy = open_log(disk)
    copy.copy(raw_bytes(leader))
    copy.sync()
    assert copy.synced_lsn == copy.end_lsn
    more = copy.append([draft(500)])
    copy.sync()
    disk.crash()
    assert records_of(open_log(disk)) == records_of(leader) + more


def test_one_group_is_one_write_and_no_sync(disk):
    raw, _ = group(drafts(0, 10), Point(0, 0, 0, 0), 0)
    copy = open_log(disk)
    disk.calls.clear()
    copy.copy(raw)
    assert disk.calls == ["open", "allocate", "pwrite"]
    assert copy.synced_lsn == 0


def test_copy_syncs_up_to_a_records_synced_lsn_before_writing_it(disk):
    first, point = group(drafts(0, 3), Point(0, 0, 0, 0), 0)
    second, _ = group(drafts(3, 3), point, point.lsn)
    copy = open_log(disk)
    disk.calls.clear()
    copy.copy(first + second)
    assert [call for call in disk.calls if call not in {"open", "allocate"}] == [
        "pwrite",
        "fdatasync",
        "pwrite",
    ]
    assert copy.synced_lsn == point.lsn


def test_a_power_cut_leaves_a_replica_torn_but_never_corrupt(leader, disk):
    raw = raw_bytes(leader)[: 35 * RECORD_BYTES]
    copy = open_log(disk, NARROW)

    def check(survivor: MemoryDisk) -> None:
        again = open_log(survivor, NARROW)
        assert again.end_lsn >= copy.synced_lsn
        assert raw_bytes(again) == raw[: again.end_lsn]

    tally = Tally()
    with Watch(disk, Random(1), tally, check, None):
        copy.copy(raw)
    assert not tally.violations, tally.violations[:3]
    assert tally.states > 200


@pytest.mark.parametrize(
    "change",
    [
        lambda raw: raw[:-1],
        lambda raw: raw + b"\0",
        lambda raw: raw[:70] + b"\xff" + raw[71:],
        lambda raw: raw[RECORD_BYTES:],
        lambda raw: raw[:RECORD_BYTES] + raw[2 * RECORD_BYTES :],
        lambda raw: bytes(len(raw)),
    ],
)
def test_invalid_bytes_are_rejected_without_a_write(disk, change):
    assert callable(change)
    raw, _ = group(drafts(0, 4), Point(0, 0, 0, 0), 0)
    copy = open_log(disk)
    disk.calls.clear()
    with pytest.raises(BadCopy, match="cannot append replicated records at lsn 0"):
        copy.copy(change(raw))
    assert "pwrite" not in disk.calls
    assert copy.copy(raw) == records_of(copy)


@pytest.mark.parametrize(
    "other",
    [
        {"offset": 9},
        {"position": 9},
        # The local log ends at a later time than the incoming records.
        {"ts_ms": 10**6},
    ],
)
def test_records_of_another_history_are_refused(disk, other):
    copy = open_log(disk)
    grow(copy, groups=1)
    mine = copy.point(copy.end_lsn)
    if "ts_ms" in other:
        copy.append([Draft(1, 10**7, [b""])])
        mine = structs.replace(copy.point(copy.end_lsn), ts_ms=0)
        other = {}
    raw, _ = group([Draft(1, 5, [b"x"], epoch=9)], structs.replace(mine, **other), 0)
    with pytest.raises(BadCopy):
        copy.copy(raw)
    assert copy.end_lsn == mine.lsn


@pytest.mark.parametrize("reopened", [False, True])
def test_epochs_never_decrease(disk, reopened):
    copy = open_log(disk)
    copy.append([Draft(1, 0, [b"x"], epoch=4)])
    if reopened:
        # Roll, so that the last record is in the previous segment.
        copy.reserve(SMALL.group_bytes_max)
        copy.close()
        copy = open_log(disk)
        assert copy.segments()[-1].nbytes == 0
    assert copy.last_epoch() == 4
    here = copy.point(copy.end_lsn)
    older, _ = group([Draft(1, 0, [b"y"], epoch=3)], here, 0)
    with pytest.raises(BadCopy, match="has epoch 3, but follows epoch 4"):
        copy.copy(older)
    newer, point = group([Draft(1, 0, [b"y"], epoch=4), Draft(1, 0, [], epoch=6)], here, 0)
    falling, _ = group([Draft(1, 0, [b"y"], epoch=5)], point, 0)
    with pytest.raises(BadCopy, match="has epoch 5, but follows epoch 6"):
        copy.copy(newer + falling)
    assert len(copy.copy(newer)) == 2
    assert copy.last_epoch() == 6


def test_an_empty_log_has_epoch_zero_and_an_empty_copy_changes_nothing(disk):
    copy = open_log(disk)
    assert copy.last_epoch() == 0
    assert copy.copy(b"") == []
    assert copy.end_lsn == 0


def test_an_oversized_record_gets_its_own_segment(disk):
    """The leader may use larger segments; rejecting its record would stall the follower."""
    copy = open_log(disk)
    raw, point = group([Draft(1, 10**6, [bytes(SMALL.segment_bytes)])], Point(0, 0, 0, 0), 0)
    first, point = group([draft(1)], point, 0)
    again, point = group([Draft(1, 10**7, [bytes(3 * SMALL.segment_bytes)])], point, 0)
    last, point = group([draft(2)], point, 0)
    assert len(copy.copy(raw + first + again + last)) == 4
    assert len(copy.segments()) == 4
    copy.sync()
    disk.crash()
    copy = open_log(disk)
    assert copy.end_lsn == point.lsn
    copy.append([draft(3)])
    copy.close()
    assert [record.nbytes for record in records_of(open_log(disk))][::2] == [
        len(raw),
        len(again),
        RECORD_BYTES,
    ]


def test_a_closed_or_read_only_log_rejects_copy(disk):
    copy = open_log(disk)
    copy.close()
    for log in (copy, open_log(disk, writable=False)):
        with pytest.raises(LogClosed):
            log.copy(b"")


@pytest.mark.long
def test_a_full_disk_copies_a_prefix_and_can_resume(leader):
    raw = raw_bytes(leader)
    results = set()
    for capacity in range(300, 14_000, 300):
        disk = MemoryDisk(capacity)
        copy = open_log(disk, NARROW)
        taken: list[Record] = []
        try:
            taken = copy.copy(raw)
            results.add("some" if taken[-1].next_lsn < len(raw) else "all")
        except DiskFull:
            results.add("none")
        assert records_of(copy) == taken == records_of(leader)[: len(taken)]
        if copy.end_lsn < len(raw):
            with pytest.raises(DiskFull):
                copy.copy(raw[copy.end_lsn :])
        disk.capacity = 1 << 30
        copy.copy(raw[copy.end_lsn :])
        assert raw_bytes(copy) == raw
    assert results == {"none", "some", "all"}


def test_a_copy_may_use_the_space_kept_for_emergencies(leader):
    raw = leader.raw(0, 500)
    copy = open_log(MemoryDisk(SMALL.disk_reserve_bytes))
    assert not copy.has_space()
    with pytest.raises(DiskFull):
        copy.reserve(len(raw))
    assert copy.copy(raw)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("power_cut", [False, True])
def test_an_error_at_any_call_leaves_a_prefix(leader, code, power_cut):
    raw = raw_bytes(leader)[: 35 * RECORD_BYTES]
    for n in range(1, 1000):
        disk = MemoryDisk()
        copy = open_log(disk, NARROW)
        disk.fail_at(n, code)
        try:
            copy.copy(raw)
            failed = copy.end_lsn < len(raw)
        except LogFailed, DiskFull:
            failed = True
        if not failed:
            assert n > 20
            return
        synced = copy.synced_lsn
        if power_cut:
            disk.crash()
        again = open_log(disk, NARROW)
        assert again.end_lsn >= synced
        assert raw_bytes(again) == raw[: again.end_lsn]
    raise AssertionError("copying never ends")
