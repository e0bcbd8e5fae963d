"""The journal's void marks and replay. `tests/crash` checks them in all crash states."""

import errno
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DataDir, Draft, Journal, Log, LogOptions, Record, WalError
from chronosdb.wal.journal import ENTRY
from chronosdb.wal.journal_replay import read_journal, read_live, remove_journal, replay
from chronosdb.wal.layout import segment_path
from chronosdb.wal.record import HEADER_BYTES
from chronosdb.wal.segment import file_position

DATA = DataDir("/d")
DIRECTORY = DATA.partition("1-0")


class Journaled:
    """A log that commits through a journal."""

    def __init__(self) -> None:
        self.disk = disk = MemoryDisk()
        self.log = open_log(disk)
        self.journal = Journal(
            disk,
            DATA.journal,
            LogOptions(),
            0,
            on_synced=lambda _: None,
            remove=lambda _: remove_journal(disk, DATA.journal),
        )
        self.log.on_discard = partial(self.journal.void, DIRECTORY)

    def commit(self, body: bytes) -> Record:
        if not self.log.can_stage(100):
            self.log.reserve(1000)
        self.journal.reserve()
        [record] = self.journal.append(self.log, [Draft(1, 0, [body])], 0)
        self.journal.commit()
        return record


def open_log(disk: MemoryDisk) -> Log:
    return Log.open(disk, DIRECTORY, LogOptions(), log_id=bytes(16))


def bodies(disk: MemoryDisk) -> list[bytes]:
    return [bytes(record.body) for record in open_log(disk).scan()]


def after_a_power_cut(disk: MemoryDisk) -> list[bytes]:
    disk.crash()
    assert replay(disk, DATA, read_journal(disk, DATA.journal, sync=True)) == []
    return bodies(disk)


def test_a_replay_is_durable() -> None:
    one = Journaled()
    one.commit(b"a")
    one.disk.crash()
    assert bodies(one.disk.copy()) == []
    replay(one.disk, DATA, read_journal(one.disk, DATA.journal))
    assert bodies(one.disk.copy()) == [b"a"]


def test_a_power_cut_during_a_truncation_leaves_the_old_log_or_the_new() -> None:
    for n in count(1):
        one = Journaled()
        one.commit(b"kept")
        lsn = one.commit(b"discarded").lsn
        one.disk.cut_power_at(n)
        with suppress(WalError, OSError):
            one.log.truncate(lsn)
        if one.disk.armed:
            break
        assert after_a_power_cut(one.disk) in ([b"kept"], [b"kept", b"discarded"])
    assert after_a_power_cut(one.disk) == [b"kept"]


@pytest.mark.parametrize("ahead", [-1, 0, 1])
def test_a_copied_record_in_a_torn_commit_is_not_taken_for_the_journals_own(ahead: int) -> None:
    """A record at its own LSN in the journal would seem to prove that the commit was durable."""
    one = Journaled()
    copy_lsn = HEADER_BYTES + ENTRY.size + len(one.log.name)
    first = bytes(copy_lsn + ahead - HEADER_BYTES)
    one.log.append([Draft(1, 0, [first])])
    one.log.sync()
    one.commit(b"torn")
    one.disk.crash()
    one.disk.damage(segment_path(DATA.journal, 0), file_position(0, 0), bytes(4))
    assert not read_journal(one.disk, DATA.journal).damage


def test_a_record_that_would_be_copied_to_its_own_lsn_is_replayed() -> None:
    one = Journaled()
    first = bytes(ENTRY.size + len(one.log.name))
    one.log.append([Draft(1, 0, [first])])
    one.log.sync()
    one.commit(b"a")
    one.commit(b"b")
    assert after_a_power_cut(one.disk) == [first, b"a", b"b"]


def test_entries_after_a_void_mark_are_replayed() -> None:
    one = Journaled()
    one.log.truncate(one.commit(b"a long discarded record").lsn)
    one.commit(b"new")
    assert after_a_power_cut(one.disk) == [b"new"]


def test_a_trim_keeps_the_void_marks_of_the_entries_that_it_keeps() -> None:
    one = Journaled()
    one.commit(b"kept")
    start = one.journal.seal()
    one.log.truncate(one.commit(b"discarded").lsn)
    one.journal.drop_before(start)
    one.journal.forget_before(start)
    one.disk.fsync_dir(DATA.journal)
    assert after_a_power_cut(one.disk) == [b"kept"]


def test_a_new_segment_of_the_journal_takes_two_fsyncs() -> None:
    one = Journaled()
    one.commit(b"a")
    one.disk.calls.clear()
    one.journal.seal()
    assert [call for call in one.disk.calls if "sync" in call] == ["fdatasync", "fsync_dir"]
    one.commit(b"b")
    assert after_a_power_cut(one.disk) == [b"a", b"b"]


def test_a_write_back_leaves_out_the_records_of_an_unfinished_commit() -> None:
    one = Journaled()
    synced = []
    one.log.on_synced = lambda lsn, epoch: synced.append((lsn, epoch))
    end_lsn = one.commit(b"a").next_lsn
    one.journal.append(one.log, [Draft(1, 0, [b"b"], epoch=1)], 0)
    one.log.write_back()
    one.log.free_written()
    assert synced == [(end_lsn, 0)]
    assert bodies(one.disk.copy()) == [b"a"]
    assert [bytes(record.body) for record in one.log.scan()] == [b"a", b"b"]


def test_a_write_back_after_a_truncation_claims_no_discarded_record() -> None:
    one = Journaled()
    one.log.truncate(one.commit(b"discarded").lsn)
    one.log.write_back()
    assert one.log.flushed_lsn == 0


def test_an_outdated_journal_overwrites_no_record() -> None:
    one = Journaled()
    lsn = one.commit(b"old").lsn
    old = one.disk.copy()
    one.log.truncate(lsn)
    one.commit(b"new")
    one.log.write_back()
    outdated = read_journal(old, DATA.journal, 0, one.journal.nbytes)
    assert replay(one.disk, DATA, outdated) == ["1-0"]
    assert bodies(one.disk) == [b"new"]


def test_a_bad_sector_in_a_log_is_reported_as_a_loss() -> None:
    one = Journaled()
    one.commit(b"a")
    one.disk.abandon()
    one.disk.break_sector(f"{DIRECTORY}/{0:020d}.log", 100)
    assert replay(one.disk, DATA, read_journal(one.disk, DATA.journal)) == ["1-0"]


def test_a_replay_that_meets_a_full_disk_reports_no_loss_and_can_be_repeated() -> None:
    def refuse(call: str, _details: object) -> None:
        if call == "pwrite":
            raise OSError(errno.ENOSPC, "No space left on device")

    one = Journaled()
    one.commit(b"a")
    one.disk.crash()
    content = read_journal(one.disk, DATA.journal)
    one.disk.overheard = refuse
    with pytest.raises((OSError, WalError), match="space"):
        replay(one.disk, DATA, content)
    one.disk.overheard = lambda *_: None
    assert after_a_power_cut(one.disk) == [b"a"]


def test_a_live_journal_is_read_again_if_a_segment_vanishes() -> None:
    one = Journaled()
    one.commit(b"a")
    whole = read_live(one.disk, DATA)
    one.disk.fail_at(1, errno.ENOENT)
    assert read_live(one.disk, DATA) == whole
