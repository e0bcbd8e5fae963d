"""The watermark file, which records how far each log was synced and committed.

A log that lost its end looks like one that was never longer, so its length is recorded here too.

A value is written after the log reaches it, and is fsynced later. A crash can therefore leave it
too low but never too high, and causes no false report of data loss. For the same reason, a value is
lowered durably *before* its log is truncated on purpose.
"""

import struct
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from enum import IntEnum
from typing import Final

from chronosdb.wal import Disk, DiskFull, Log, layout
from chronosdb.wal.crc import crc32c_of
from chronosdb.wal.disk import full_disk_is_clean

#: Log id, kind, value. A checksum follows.
_CELL: Final = struct.Struct("<16sIQ")
_CELL_BYTES: Final = _CELL.size + 4
#: Stands in for the log id in cells that describe the whole node.
NODE: Final = b"\xff" * 16


class Mark(IntEnum):
    """The kinds of value in the watermark file. The enum's numbers are part of the file format."""

    SYNCED_LSN = 1
    COMMITTED_LSN = 2
    DIRECTORY = 3
    INCARNATION = 4
    RAFT_TERM = 5
    RAFT_INDEX = 6
    SYNCED_EPOCH = 7
    RAFT_ENTRY = 8
    #: The journal's records below this LSN are obsolete.
    JOURNAL_START = 9
    JOURNAL_SYNCED = 10


class Cell:
    """One integer in the watermark file. Threads may write different ones concurrently."""

    def __init__(self, file: Watermarks, key: tuple[bytes, int], position: int, value: int) -> None:
        self._file = file
        self._key = key
        self.position = position
        self.value = value

    def set(self, value: int) -> None:
        """Write a new value for this watermark to the file, without an fsync."""
        if value != self.value:
            self.value = value
            self._file.write(_encode(*self._key, value), self.position)

    def write(self) -> None:
        """Write `value`, which the caller has assigned, to the file, without an fsync."""
        self._file.write(_encode(*self._key, self.value), self.position)


class Watermarks:
    """A file that records how far each of a node's logs was fsynced and committed.

    Missing or corrupt values read as 0.
    """

    def __init__(self, disk: Disk, path: str) -> None:
        self.path = path
        self._file = disk.open(path, create=True)
        disk.fsync_dir(layout.parent(path))
        self._cells: dict[tuple[bytes, int], Cell] = {}
        self._free: list[int] = []
        self.is_dirty = False
        data = disk.read_file(path)
        self._end = len(data) - len(data) % _CELL_BYTES
        for position, key, value in _decode(data):
            if key is not None and key not in self._cells:
                self._cells[key] = Cell(self, key, position, value)
            else:
                self._free.append(position)

    @property
    def log_ids(self) -> set[bytes]:
        """The ids of the logs that have values in the watermark file."""
        return {log_id for log_id, _ in self._cells} - {NODE}

    def cell(self, log_id: bytes, kind: Mark) -> Cell:
        """Get or create the file slot that stores one watermark of a log.

        Call this only from the event loop thread.
        """
        key = log_id, kind
        if key not in self._cells:
            if not self._free:
                self._free.append(self._end)
                self._end += _CELL_BYTES
            self._cells[key] = Cell(self, key, self._free.pop(), 0)
        return self._cells[key]

    def release(self, log_id: bytes) -> None:
        """Erase the watermarks of a log that was removed from this node. Event loop only."""
        for kind in Mark:
            if (cell := self._cells.pop((log_id, kind), None)) is not None:
                self.write(bytes(_CELL_BYTES), cell.position)
                self._free.append(cell.position)

    def retain(self, log_ids: Collection[bytes]) -> None:
        """Erase the watermarks of all logs except those in `log_ids`."""
        for log_id in sorted(self.log_ids.difference(log_ids)):
            self.release(log_id)

    def write(self, data: bytes, position: int) -> None:
        """Write one watermark at a byte offset in the file. On a full disk, skip the write."""
        try:
            self._file.pwrite([data], position)
        except OSError:  # This runs in every commit, so only a failure pays for the contexts.
            with suppress(DiskFull), full_disk_is_clean("write a watermark"):
                raise
        self.is_dirty = True

    def sync(self) -> None:
        """Fsync the watermark file."""
        self.is_dirty = False
        with suppress(DiskFull), full_disk_is_clean("sync the watermarks"):
            self._file.fdatasync()


class LogWatermarks:
    """The recorded synced and committed LSNs of one replica. Methods do blocking I/O."""

    def __init__(self, file: Watermarks, log_id: bytes, high_watermark: Callable[[], int]) -> None:
        self._file = file
        self._high_watermark = high_watermark
        self.synced = file.cell(log_id, Mark.SYNCED_LSN)
        self.committed = file.cell(log_id, Mark.COMMITTED_LSN)
        self._epoch = file.cell(log_id, Mark.SYNCED_EPOCH)

    def is_ahead_of(self, last_epoch: int, end_lsn: int) -> bool:
        """Return whether the saved watermarks are ahead of the log, which indicates data loss.

        Both the end LSN and the last leader epoch are compared. An outdated copy of the log can be
        longer, but still end in an older epoch.
        """
        return end_lsn < self.synced.value or 0 < last_epoch < self._epoch.value

    def track(self, log: Log, last_epoch: int) -> None:
        """Start recording a newly opened log's end LSN after each of its fsyncs."""
        # Nothing recorded applies to a log that was replaced by an older one.
        self.lower(0 if self.is_ahead_of(last_epoch, log.end_lsn) else log.end_lsn)
        self.synced.set(log.end_lsn)
        log.on_synced = self._record_sync

    def _record_sync(self, lsn: int, epoch: int) -> None:
        self._epoch.set(epoch)
        self.synced.set(lsn)
        self.record_committed()

    @property
    def is_behind(self) -> bool:
        """Whether the replica's high watermark is ahead of the value in the watermark file."""
        return self._high_watermark() > self.committed.value

    def record_committed(self) -> None:
        """Record the replica's high watermark."""
        self.committed.set(max(self.committed.value, self._high_watermark()))

    def lower(self, lsn: int) -> None:
        """Lower the synced and committed watermarks to at most `lsn`, durably."""
        beyond = [cell for cell in (self.synced, self.committed) if cell.value > lsn]
        for cell in beyond:
            cell.set(lsn)
        if beyond:
            self._epoch.set(0)
            self._file.sync()


def read_marks(disk: Disk, path: str, log_id: bytes = NODE) -> dict[int, int]:
    """Return the watermarks of a log or the node by kind, without creating or changing the file."""
    cells = reversed(list(_decode(disk.read_file(path) if disk.exists(path) else b"")))
    return {key[1]: value for _, key, value in cells if key is not None and key[0] == log_id}


def synced_logs(disk: Disk, path: str) -> set[bytes]:
    """Return the ids of the logs that were ever synced, without creating or changing the file."""
    cells = _decode(disk.read_file(path) if disk.exists(path) else b"")
    return {key[0] for _, key, value in cells if key and key[1] == Mark.SYNCED_LSN and value}


def _decode(data: bytes) -> Iterator[tuple[int, tuple[bytes, int] | None, int]]:
    """Yield each cell's position, key and value. The key of an invalid cell is None."""
    for position in range(0, len(data) - _CELL_BYTES + 1, _CELL_BYTES):
        log_id, kind, value = _CELL.unpack_from(data, position)
        is_valid = data.startswith(_encode(log_id, kind, value), position)
        yield position, (log_id, kind) if is_valid else None, value


def _encode(log_id: bytes, kind: int, value: int) -> bytes:
    body = _CELL.pack(log_id, kind, value)
    return body + crc32c_of(body).to_bytes(4, "little")
