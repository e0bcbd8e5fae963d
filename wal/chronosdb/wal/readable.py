"""The read-only interface of a log, safe to use while another thread writes."""

from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.codec import is_header_of
from chronosdb.wal.errors import CorruptRecord, OutOfRange, UnreadableRecord
from chronosdb.wal.record import HEADER_BYTES
from chronosdb.wal.segment import SegmentInfo, file_position

if TYPE_CHECKING:
    from collections.abc import Iterator

    from chronosdb.wal.log_reader import LogReader
    from chronosdb.wal.record import Point, Record
    from chronosdb.wal.segment_reader import Gap
    from chronosdb.wal.view import View


class ReadableLog:
    """Read access to a log's bounds and records."""

    def __init__(self, reader: LogReader) -> None:
        self._reader = reader
        self.disk = reader.disk
        self.directory = reader.directory
        self.name = layout.base_name(reader.directory).encode()
        """The last component of the directory's path."""
        self.options = reader.options
        self._show(reader.view)

    def _show(self, view: View) -> None:
        """Switch readers to a new end of the log. New records must be in the index already."""
        self._reader.view = view
        tail = view.tail
        #: The LSN, the event offset and the delivery position of the next record.
        self.end_lsn = tail.lsn
        self.next_offset = tail.offset
        self.next_position = tail.position
        #: The time of the last record; 0 in an empty log.
        self.last_ts_ms = tail.ts_ms

    @property
    def last_base_lsn(self) -> int:
        """The LSN at which the last segment begins."""
        return self._reader.view.segments[-1].start.lsn

    @property
    def corruption(self) -> CorruptRecord | None:
        """The latest corruption found by a read, until `clear_corruption` is called."""
        return self._reader.corruption

    def explain_corruption(self, advice: str) -> None:
        """End the message of each CorruptRecord that a read raises with some sentences."""
        self._reader.advice = f". {advice}"

    def clear_corruption(self) -> None:
        """Forget the corruption that a read last found."""
        self._reader.corruption = None

    @property
    def suspect_lsn(self) -> int | None:
        """The LSN at which a read last failed, until a scrub or a repair leaves it intact."""
        lsn = self._reader.suspect_lsn
        return lsn if lsn is not None and self.start_lsn <= lsn < self.end_lsn else None

    @property
    def start_lsn(self) -> int:
        """LSN of the oldest record."""
        return self._reader.start.lsn

    @property
    def start_offset(self) -> int:
        """The event offset at the start of the log."""
        return self._reader.start.offset

    def segments(self) -> list[SegmentInfo]:
        """Return all segments, oldest first. There is at least one."""
        view = self._reader.view
        return [SegmentInfo(segment.start, view.end(i)) for i, segment in enumerate(view.segments)]

    def release_files(self) -> None:
        """Close the files cached for reading; later reads reopen them. Safe at any time.

        An idle log then holds no descriptor, which matters with thousands of logs.
        """
        self._reader.release_files()

    def read(self, lsn: int) -> Record:
        """Return the record at `lsn`, with its checksum verified.

        Raises:
            OutOfRange: `lsn` is outside the log.
            CorruptRecord: no valid record begins at `lsn`.
        """
        return self._reader.read(lsn)

    def raw(self, lsn: int, max_bytes: int, stop_lsn: int | None = None) -> bytes:
        """Read and verify whole records from `lsn` on; return them encoded, for replication.

        The result comes from one segment and is limited to `max_bytes`, but holds at least one
        record unless `lsn` equals `stop_lsn`. `stop_lsn` must be a record boundary and defaults to
        the end of the log.

        Raises:
            OutOfRange: the log does not hold the whole range.
            CorruptRecord: the record at `lsn` is corrupt, or none begins there.
        """
        return self._reader.raw(lsn, max_bytes, stop_lsn)

    def unchecked(self, n: int, lsn: int) -> bytes:
        """Read `n` bytes of one segment at `lsn`. The caller must verify them.

        Raises:
            OutOfRange: the log does not hold the whole range.
            UnreadableRecord: the disk cannot be read there.
        """
        return self._reader.unchecked(n, lsn)

    def point(self, lsn: int) -> Point:
        """Return the log's event counters and timestamp as of the record boundary `lsn`.

        Raises:
            OutOfRange: `lsn` is outside the log.
            CorruptRecord: `lsn` is not a boundary after valid records.
        """
        return self._reader.point(lsn)

    def epoch_before(self, lsn: int) -> int:
        """Return the epoch of the record that ends at `lsn`, or 0 at the start of the log.

        The record that begins at `lsn` may be corrupt.

        Raises:
            OutOfRange: `lsn` is outside the log.
            CorruptRecord: no valid record ends at `lsn`.
        """
        return self._reader.epoch_before(lsn)

    def boundary_near(self, lsn: int) -> int:
        """Return a record boundary at or shortly before `lsn`, or the start of the log."""
        return self._reader.boundary_near(lsn)

    def skip_corrupt(self, lsn: int) -> int:
        """Return the LSN of the first valid record after `lsn`, or the end of its segment.

        Raises:
            OutOfRange: `lsn` is outside the log.
        """
        view = self._reader.view
        try:
            items = self._reader.repair_region(lsn, end_is_lost=False).items
            return next(item.next_lsn for item in items if item.next_lsn > lsn)
        except UnreadableRecord, OSError:  # the rest of the file is unreadable
            return view.end(view.at(lsn)).lsn

    def gaps_near(self, lsn: int) -> list[Gap]:
        """Return the corrupt ranges around `lsn` in its segment, in their order.

        One fault in a packed block can spoil records anywhere in it. On each side, the search
        therefore goes on until it has passed a block's worth of valid records.

        Raises:
            OutOfRange: `lsn` is outside the log.
            OSError, UnreadableRecord: the segment cannot be read now.
        """
        return self._reader.gaps_near(lsn)

    def had_record(self, lsn: int, raw: bytes) -> bool:
        """Tell whether the header of the corrupt record at `lsn` shows that `raw` is a copy of it."""
        try:
            region = self._reader.repair_region(lsn, end_is_lost=True)
            header = region.sectors.pread(HEADER_BYTES, file_position(region.start.lsn, lsn))
        except CorruptRecord, OutOfRange, OSError:
            return False
        return is_header_of(header, raw)

    def valid_records_after(self, lsn: int) -> Iterator[Record]:
        """Yield the valid records between the corruption at `lsn` and the end of its segment.

        Raises:
            OutOfRange: `lsn` is outside the log.
        """
        return self._reader.valid_records_after(lsn)

    def scan(
        self, start_lsn: int | None = None, stop_lsn: int | None = None, *, read_bytes: int = 0
    ) -> Iterator[Record]:
        """Yield the records from `start_lsn` to `stop_lsn`; by default, all present at the call.

        `read_bytes` overrides the `scan_bytes` option, for scans that may stop early.

        Raises:
            OutOfRange: the log does not hold the whole range.
            CorruptRecord: while iterating, at the first corrupt record.
        """
        return self._reader.scan(start_lsn, stop_lsn, read_bytes)

    def at_offset(self, offset: int) -> Record:
        """Return the record that contains an event offset.

        Raises:
            OutOfRange: the offset is outside the log.
            CorruptRecord: the record, or one scanned to reach it, is corrupt.
        """
        return self._reader.at_offset(offset)

    def at_position(self, position: int) -> Record:
        """Return the record that contains a delivery position (a fired event's number).

        Raises OutOfRange or CorruptRecord.
        """
        return self._reader.at_position(position)

    def at_time(self, ts_ms: int) -> Record:
        """Return the first record at or after `ts_ms`; raises OutOfRange or CorruptRecord."""
        return self._reader.at_time(ts_ms)
