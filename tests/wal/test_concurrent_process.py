"""A reader in another process may miss concurrent appends, but never reports corruption."""

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from chronosdb.wal import verify
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import DIRECTORY, SMALL, grow, open_log, records_of

if TYPE_CHECKING:
    from chronosdb.wal import Log

# Large preallocations, as in a busy log.
AHEAD = replace(SMALL, segment_bytes=4096, allocate_min_bytes=2048, allocate_max_bytes=2048)


class BusyWriter:
    """Appends and syncs a group before each of the next `groups` disk reads."""

    def __init__(self, disk: MemoryDisk, log: Log, groups: int) -> None:
        self._log = log
        self._left = groups
        self._writing = False
        disk.overheard = self._on_disk_call

    def _on_disk_call(self, call: str, _details: tuple[object, ...]) -> None:
        if call == "pread" and self._left and not self._writing:
            self._writing = True
            grow(self._log, groups=1)
            self._left -= 1
            self._writing = False


@pytest.mark.parametrize("before", [0, 2, 6, 20])
@pytest.mark.parametrize("meanwhile", range(1, 12))
def test_concurrent_appends_and_rolls_are_not_corruption(before, meanwhile):
    for operation in ("verify", "open"):
        disk = MemoryDisk()
        log = open_log(disk, AHEAD)
        grow(log, groups=before)
        BusyWriter(disk, log, groups=meanwhile)
        if operation == "verify":
            report = verify(disk, DIRECTORY)
            assert report.ok, str(report)
            assert report.records >= 3 * before
        else:
            other = open_log(disk, writable=False)
            assert other.recovery.corruption == ()
            assert len(records_of(other)) >= 3 * before
