"""Replacing a segment with a copy in which some records have other bodies."""

from contextlib import closing
from random import Random

import pytest

from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DiskFull, Draft, LevelKV, Log, LogOptions, OutOfRange, segment_copy
from tests.crash.watch import Tally, Watch

OPTIONS = LogOptions(segment_bytes=3000, max_record_bytes=1000, disk_reserve_bytes=0)
BODIES = [b"record %02d " % n * 20 for n in range(16)]


def opened(disk):
    return Log.open(disk, "/log", OPTIONS, log_id=b"i" * 16)


@pytest.fixture
def log():
    log = opened(MemoryDisk())
    for body in BODIES:
        log.append([Draft(1, 5, [body], offsets=1)])
    log.sync()
    return log


def bodies(log):
    return [bytes(record.body) for record in log.scan()]


def blanked(log, offset):
    """Return a finished copy of the segment with the record at `offset`, in which that is zeros."""
    record = log.at_offset(offset)
    copy = log.copy_segment(max(s.start.lsn for s in log.segments() if s.start.lsn <= record.lsn))
    list(copy.build([(record, bytes(len(record.body)))]))
    return copy


@pytest.mark.long
@pytest.mark.parametrize("offset", [0, 15], ids=["sealed", "open"])
def test_every_crash_state_has_the_old_or_the_new_segment(log, offset):
    new = [bytes(len(b)) if n == offset else b for n, b in enumerate(BODIES)]
    tally = Tally()
    allowed = [BODIES, new]

    def check(disk):
        assert bodies(opened(disk))[:16] in allowed
        assert not [path for path in disk.files() if path.endswith(".tmp")]

    with Watch(log.disk, Random(0), tally, check, None):
        copy = blanked(log, offset)
        log.append([Draft(1, 6, [b"meanwhile"])])
        log.install(copy)
        allowed.remove(BODIES)
        copy.close()
    assert tally.states > 10
    assert not tally.violations
    assert bodies(log) == [*new, b"meanwhile"]


@pytest.mark.parametrize("change", ["truncate", "drop_before"])
def test_a_copy_of_a_segment_that_has_changed_is_refused(log, change):
    copy = blanked(log, 0)
    getattr(log, change)(log.at_offset(2 if change == "truncate" else 15).lsn)
    with pytest.raises(OutOfRange):
        log.install(copy)
    copy.close()
    assert set(bodies(log)) < set(BODIES)


def test_a_copy_that_would_not_fit_is_not_begun(log):
    log.disk.capacity = log.disk.used_bytes + 100
    with pytest.raises(DiskFull):
        log.copy_segment(0)


@pytest.mark.parametrize("reopen", [False, True])
def test_compacting_the_views_removes_a_key_s_earlier_values(tmp_path, reopen):
    store = LevelKV.open_or_rebuild(str(tmp_path / "views"))
    for value in (b"the secret", b"empty"):
        store.write([(b"p/key", value)])
        if reopen:
            store.close()
            store = LevelKV.open_or_rebuild(str(tmp_path / "views"))
    store.namespaced(b"p/").compact(b"ke", b"key\0")
    assert store.get(b"p/key") == b"empty"
    assert not [file for file in (tmp_path / "views").iterdir() if b"secret" in file.read_bytes()]
    store.close()


def test_a_copy_ends_when_the_disk_fills_up(log, monkeypatch):
    with closing(log.copy_segment(0)) as copy:
        monkeypatch.setattr(copy, "_spendable", lambda: -1)
        with pytest.raises(DiskFull):
            list(copy.build([]))
    assert not log.disk.exists(copy.path)
    assert bodies(log) == BODIES


def test_a_segment_that_ends_early_is_not_copied(log):
    with closing(log.copy_segment(0)) as copy:
        log.disk.resize(copy.target, 500)
        with pytest.raises(OSError, match="ends early"):
            list(copy.build([]))


def test_a_large_copy_is_synced_piece_by_piece(log, monkeypatch):
    monkeypatch.setattr(segment_copy, "_STEP_BYTES", 500)
    monkeypatch.setattr(segment_copy, "_PIECE_BYTES", 1)
    with closing(log.copy_segment(0)) as copy:
        assert {log.disk.is_durable(copy.path) for _ in copy.build([])} == {True}
