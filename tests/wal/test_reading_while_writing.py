"""Reads from other threads stay correct during appends."""

import pytest

from chronosdb.wal import LogOptions, OsDisk
from tests.wal.logs import concurrent_readers, drafts, open_log

OPTIONS = LogOptions(
    segment_bytes=8192,
    max_record_bytes=512,
    index_interval_bytes=256,
    disk_reserve_bytes=0,
    allocate_min_bytes=4096,
    allocate_max_bytes=4096,
    scan_bytes=512,
    open_files_max=2,
)
GROUPS = 150


@pytest.mark.long
def test_concurrent_reads_during_segment_rolls(tmp_path):
    log = open_log(OsDisk(), OPTIONS, directory=str(tmp_path))

    def read():
        end = log.synced_lsn
        offset = log.next_offset
        seen = list(log.scan(stop_lsn=end))[-40:]
        for record in seen:
            assert log.read(record.lsn) == record
            if record.offsets and record.offset < offset:
                assert log.at_offset(record.offset).lsn == record.lsn
        assert not seen or seen[-1].next_lsn == end

    with concurrent_readers(read):
        for group in range(GROUPS):
            batch = drafts(group * 4, 4, size=100)
            log.reserve(sum(d.nbytes for d in batch))
            log.append(batch)
            log.sync()
    assert len(list(log.scan())) == 4 * GROUPS
    log.close()
