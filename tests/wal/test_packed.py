"""A packed segment takes less space, and acts like the plain one."""

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import CorruptRecord, DataDir, Draft, Log, LogCorrupt, LogOptions, layout
from chronosdb.wal.journal_replay import JournalContent, Write, replay
from chronosdb.wal.packed import BLOCK_BYTES, PackedReader, PackedWriter
from chronosdb.wal.verify import verify
from tests.crash.watch import Tally, Watch
from tests.support.packing import block_bounds, faults, pack

OPTIONS = LogOptions(segment_bytes=200_000, max_record_bytes=20_000, disk_reserve_bytes=0)
BODIES = [Random(n).randbytes(9000) for n in range(16)]
#: What is left of them: every fourth.
THINNED = [bytes(len(body)) if n % 4 else body for n, body in enumerate(BODIES)]
PATH = layout.segment_path("/log", 0)


def opened(disk, **options):
    return Log.open(disk, "/log", OPTIONS, log_id=b"i" * 16, **options)


def bodies(log):
    return [bytes(record.body) for record in log.scan()]


def rewrite(log, new, tag=None):
    copy = log.copy_segment(0, tag=tag)
    try:
        list(copy.build(zip(log.scan(0, copy.segment.end.lsn), new, strict=False)))
        log.install(copy)
    finally:
        copy.close()


@pytest.fixture
def plain():
    log = opened(MemoryDisk())
    for body in BODIES:
        log.append([Draft(1, 5, [body], offsets=1)])
    log.sync()
    return log


@pytest.fixture
def log(plain):
    rewrite(plain, THINNED, tag=4)
    return plain


@pytest.mark.parametrize("seed", range(20))
def test_any_range_reads_as_it_was_written(seed):
    random = Random(seed)
    kinds = (bytes, random.randbytes, lambda size: b"text" * (size // 4))
    sizes = random.choices((1, 63, 64, 65, 3000, BLOCK_BYTES), k=30)
    plain = b"".join(random.choice(kinds)(size) for size in sizes)
    file = MemoryDisk().open("/packed", create=True)
    writer = PackedWriter(file, 0, len(plain))
    writer.add(plain)
    reader = PackedReader(file.pread, writer.finish(), strict=True)
    for start in (0, BLOCK_BYTES, len(plain), *random.sample(range(len(plain)), 10)):
        for size in (0, 1, BLOCK_BYTES, len(plain)):
            assert reader.pread(size, start) == plain[start : start + size]


def test_zeros_take_no_space_and_records_keep_their_places(log):
    assert log.disk.size(PATH) < log.end_lsn / 3
    assert log.stored_bytes == log.disk.size(PATH) - 64
    for one in (log, opened(log.disk.copy()), opened(log.disk.copy(), writable=False)):
        assert one.packed_with(0) == 4
        assert bodies(one) == THINNED
        assert one.at_offset(12).body == BODIES[12]
    assert not verify(log.disk, "/log").problems


def test_a_scan_that_began_in_the_former_file_goes_on(plain):
    scan = plain.scan(read_bytes=10_000)
    next(scan)  # Its buffer ends inside the next record.
    rewrite(plain, THINNED, tag=4)
    assert [bytes(record.body) for record in scan] == THINNED[1:]


def test_a_copy_of_a_packed_segment_is_packed(log):
    rewrite(log, [bytes(9000)])
    assert log.packed_with(0) == 4
    assert bodies(log) == [bytes(9000), *THINNED[1:]]


def test_packing_needs_only_the_space_that_it_takes(plain):
    plain.seal(0)
    plain.disk.capacity = plain.disk.used_bytes + 10_000
    with pytest.raises(OSError, match="No space"):
        rewrite(plain, THINNED, tag=4)
    assert bodies(plain) == BODIES
    plain.disk.capacity += 40_000
    rewrite(plain, THINNED, tag=4)
    assert bodies(plain) == THINNED


def scrub(log):
    lsn = 0
    while lsn < log.end_lsn:
        lsn = log.scrub(lsn, log.end_lsn)


@pytest.mark.parametrize("damage", ["flip_bit", "break_sector"])
def test_damage_is_found_and_repaired_from_another_replica(log, damage):
    scrub(log)
    intact = opened(log.disk.copy())
    getattr(log.disk, damage)(PATH, 20_000)
    log = opened(log.disk)
    with pytest.raises(CorruptRecord):
        scrub(log)
    with pytest.raises(CorruptRecord):
        bodies(log)
    for record in intact.scan():
        log.repair(record.lsn, intact.raw(record.lsn, 1))
    assert bodies(log) == THINNED
    assert log.packed_with(0) is None


def test_a_damaged_block_is_not_copied_as_zeros(log):
    log.disk.break_sector(PATH, 20_000)
    with pytest.raises(OSError, match="damaged"):
        rewrite(log, [])


@pytest.mark.parametrize("damage", [("flip_bit", 9), ("resize", 20_000)])
def test_a_bad_header_or_a_short_file_is_corruption(log, damage):
    getattr(log.disk, damage[0])(PATH, damage[1])
    with pytest.raises(LogCorrupt):
        opened(log.disk)


@pytest.fixture(scope="module")
def small_records():
    """A disk whose log has a packed segment of five blocks, with hundreds of records in each."""
    log = opened(MemoryDisk())
    for n in range(900):
        body = b"remind user %d " % n * 6 if n < 600 else Random(n).randbytes(90)
        log.append([Draft(1, 5, [body], offsets=1)])
    pack(log, 0)
    log.close()
    return log.disk


@pytest.mark.long
def test_no_fault_of_a_packed_file_gives_wrong_bytes_and_one_repair_mends_each(small_records):
    intact = opened(small_records.copy())
    records = list(intact.scan())
    for name, strike in faults(small_records.read_file(PATH)):
        log = opened(small_records.copy())
        strike(log.disk, PATH)
        with suppress(LogCorrupt, CorruptRecord):
            assert list(opened(log.disk, writable=False).scan()) == records, name
        try:
            assert list(log.scan()) == records, name
        except CorruptRecord as error:
            for gap in log.gaps_near(error.lsn):
                log.repair(gap.lsn, intact.raw(gap.lsn, log.end_lsn, gap.next_lsn))
            assert list(opened(log.disk.copy()).scan()) == records, name


def test_a_gap_is_found_whole_from_any_of_its_records(small_records):
    log = opened(small_records.copy())
    bounds = block_bounds(log.disk.read_file(PATH))
    log.disk.damage(PATH, bounds[1], b"\xff" * (bounds[4] - bounds[1]))
    [gap] = log.gaps_near(BLOCK_BYTES)
    assert gap.next_lsn - gap.lsn > 3 * BLOCK_BYTES
    assert log.gaps_near(gap.next_lsn - 1) == [gap]


def test_a_damaged_header_costs_an_open_log_nothing(log):
    log.disk.damage(PATH, 0, bytes(32))
    assert bodies(log) == THINNED
    with pytest.raises(CorruptRecord, match="header"):
        scrub(log)
    log.rewrite(0)
    assert bodies(opened(log.disk.copy())) == THINNED


def test_a_file_with_a_damaged_header_is_not_copied_as_a_plain_one(plain):
    pack(plain, 0)
    plain.disk.damage(PATH, 0, bytes(32))
    rewrite(plain, THINNED)
    assert bodies(opened(plain.disk.copy())) == THINNED


def test_a_file_with_a_damaged_header_is_unpacked_before_a_truncation(log):
    log.disk.damage(PATH, 0, bytes(32))
    log.truncate(log.at_offset(9).lsn)
    assert bodies(opened(log.disk.copy())) == THINNED[:9]


def test_the_journal_is_not_replayed_into_a_file_with_a_damaged_header():
    disk = MemoryDisk()
    data_dir = DataDir("/data")
    log = Log.open(disk, data_dir.partition("1-0"), OPTIONS, log_id=b"i" * 16)
    log.append([Draft(1, 5, [BODIES[0]], offsets=1)])
    content = JournalContent(writes={"1-0": [Write(0, 0, bytearray(log.raw(0, 1)))]})
    pack(log, 0)
    path = layout.segment_path(log.directory, 0)
    disk.damage(path, 0, bytes(32))
    before = disk.read_file(path)
    assert replay(disk, data_dir, content) == []
    assert disk.read_file(path) == before


def test_the_scrub_finds_a_damaged_block_that_held_only_zeros():
    options = replace(OPTIONS, max_record_bytes=150_000)
    log = Log.open(MemoryDisk(), "/log", options, log_id=b"i" * 16)
    log.append([Draft(1, 5, [bytes(100_000)], offsets=1)])
    pack(log, 0)
    log.disk.flip_bit(PATH, block_bounds(log.disk.read_file(PATH))[1] + 1)
    with pytest.raises(CorruptRecord, match="block 1"):
        scrub(log)
    log.rewrite(0)
    scrub(log)


@pytest.mark.long
def test_every_crash_state_of_packing_and_truncating_is_whole(plain):
    tally = Tally()
    allowed = [BODIES, THINNED]

    def check(disk):
        assert bodies(opened(disk)) in allowed
        assert not [path for path in disk.files() if path.endswith(".tmp")]

    with Watch(plain.disk, Random(0), tally, check, None):
        rewrite(plain, THINNED, tag=4)
        allowed[0] = THINNED[:9]
        plain.truncate(plain.at_offset(9).lsn)
    assert tally.states > 20
    assert not tally.violations
    plain.append([Draft(1, 6, [b"next"])])
    assert bodies(plain) == [*THINNED[:9], b"next"]
