"""Lock-free log reads: by LSN, sequentially, and by offset, position or time.

The writer publishes an immutable snapshot of the segment list (`View`) with one atomic assignment,
and each read uses a single snapshot. Reading a range that was concurrently deleted raises
OutOfRange. A lookup that fails during a truncation is retried on the new snapshot. Readers never
write files, and share only two thread-safe caches. An evicted file closes after its last read.
"""

import weakref
from bisect import bisect_right
from contextlib import suppress
from errno import EMFILE, ENFILE
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.copying import read_whole_records
from chronosdb.wal.errors import CorruptRecord, LogClosed, OutOfFiles, OutOfRange, UnreadableRecord
from chronosdb.wal.index import Column, SparseIndex
from chronosdb.wal.packed import BLOCK_BYTES, Packing, as_plain, read_packing
from chronosdb.wal.repair import RepairRegion
from chronosdb.wal.sectors import SectorReader
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES, file_position
from chronosdb.wal.segment_reader import Gap, SegmentReader
from chronosdb.wal.sidecar import read_sidecar
from chronosdb.wal.view import Segment, View

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from chronosdb.wal.disk import Disk, File
    from chronosdb.wal.options import LogOptions
    from chronosdb.wal.record import Point, Record

# One read of this size holds most single events whole; a larger record costs a second read.
_READ_BYTES = 4096
# Limit on rebuilt indexes waiting to be stored. The index of a 512 MB segment takes 4 MB.
_REBUILT_MAX = 16


class LogReader:
    """The read path of one log. `ReadableLog` documents the public operations."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        view: View,
        options: LogOptions,
    ) -> None:
        self.disk = disk
        self.directory = directory
        self.options = options
        self._closed = False
        # Whether a segment may be packed. Otherwise, opening a file need not read its header.
        self.may_be_packed = False
        # The packed segments by base LSN, and maybe some that were deleted. Replaced whole.
        self.packed: dict[int, Packing] = {}
        self.close_files()
        # Invariant: replaced whole, and only by the writer.
        self.view = view
        # Records at the end of the log that its file does not hold yet: the segment's base LSN,
        # their file position, and their bytes. Invariant: only extended, or replaced whole.
        self.staged: tuple[int, int, bytearray] | None = None
        # The latest read failure. Set by any thread, cleared after repair.
        self.corruption: CorruptRecord | None = None
        # The LSN of that failure, kept until the record there is found intact or is replaced.
        self.suspect_lsn: int | None = None
        # Follows the file in the message of such a failure.
        self.advice = ""
        # Rebuilt indexes, keyed by (truncation count, segment start, segment end).
        self._rebuilt: dict[tuple[int, Point, Point], SparseIndex] = {}

    @property
    def start(self) -> Point:
        """The start of the oldest record."""
        return self.view.segments[0].start

    @property
    def tail(self) -> Point:
        """The end of the log, just after its newest record."""
        return self.view.tail

    def add_segment(self, segment: Segment) -> None:
        """Add a new last segment. The previous segment's index is then read from disk, or rebuilt."""
        *older, sealed = self.view.segments
        assert segment.start == self.tail
        self.view = View((*older, Segment(sealed.start, None), segment), self.tail, self.view.cuts)

    def begin_at(self, i: int) -> None:
        """Hide the oldest `i` segments from readers, so that their files can be removed."""
        self.view = View(self.view.segments[i:], self.tail, self.view.cuts)

    def view_up_to(self, lsn: int) -> View:
        """Return the segment list and log end that a truncation at `lsn` would leave.

        Raises:
            OutOfRange: `lsn` is outside the log.
            CorruptRecord: `lsn` is not a boundary after valid records.
        """
        view = self.view
        tail = self._find_in_view(lambda view: self._point(view, lsn))
        i = view.at(lsn)
        last = Segment(view.segments[i].start, self._index(view, i).below(lsn))
        return View((*view.segments[:i], last), tail, view.cuts + 1)

    def close_files(self) -> None:
        """Drop the cached open files and indexes. Each file closes when its last read ends.

        New caches are created, so a load that is still running can only add to the old ones. Its
        result could be stale, because a new file may reuse an old name.
        """
        cached = lru_cache(self.options.open_files_max)
        reader = weakref.proxy(self)
        self._file = cached(partial(LogReader._open_file, reader))
        self._sealed_index = cached(partial(LogReader._load_index, reader))

    def release_files(self) -> None:
        """Close cached files once their reads finish, but keep the cached indexes."""
        self._file.cache_clear()

    def read(self, lsn: int) -> Record:
        return self._find_in_view(lambda view: self._read(view, lsn))

    def point(self, lsn: int) -> Point:
        return self._find_in_view(lambda view: self._point(view, lsn))

    def epoch_before(self, lsn: int) -> int:
        view = self.view
        self._checked_stop(view, lsn, None)
        before = self._before(view, lsn)
        return 0 if before is None else before.epoch

    def last(self) -> Record | None:
        """Return the newest record, or None if the log is empty. May raise CorruptRecord."""
        return self._find_in_view(lambda view: self._before(view, view.tail.lsn))

    def raw(self, lsn: int, max_bytes: int, stop_lsn: int | None) -> bytes:
        if (staged := self.staged) is not None and stop_lsn is None:
            base_lsn, at, data = staged
            start, stop = lsn - base_lsn + SEGMENT_HEADER_BYTES - at, len(data)
            # These bytes never left the memory, so they need no verification.
            if 0 <= start < stop <= start + max_bytes:
                return bytes(data[start:stop])
        return self._find_in_view(lambda view: self._raw(view, lsn, max_bytes, stop_lsn))

    def unchecked(self, n: int, lsn: int) -> bytes:
        view = self.view
        self._checked_stop(view, lsn, lsn + n)
        base_lsn = view.segments[view.at(lsn)].start.lsn
        return self._pread(base_lsn, n, file_position(base_lsn, lsn))

    def scan(
        self, start_lsn: int | None, stop_lsn: int | None, read_bytes: int = 0
    ) -> Iterator[Record]:
        view = self.view
        start = self.start.lsn if start_lsn is None else start_lsn
        stop = self._checked_stop(view, start, stop_lsn)
        return self._scan_unless_cut(view, start, stop, read_bytes or self.options.scan_bytes)

    def walk(self, lsn: int, *, end_is_lost: bool) -> Iterator[Record | Gap]:
        view = self.view
        chunk = self.options.scan_bytes
        for i in range(view.at(lsn), len(view.segments)):
            base_lsn = view.segments[i].start.lsn
            reader = self._segment_reader(view.segments[i])
            stop = written_end = view.end(i).lsn
            if end_is_lost and i == len(view.segments) - 1:
                stop = self._file_end(base_lsn)
                written_end = reader.written_end(base_lsn, stop, chunk)
            items = reader.walk(max(lsn, base_lsn), stop, chunk)
            yield from (item for item in items if item.lsn < written_end)

    def at_offset(self, offset: int) -> Record:
        return self._find_in_view(lambda view: self._at_offset(view, offset))

    def at_position(self, position: int) -> Record:
        return self._find_in_view(lambda view: self._at_position(view, position))

    def at_time(self, ts_ms: int) -> Record:
        return self._find_in_view(lambda view: self._at_time(view, ts_ms))

    def repair_region(self, lsn: int, *, end_is_lost: bool) -> RepairRegion:
        """Return the valid records and corrupt ranges around `lsn`, to validate a repair.

        Set `end_is_lost` if corruption hides where the log really ends. The last segment is then
        searched to the end of its file.

        Raises:
            OutOfRange: `lsn` is outside the log.
        """
        view = self.view
        i = view.at(lsn)
        start, end = view.segments[i].start, view.end(i)
        stop = end.lsn
        if end_is_lost and i == len(view.segments) - 1:
            stop = self._file_end(start.lsn)
        if not start.lsn <= lsn < stop:
            raise OutOfRange(
                f"lsn {lsn} is outside the log, which spans {self.start.lsn} to {stop}"
            )
        sectors = self._with_file(start.lsn, lsn, lambda file: SectorReader(file, start.lsn))
        floor = self._indexed_before(view, i, lsn)
        while floor > start.lsn and sectors.is_bad(file_position(start.lsn, floor)):
            floor = self._indexed_before(view, i, floor)
        items = SegmentReader(sectors.pread, start.lsn).walk(floor, stop, self.options.scan_bytes)
        return RepairRegion(
            start,
            stop,
            sectors,
            start if floor == start.lsn else None,
            items,
            end if stop == end.lsn else None,
        )

    def gaps_near(self, lsn: int) -> list[Gap]:
        view = self.view
        base_lsn = view.segments[max(view.at(lsn), 0)].start.lsn
        reach = BLOCK_BYTES
        while True:
            start = min(max(base_lsn, lsn - reach), lsn)
            gaps: list[Gap] = []
            stop = lsn + BLOCK_BYTES
            for item in self.repair_region(start, end_is_lost=False).items:
                if item.lsn > stop:
                    break
                if isinstance(item, Gap):
                    gaps.append(item)
                    stop = max(stop, item.next_lsn + BLOCK_BYTES)
            if not gaps or start == base_lsn or gaps[0].lsn >= start + BLOCK_BYTES:
                return [gap for gap in gaps if not self._is_readable(view, gap.lsn)]
            reach *= 2

    def _is_readable(self, view: View, lsn: int) -> bool:
        """Tell whether a record can be read, as a staged one can although its file lacks it."""
        try:
            self._read(view, lsn)
        except CorruptRecord:
            return False
        return True

    def note_intact(self, lsn: int, stop_lsn: int) -> None:
        """Forget a failed read in a range that has just been verified or replaced."""
        if (suspect_lsn := self.suspect_lsn) is not None and lsn <= suspect_lsn < stop_lsn:
            self.suspect_lsn = None

    def boundary_near(self, lsn: int) -> int:
        view = self.view
        return self._indexed_before(view, max(view.at(lsn), 0), lsn + 1)

    def _indexed_before(self, view: View, i: int, lsn: int) -> int:
        try:
            return self._index(view, i).last_before(lsn)
        except CorruptRecord:  # a missing sidecar cannot be rebuilt from corrupt records
            return view.segments[i].start.lsn

    def valid_records_after(self, lsn: int) -> Iterator[Record]:
        items = self.repair_region(lsn, end_is_lost=True).items
        return (item for item in items if item.lsn > lsn and not isinstance(item, Gap))

    def rebuilt_sidecars(self) -> Iterator[tuple[Point, Point, SparseIndex]]:
        """Hand over the segment indexes that readers had to rebuild, so the writer can save them.

        Each item is (segment start, segment end, index) and is yielded only once. An index is
        skipped if the log was truncated or the segment deleted in the meantime.
        """
        view = self.view
        while self._rebuilt:
            (cuts, start, end), index = self._rebuilt.popitem()
            i = view.at(start.lsn)
            if (cuts, start, end) == (view.cuts, view.segments[i].start, view.end(i)):
                yield start, end, index

    def close(self) -> None:
        """Close all files and reject further reads."""
        self._closed = True
        self.close_files()

    def _find_in_view[Found](self, find: Callable[[View], Found]) -> Found:
        """Run a lookup on the current snapshot of the log's segment list.

        If the lookup fails while the log is being truncated, retry with a new snapshot.
        """
        while True:
            view = self.view
            try:
                return find(view)
            except CorruptRecord as corruption:
                if self.view.cuts == view.cuts:
                    self._note_corruption(view, corruption)
                    raise

    def _scan_unless_cut(self, view: View, start: int, stop: int, chunk: int) -> Iterator[Record]:
        try:
            yield from self._scan(view, start, stop, chunk)
        except CorruptRecord as corruption:
            if self.view.cuts == view.cuts:
                self._note_corruption(view, corruption)
                raise
            raise OutOfRange(
                f"lsn {corruption.lsn} was removed by a concurrent truncation"
            ) from None

    def _note_corruption(self, view: View, error: CorruptRecord) -> None:
        base_lsn = view.segments[max(0, view.at(error.lsn))].start.lsn
        error.context = f", in {layout.segment_path(self.directory, base_lsn)}{self.advice}"
        self.corruption = error
        self.suspect_lsn = error.lsn

    def _file_end(self, base_lsn: int) -> int:
        nbytes = self._with_file(base_lsn, base_lsn, lambda file: file.size())
        return base_lsn + nbytes - SEGMENT_HEADER_BYTES

    def _checked_stop(self, view: View, start: int, stop_lsn: int | None) -> int:
        stop = view.tail.lsn if stop_lsn is None else stop_lsn
        if not self.start.lsn <= start <= stop <= view.tail.lsn:
            raise OutOfRange(
                f"lsn {start} to {stop} is outside the log, which spans {self.start.lsn} to "
                f"{view.tail.lsn}"
            )
        return stop

    def _read(self, view: View, lsn: int) -> Record:
        if not self.start.lsn <= lsn < view.tail.lsn:
            raise OutOfRange(
                f"lsn {lsn} is outside the log, which spans {self.start.lsn} to {view.tail.lsn}"
            )
        i = view.at(lsn)
        return self._segment_reader(view.segments[i]).read(lsn, view.end(i).lsn, _READ_BYTES)

    def _point(self, view: View, lsn: int) -> Point:
        if lsn == view.tail.lsn:
            return view.tail
        self._checked_stop(view, lsn, None)
        segment = view.segments[view.at(lsn)]
        if lsn == segment.start.lsn:
            return segment.start
        record = self._before(view, lsn)
        assert record is not None
        return record.end

    def _before(self, view: View, lsn: int) -> Record | None:
        """Return the record that ends at `lsn`, or None at the start of the log."""
        found = None
        i = view.at(lsn - 1)
        if i >= 0:
            start = self._index(view, i).last_before(lsn)
            for found in self._scan(view, start, lsn, _READ_BYTES):  # noqa: B007 - the last one
                pass
        return found

    def _raw(self, view: View, lsn: int, max_bytes: int, stop_lsn: int | None) -> bytes:
        stop = self._checked_stop(view, lsn, stop_lsn)
        if lsn == stop:
            return b""
        i = view.at(lsn)
        base_lsn = view.segments[i].start.lsn
        pos = file_position(base_lsn, lsn)
        stop = min(stop, view.end(i).lsn)
        return read_whole_records(lambda n: self._pread(base_lsn, n, pos), lsn, stop, max_bytes)

    def _at_offset(self, view: View, offset: int) -> Record:
        tail = view.tail
        if not self.start.offset <= offset < tail.offset:
            raise OutOfRange(
                f"offset {offset} is outside the log, which spans {self.start.offset} to "
                f"{tail.offset}"
            )
        return self._find(
            view, "offset", offset, lambda record: record.offset + record.offsets > offset
        )

    def _at_position(self, view: View, position: int) -> Record:
        tail = view.tail
        if not self.start.position <= position < tail.position:
            raise OutOfRange(
                f"delivery position {position} is outside the log, which spans "
                f"{self.start.position} to {tail.position}"
            )
        return self._find(
            view,
            "position",
            position,
            lambda record: record.position + record.positions > position,
        )

    def _at_time(self, view: View, ts_ms: int) -> Record:
        tail = view.tail
        if ts_ms > tail.ts_ms or tail.lsn == self.start.lsn:
            raise OutOfRange(f"the log has no record at or after {ts_ms} ms")
        return self._find(view, "ts_ms", ts_ms - 1, lambda record: record.ts_ms >= ts_ms)

    def _find(
        self, view: View, column: Column, at_most: int, hit: Callable[[Record], bool]
    ) -> Record:
        """Return the first record for which the predicate `hit` is true.

        `column` names the indexed field that chooses where the scan starts. The start is the last
        index entry with a value up to `at_most`. A corrupt record on the way raises CorruptRecord.
        """
        i = bisect_right(view.segments, at_most, key=lambda s: int(getattr(s.start, column))) - 1
        index = self._index(view, max(i, 0))
        lsn = index.floor(column, at_most)
        for record in self._scan(view, lsn, view.tail.lsn, _READ_BYTES):
            if hit(record):
                return record
        raise CorruptRecord(
            lsn, f"no record with {column} {at_most} was found where the segment index points"
        )

    def _scan(self, view: View, lsn: int, stop: int, chunk: int) -> Iterator[Record]:
        point: Point | None = None
        while lsn < stop:
            i = view.at(lsn)
            segment = view.segments[i]
            if lsn == segment.start.lsn:
                point = _checked_start(point, segment)
            for record in self._segment_reader(segment).scan(
                lsn, min(view.end(i).lsn, stop), chunk
            ):
                why = point.mismatch(record) if point else None
                if why:
                    raise CorruptRecord(record.lsn, why)
                yield record
                point = record.end
                lsn = record.next_lsn
        if lsn == view.segments[-1].start.lsn:  # check the last segment even if it is empty
            _checked_start(point, view.segments[-1])

    def _segment_reader(self, segment: Segment) -> SegmentReader:
        base_lsn = segment.start.lsn
        return SegmentReader(partial(self._pread, base_lsn), base_lsn)

    def _pread(self, base_lsn: int, n: int, pos: int) -> bytes:
        staged = self.staged
        if staged is not None and staged[0] == base_lsn and pos + n > staged[1]:
            _, at, data = staged
            if pos >= at:
                return bytes(data[pos - at : pos - at + n])
            head = self._pread(base_lsn, at - pos, pos)
            return head + data[: n - len(head)] if len(head) == at - pos else head
        lsn = base_lsn + pos - SEGMENT_HEADER_BYTES
        return self._with_file(base_lsn, lsn, lambda file: file.pread(n, pos))

    def _with_file[Found](
        self, base_lsn: int, lsn: int, operation: Callable[[File], Found]
    ) -> Found:
        # Look the file up for each read, so that a slow scan does not keep it open.
        if self._closed:
            raise LogClosed(f"log {self.directory} is closed")
        try:
            file = self._file(base_lsn)
            if file.is_scarce:
                self.release_files()
            return operation(file)
        except OSError as error:
            if error.errno in {EMFILE, ENFILE}:
                raise OutOfFiles(
                    f"cannot read {self.directory}: too many open files; raise the limit"
                    " (ulimit -n, or LimitNOFILE of systemd)"
                ) from error
            raise UnreadableRecord(lsn, f"the disk cannot be read: {error}") from error

    def _open_file(self, base_lsn: int) -> File:
        path = layout.segment_path(self.directory, base_lsn)
        try:
            file = self.disk.open(path, create=False, writable=False)
            # Asked after the open, because the writer sets this before it packs a segment.
            if not self.may_be_packed:
                return file
            return as_plain(file, read_packing(file.pread, self.packed.get(base_lsn)))
        except FileNotFoundError:
            # The writer removes a segment from the view before deleting its file.
            if all(base_lsn != segment.start.lsn for segment in self.view.segments):
                raise OutOfRange(f"the segment at lsn {base_lsn} has just been dropped") from None
            raise

    def _index(self, view: View, i: int) -> SparseIndex:
        index = view.segments[i].index
        if index is None:
            return self._sealed_index(view.cuts, view.segments[i].start, view.end(i))
        return index

    def _load_index(self, cuts: int, start: Point, end: Point) -> SparseIndex:
        """Load a sealed segment's index from its index file, or rebuild it from the records."""
        interval = self.options.index_interval_bytes
        chunk = self.options.scan_bytes
        # The sidecar is only a cache: treat an unreadable one as missing.
        with suppress(OSError):
            found = read_sidecar(self.disk, self.directory, start.lsn, interval)
            if found and found[1] == end.lsn:
                return found[0]
        # The current view may no longer include this segment.
        view = View((Segment(start, None),), end)
        index = SparseIndex(start.lsn, interval)
        index.extend(self._scan(view, start.lsn, end.lsn, chunk))
        if len(self._rebuilt) < _REBUILT_MAX:
            self._rebuilt[cuts, start, end] = index
        return index


def _checked_start(point: Point | None, segment: Segment) -> Point:
    """Return where a segment starts, checking that the previous segment ended there.

    Raise CorruptRecord if it did not.
    """
    if point is not None and point != segment.start:
        why = "this segment does not continue the one before it"
        raise CorruptRecord(segment.start.lsn, why)
    return segment.start
