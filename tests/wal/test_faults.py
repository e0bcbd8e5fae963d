"""An I/O error or power cut at every disk call loses no acknowledged record (I1, I15)."""

import errno
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

import pytest

from chronosdb.wal import DiskFull, Log, LogFailed, Record
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import draft, drafts, grow, open_log, records_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Workload:
    """Appends, rolls, restarts and drops segments, tracking the acknowledged records."""

    def __init__(self, disk: MemoryDisk) -> None:
        self.disk = disk
        self.log: Log | None = None
        self.written: list[Record] = []
        """All appended records, synced or not."""
        self.acked = 0
        """The number of synced records."""
        self.kept_from = 0
        """The LSN below which records may have been dropped."""

    def run(self) -> None:
        self.log = open_log(self.disk)
        for i in range(6):
            self._group(i)
        self.log.close()
        self.log = open_log(self.disk)
        for i in range(6, 9):
            self._group(i)
        self.kept_from = self.log.segments()[1].start.lsn
        self.log.drop_before(self.kept_from)
        self._group(9)

    def _group(self, i: int) -> None:
        assert self.log is not None
        group = drafts(5 * i, 3 + i % 3, size=60)
        self.log.reserve(sum(d.nbytes for d in group))
        self.written += self.log.append(group)
        if i % 3 != 1:
            self.log.sync()
            self.acked = len(self.written)

    def check_recovered(self, disk: MemoryDisk) -> None:
        """Check that no acknowledged record is lost, none is invented, and appends work."""
        log = open_log(disk)
        assert log.start_lsn in {0, self.kept_from}
        found = [r for r in self.written if r.lsn < log.start_lsn] + records_of(log)
        assert found[: self.acked] == self.written[: self.acked]
        assert found[: len(self.written)] == self.written[: len(found)]
        grow(log, groups=1)
        stored = records_of(log)
        assert stored[:-3] == [r for r in found if r.lsn >= log.start_lsn]
        # Everything visible after recovery must be durable, despite an earlier failed sync.
        disk.crash()
        assert records_of(open_log(disk)) == stored


def every_call(
    arm: Callable[[MemoryDisk, int], None],
) -> Iterator[tuple[int, Workload, BaseException]]:
    """Run the workload with a fault at each disk call in turn."""
    for n in range(1, 10_000):
        workload = Workload(MemoryDisk())
        arm(workload.disk, n)
        try:
            workload.run()
        except (LogFailed, DiskFull, OSError) as error:
            yield n, workload, error
        if workload.disk.armed:
            return
    raise AssertionError("the workload never ends")


def test_the_workload_has_many_fault_points():
    workload = Workload(MemoryDisk())
    workload.run()
    assert len(workload.disk.calls) > 60
    assert workload.disk.calls.count("fdatasync") >= 10
    assert 0 < workload.acked <= len(workload.written)


@pytest.mark.long
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EINTR])
@pytest.mark.parametrize("power_cut", [False, True])
def test_an_error_at_any_call_loses_nothing_acknowledged(code, power_cut):
    for n, workload, _ in every_call(lambda disk, n: disk.fail_at(n, code)):
        if power_cut:
            workload.disk.crash(Random(n))
        workload.check_recovered(workload.disk)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_a_power_cut_at_any_call_loses_nothing_acknowledged(seed):
    for n, workload, _ in every_call(lambda disk, n: disk.cut_power_at(n)):
        workload.disk.crash(Random(1000 * seed + n) if seed else None)
        workload.check_recovered(workload.disk)


@pytest.mark.long
def test_a_second_power_cut_at_any_call_of_recovery_loses_nothing_either():
    for first in range(10, 60, 7):
        workload = Workload(MemoryDisk())
        workload.disk.cut_power_at(first)
        with pytest.raises((OSError, LogFailed)):
            workload.run()
        workload.disk.crash(Random(first))
        n = 0
        armed = False
        while not armed:
            disk = workload.disk.copy()
            n += 1
            disk.cut_power_at(n)
            with suppress(LogFailed, OSError):
                open_log(disk)
            armed = disk.armed
            disk.crash(Random(n))
            workload.check_recovered(disk)


def append_and_sync(log: Log) -> None:
    log.append([draft(1)])
    log.sync()


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.EINTR])
def test_after_the_first_failed_write_or_sync_nothing_is_accepted(disk, log, call, code):
    records = grow(log, groups=2)
    log.reserve(84)
    disk.fail_at(1 if call == "pwrite" else 2, code)
    with pytest.raises(LogFailed) as caught:
        append_and_sync(log)
    assert isinstance(caught.value.__cause__, OSError)
    assert caught.value.__cause__.errno == code
    assert log.failed is caught.value.__cause__
    disk.calls.clear()
    for attempt in (log.sync, lambda: log.append([draft(2)]), lambda: log.reserve(1)):
        with pytest.raises(LogFailed) as again:
            attempt()
        assert again.value.__cause__ is log.failed
    assert disk.calls == [], "the failed log accessed the disk"
    assert log.synced_lsn == records[-1].next_lsn
    assert list(log.scan(stop_lsn=log.synced_lsn)) == records
    log.close()
    assert "fdatasync" not in disk.calls


def test_a_failed_sync_is_not_retried(disk, log):
    """Like Linux, the disk model drops dirty pages after a failed fsync."""
    records = grow(log, groups=2)
    log.append([draft(1)])
    disk.fail_at(1)
    with pytest.raises(LogFailed):
        log.sync()
    with pytest.raises(LogFailed):
        log.sync()
    log.close()
    disk.crash()
    assert records_of(open_log(disk)) == records


def test_a_process_that_dies_just_after_rolling_loses_nothing_to_a_later_power_cut():
    """Recovery must sync the new segment's directory entry before acknowledging writes."""
    for n in range(1, 40):
        disk = MemoryDisk()
        log = open_log(disk)
        grow(log, groups=1, per_group=20)
        disk.fail_at(n)
        try:
            log.reserve(1000)
        except LogFailed:
            successor = open_log(disk)
            grow(successor, groups=2)
            expected = records_of(successor)
            disk.crash()
            assert records_of(open_log(disk)) == expected
        else:
            assert disk.armed
            return
    raise AssertionError("rolling never ends")


def test_a_read_error_is_not_a_torn_tail(disk, log):
    records = grow(log, groups=3)
    log.close()
    failures = 0
    for n in range(1, 100):
        disk.fail_at(n)
        try:
            again = open_log(disk)
        except OSError, LogFailed:
            failures += 1
            continue
        assert again.end_lsn == records[-1].next_lsn
    assert disk.armed
    assert failures > 5
    disk.crash()
    assert records_of(open_log(disk)) == records
