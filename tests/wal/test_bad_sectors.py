"""Bad sectors are detected, repaired in whole blocks, and never truncated as a torn tail."""

import errno
from dataclasses import replace
from random import Random

import pytest
from msgspec import structs

from chronosdb.wal import (
    CorruptRecord,
    LogCorrupt,
    OsDisk,
    PartialRepair,
    UnreadableTail,
    layout,
    sectors,
)
from tests.support.memory_disk import MemoryDisk
from tests.support.searching import searchable
from tests.wal.logs import DIRECTORY, SMALL, grow, one_event, open_log, records_of

pytestmark = pytest.mark.usefixtures("segment_kind")

OPTIONS = replace(SMALL, segment_bytes=15_000, scan_bytes=8192)
OLDEST = layout.segment_path(DIRECTORY, 0)


class Replica:
    """A log of two segments, and an intact copy of it."""

    def __init__(self):
        self.disk = MemoryDisk()
        self.log = open_log(self.disk, OPTIONS)
        self.records = grow(self.log, groups=35, size=200)
        self.intact = open_log(self.disk.copy(), OPTIONS)
        _, newest = self.log.segments()
        self.newest = layout.segment_path(DIRECTORY, newest.start.lsn)
        self.end = newest.nbytes + 63

    def scrub(self):
        """Return the LSN of the first corrupt record, or None."""
        lsn = 0
        try:
            while lsn < self.log.end_lsn:
                lsn = self.log.scrub(lsn, self.log.end_lsn)
        except CorruptRecord as error:
            return error.lsn
        return None

    def repair(self, lsn):
        """Repair as a node does: the record at `lsn`, and then the gaps near it."""
        was_corrupt = self._replace(lsn, lsn + 1)
        for gap in self.log.gaps_near(lsn):
            self._replace(gap.lsn, gap.next_lsn)
        return was_corrupt

    def _replace(self, lsn, stop):
        while True:
            raws = [self.intact.raw(r.lsn, 1) for r in self.records if lsn <= r.lsn < stop]
            try:
                return self.log.repair(lsn, b"".join(raws))
            except PartialRepair as needed:
                lsn = needed.start_lsn
                stop = needed.stop_lsn


@pytest.mark.parametrize("blocks", [[0], [1], [1, 2], [3], [0, 1, 2, 3]])
def test_bad_blocks_of_a_sealed_segment_are_found_and_repaired(blocks):
    replica = Replica()
    before = searchable(replica.disk.read_file(OLDEST))
    for block in blocks:
        replica.disk.break_sector(OLDEST, block * 4096)
    assert replica.repair(replica.scrub())
    replica.disk.crash()
    assert replica.disk.read_file(OLDEST) == before


def test_a_repair_may_begin_in_the_middle_of_a_bad_block():
    replica = Replica()
    replica.disk.break_sector(OLDEST, 4096)
    assert replica.repair(next(r.lsn for r in replica.records if r.lsn > 6000))
    assert replica.scrub() is None


def test_a_bad_sector_inside_a_payload_of_zeros_is_repaired(disk):
    log = open_log(disk, replace(OPTIONS, max_record_bytes=14_000))
    log.append([structs.replace(one_event(), body=[bytes(13_000)])])
    raw = log.raw(0, 1)
    disk.break_sector(OLDEST, 4096)
    assert log.repair(0, raw)
    assert log.raw(0, 1) == raw


def test_the_block_being_appended_to_is_repaired_when_the_log_closes():
    replica = Replica()
    replica.disk.break_sector(replica.newest, replica.end)
    with pytest.raises(UnreadableTail):
        replica.repair(replica.scrub())
    replica.log.close()
    assert records_of(open_log(replica.disk, OPTIONS)) == replica.records


def test_a_deferred_repair_does_not_overwrite_later_appends():
    replica = Replica()
    replica.disk.break_sector(replica.newest, replica.end)
    with pytest.raises(UnreadableTail):
        replica.repair(replica.scrub())
    replica.disk._inode(replica.newest).bad_blocks.clear()
    later = grow(replica.log, groups=1)
    replica.log.close()
    assert records_of(open_log(replica.disk, OPTIONS)) == replica.records + later


def test_a_bad_sector_at_the_end_is_not_cut_off_as_a_torn_tail():
    replica = Replica()
    replica.disk.crash()
    replica.disk.break_sector(replica.newest, replica.end)
    with pytest.raises(LogCorrupt, match=f"{replica.newest}: bad sector at byte 12288"):
        open_log(replica.disk, OPTIONS)


def test_a_bad_sector_in_a_sidecar_does_not_keep_the_log_from_opening():
    replica = Replica()
    replica.log.close()
    replica.disk.break_sector(replica.newest.replace(".log", ".idx"), 0)
    assert records_of(open_log(replica.disk, OPTIONS)) == replica.records


def test_too_many_open_files_are_not_corruption():
    replica = Replica()
    replica.disk.fail_at(1, errno.EMFILE)
    with pytest.raises(OSError, match="Too many open files"):
        replica.scrub()


def test_corruption_behind_the_page_cache_is_found_and_rewritten_from_it():
    replica = Replica()
    replica.disk._inode(OLDEST).durable[500] ^= 1
    replica.log.rewrite(replica.scrub())
    assert replica.scrub() is None


@pytest.mark.parametrize(
    ("n", "pos"), [(64, 0), (4096, 4096), (550_000, 77), (9000, 599_000), (10, 600_050), (1, 10**6)]
)
def test_uncached_reads_of_a_real_file_need_no_alignment(tmp_path, n, pos):
    data = Random(0).randbytes(600_001)
    (tmp_path / "file").write_bytes(data)
    assert OsDisk().read_uncached(str(tmp_path / "file"), n, pos) == data[pos : pos + n]


@pytest.mark.parametrize("segment_kind", ["plain"])
def test_a_repair_gives_up_on_a_segment_with_too_many_bad_sectors(monkeypatch):
    monkeypatch.setattr(sectors, "_BAD_BLOCKS_MAX", 1)
    replica = Replica()
    for block in (1, 2):
        replica.disk.break_sector(OLDEST, block * 4096)
    with pytest.raises(OSError, match="replace the disk"):
        replica.repair(replica.scrub())


def test_an_unreadable_header_vouches_for_no_copy():
    replica = Replica()
    record = replica.records[-1]
    raw = replica.intact.raw(record.lsn, 1)
    assert replica.log.had_record(record.lsn, raw)
    replica.disk.break_sector(replica.newest, replica.end - len(raw) + 1)
    assert not replica.log.had_record(record.lsn, raw)
