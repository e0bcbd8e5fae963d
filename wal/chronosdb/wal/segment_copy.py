"""A copy of a sealed segment in which some records have other bodies of the same length.

Every record keeps its LSN, so the sidecar stays valid, and replicas agree on positions in the log
whether or not they have made the same change. The copy replaces the segment by one rename.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, final

from chronosdb.wal import layout
from chronosdb.wal.codec import encode_group
from chronosdb.wal.record import Draft, Point
from chronosdb.wal.segment import file_position

if TYPE_CHECKING:
    from collections.abc import Iterator

    from chronosdb.wal.disk import Disk
    from chronosdb.wal.record import Record
    from chronosdb.wal.segment import SegmentInfo

#: Each piece is synced, so that the log's own fsync never waits behind many dirty pages.
_PIECE_BYTES: Final = 2 * 1024 * 1024


@final
class SegmentCopy:
    """An unfinished copy, made by `Log.copy_segment`. All methods do blocking I/O."""

    def __init__(self, disk: Disk, directory: str, segment: SegmentInfo, cuts: int) -> None:
        self.segment = segment
        #: How often the log had been truncated or reset when the copy began.
        self.cuts = cuts
        self.target = layout.segment_path(directory, segment.start.lsn)
        self.path = self.target + layout.TEMPORARY_SUFFIX
        self._disk = disk
        self._file = disk.open(self.path, create=True)

    def fill(self) -> Iterator[None]:
        """Copy the segment's bytes, yielding between pieces. Raises OSError."""
        size = file_position(self.segment.start.lsn, self.segment.end.lsn)
        source = self._disk.open(self.target, create=False, writable=False)
        try:
            self._file.truncate(0)
            for at in range(0, size, _PIECE_BYTES):
                self._file.pwrite([source.pread(min(_PIECE_BYTES, size - at), at)], at)
                self._file.fdatasync()
                yield
        finally:
            source.close()

    def replace(self, record: Record, body: bytes) -> None:
        """Give one of the segment's records another body. Raises OSError."""
        assert len(body) == len(record.body)
        assert self.segment.start.lsn <= record.lsn < self.segment.end.lsn
        counts = record.offsets, record.positions, record.epoch
        draft = Draft(record.kind, record.ts_ms, [body], *counts)
        start = Point(record.lsn, record.offset, record.position, record.ts_ms)
        buffers, _, _ = encode_group([draft], start, record.synced_lsn)
        self._file.pwrite(buffers, file_position(self.segment.start.lsn, record.lsn))

    def finish(self) -> None:
        """Make the copy durable, for `Log.install`. Raises OSError."""
        self._file.fdatasync()

    def close(self) -> None:
        """Delete the copy unless it was installed. If that fails, the log's next open deletes it."""
        self._file.close()
        with suppress(OSError):
            self._disk.unlink(self.path)
