"""Torn tail or corruption: the decision table, and real logs for its rows."""

from itertools import product

import pytest

from chronosdb.wal import Log, LogCorrupt, Recovery
from chronosdb.wal.recovery import VERDICTS, Ending, TailContent, Verdict
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import DIRECTORY, LOG_ID, SMALL, grow, one_event, open_log, records_of

pytestmark = pytest.mark.usefixtures("segment_kind")

PATH = f"{DIRECTORY}/{0:020d}.log"


def test_the_table_has_exactly_one_row_for_every_case():
    assert set(VERDICTS) == set(product((False, True), TailContent))


@pytest.mark.parametrize("content", list(TailContent))
def test_known_durable_data_is_never_truncated(content):
    assert VERDICTS[True, content] is Verdict.CORRUPT


@pytest.mark.parametrize(
    ("content", "verdict"),
    [
        (TailContent.NOTHING, Verdict.CLEAN),
        (TailContent.GARBAGE, Verdict.TORN),
        (TailContent.UNSYNCED, Verdict.TORN),
        (TailContent.WITNESS, Verdict.CORRUPT),
        (TailContent.MISMATCH, Verdict.CORRUPT),
    ],
)
def test_tail_content_decides_when_durability_is_unknown(content, verdict):
    assert VERDICTS[False, content] is verdict


def test_a_log_may_end_exactly_at_its_durable_lsn():
    ending = Ending(100, TailContent.NOTHING, 100, "the file ends")
    assert ending.verdict(100) is Verdict.CLEAN
    assert ending.corruption(100) is None
    assert ending.verdict(101) is Verdict.CORRUPT
    assert ending.corruption(101) == (
        "at lsn 100: the file ends; followed by nothing: the file ends, or only zeros follow; "
        "the log was durable up to lsn 101"
    )


def test_recovery_report_text():
    clean = Recovery("/log", 2, 0, 500, 17, ())
    assert str(clean) == "log /log: 2 segments, lsn 0 to 500, 17 torn bytes at its end"
    damaged = str(Recovery("/log", 2, 0, 500, 0, ("at lsn 500: bad",)))
    assert "DAMAGED, nothing was changed:\n  at lsn 500: bad\n" in damaged


@pytest.fixture
def log(disk: MemoryDisk) -> Log:
    """Three synced groups of one record each; 84 bytes a record."""
    log = open_log(disk)
    grow(log, groups=3, per_group=1)
    return log


def test_preallocated_zeros_are_a_clean_end(disk, log):
    records = records_of(log)
    disk.crash()
    again = open_log(disk)
    assert again.recovery.torn_bytes == 0
    assert records_of(again) == records
    assert again.synced_lsn == again.end_lsn


def test_trailing_garbage_is_a_torn_tail(disk, log):
    end = log.end_lsn
    disk.crash()
    disk.resize(PATH, 64 + end + 100)
    disk.damage(PATH, 64 + end + 10, b"rubbish")
    again = open_log(disk)
    assert again.end_lsn == end
    assert again.recovery.torn_bytes == 17
    assert disk.size(PATH) == 64 + end
    again.close()
    assert open_log(disk).recovery.torn_bytes == 0


def test_torn_although_later_records_of_the_group_survived(disk, log):
    """Sectors persist in any order, so a later record of the same group proves nothing."""
    grow(log, groups=1, per_group=3)
    first = records_of(log)[3]
    disk.crash()
    disk.damage(PATH, 64 + first.lsn, bytes(30))
    again = open_log(disk)
    assert again.end_lsn == first.lsn
    assert again.recovery.torn_bytes == 3 * 84


def test_torn_when_two_groups_were_written_between_two_syncs(disk, log):
    end = log.end_lsn
    first = log.append([one_event()])
    log.append([one_event()])
    log.sync()
    disk.crash()
    disk.damage(PATH, 64 + first[0].lsn + 70, b"\xff")
    assert open_log(disk).end_lsn == end


def test_corrupt_if_a_later_group_proves_durability(disk, log):
    records = records_of(log)
    disk.crash()
    disk.damage(PATH, 64 + records[1].lsn + 70, b"\xff")
    before = disk.read_file(PATH)
    with pytest.raises(LogCorrupt, match="at lsn 84: the checksum does not match") as caught:
        open_log(disk)
    assert TailContent.WITNESS.value in caught.value.recovery.corruption[0]
    assert disk.read_file(PATH) == before


def test_corrupt_even_if_the_record_is_zeroed(disk, log):
    records = records_of(log)
    disk.crash()
    disk.damage(PATH, 64 + records[1].lsn, bytes(84))
    with pytest.raises(LogCorrupt, match="header is empty"):
        open_log(disk)


def test_corrupt_if_the_caller_knows_the_record_was_durable(disk, log):
    last = records_of(log)[-1]
    disk.crash()
    disk.damage(PATH, 64 + last.lsn + 70, b"\xff")
    with pytest.raises(LogCorrupt, match=f"durable up to lsn {last.next_lsn}"):
        open_log(disk, durable_lsn=last.next_lsn)
    assert open_log(disk).end_lsn == last.lsn


def test_corrupt_if_a_clean_close_proves_durability(disk, log):
    last = records_of(log)[-1]
    log.close()
    disk.damage(PATH, 64 + last.lsn + 70, b"\xff")
    with pytest.raises(LogCorrupt, match=f"durable up to lsn {last.next_lsn}"):
        open_log(disk)


def test_corrupt_if_the_file_shrank(disk, log):
    end = log.end_lsn
    log.close()
    disk.resize(PATH, 64 + end - 1)
    with pytest.raises(LogCorrupt, match="only 83 bytes are left"):
        open_log(disk)


def test_corrupt_if_a_valid_record_does_not_continue_the_log(disk, log):
    records = records_of(log)
    image = disk.read_file(PATH)
    other = MemoryDisk()
    foreign = open_log(other)
    foreign.append([one_event(offsets=5) for _ in range(3)])
    foreign.sync()
    wrong = other.read_file(PATH)[64 + 84 : 64 + 168]
    disk.crash()
    assert len(wrong) == records[1].next_lsn - records[1].lsn
    assert wrong != image[64 + 84 : 64 + 168]
    disk.damage(PATH, 64 + 84, wrong)
    with pytest.raises(LogCorrupt, match="offset is 5, expected"):
        open_log(disk)


def test_a_corrupt_log_opens_read_only_with_its_valid_prefix(disk, log):
    records = records_of(log)
    disk.crash()
    disk.damage(PATH, 64 + records[1].lsn + 70, b"\xff")
    before = disk.copy()
    again = open_log(disk, writable=False)
    assert again.recovery.corruption
    assert records_of(again) == records[:1]
    again.close()
    assert disk.listdir(DIRECTORY) == before.listdir(DIRECTORY)
    assert disk.read_file(PATH) == before.read_file(PATH)


def test_a_quick_opening_finds_corruption_where_its_check_begins(disk):
    log = open_log(disk)
    records = grow(log, groups=6)
    log.close()
    disk.damage(f"{DIRECTORY}/{0:020d}.log", 64 + records[5].lsn, b"\xff" * 8 * 84)
    with pytest.raises(LogCorrupt):
        Log.open(disk, DIRECTORY, SMALL, log_id=LOG_ID, quick=True)
