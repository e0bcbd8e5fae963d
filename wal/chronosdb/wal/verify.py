"""Read-only verification of every byte of a log."""

from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.errors import LogMissing
from chronosdb.wal.index import SparseIndex
from chronosdb.wal.inspection import check_sealed_size, examine, read_header
from chronosdb.wal.inventory import take_inventory
from chronosdb.wal.packed import open_segment
from chronosdb.wal.recovery import TailContent, Verdict
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES
from chronosdb.wal.segment_reader import Gap, SegmentReader
from chronosdb.wal.sidecar import read_sidecar

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from chronosdb.wal.disk import Disk
    from chronosdb.wal.inventory import Inventory
    from chronosdb.wal.record import Point, Record

PROBLEMS_MAX = 1000

_CHUNK_BYTES = 1 << 20
# The interval affects only new index entries, so any value can read any sidecar.
_INTERVAL_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Problem:
    """One instance of corruption in a log."""

    path: str
    lsn: int
    why: str

    def __str__(self) -> str:
        return f"{self.path}: at lsn {self.lsn}: {self.why}"


@dataclass(slots=True)
class VerifyReport:
    """The result of verifying a log."""

    directory: str
    segments: int = 0
    records: int = 0
    start_lsn: int = 0
    end_lsn: int = 0
    torn_bytes: int = 0
    """The number of unsynced tail bytes. Normal after a crash; the next start truncates them."""
    problems: list[Problem] = field(default_factory=list)
    """The first PROBLEMS_MAX problems found."""
    problems_total: int = 0
    notes: list[str] = field(default_factory=list)
    """Harmless findings that are repaired automatically."""

    @property
    def ok(self) -> bool:
        """Whether all durable data is intact."""
        return self.problems_total == 0

    def add(self, path: str, lsn: int, why: str) -> None:
        """Record a problem."""
        self.problems_total += 1
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(Problem(path, lsn, why))

    def __str__(self) -> str:
        found = f"{self.segments} segments, {self.records} valid records"
        where = f"lsn {self.start_lsn} to {self.end_lsn}, {self.torn_bytes} torn bytes at its end"
        lines = [
            f"log {self.directory}: {found}, {where}",
            *(f"  note: {note}" for note in self.notes),
            *(f"  DAMAGED: {problem}" for problem in self.problems),
        ]
        if (unlisted := self.problems_total - len(self.problems)) > 0:
            lines.append(f"  and {unlisted} more")
        lines.append("ok" if self.ok else f"{self.problems_total} problems")
        return "\n".join(lines)


def verify(disk: Disk, directory: str, *, durable_lsn: int = 0) -> VerifyReport:
    """Verify the whole log, resuming at the next valid record after any corruption.

    Raises:
        LogMissing: there is no log in `directory`.
    """
    report = VerifyReport(directory)
    files = take_inventory(disk, directory)
    for file in files.missing:
        report.add(layout.join(directory, file.witness), file.lsn, file.why)
    report.notes += [
        f"{layout.join(directory, name)}: left over; the next start removes it"
        for name in (*files.dropped, *files.cut_marks, *files.above, *files.temporary)
    ]
    if files.reset:
        report.notes.append(
            f"{layout.join(directory, files.reset)}: the next start finishes this reset"
        )
    elif files.bases:
        _Verifier(disk, report, durable_lsn, files).run(files.bases)
    elif report.ok:
        raise LogMissing(f"there is no log in {directory}")
    return report


class _Verifier:
    """One verification pass over all segments."""

    def __init__(
        self, disk: Disk, report: VerifyReport, durable_lsn: int, files: Inventory
    ) -> None:
        self._disk = disk
        self._report = report
        self._durable_lsn = durable_lsn
        self._files = files
        self._log_id: bytes | None = None
        # The expected start of the next record; None after a gap.
        self._point: Point | None = None

    def run(self, bases: Sequence[int]) -> None:
        report = self._report
        report.segments = len(bases)
        report.start_lsn = report.end_lsn = bases[0]
        for base, next_base in pairwise(bases):
            self._check_header(base)
            self._sealed(base, next_base)
        self._check_header(bases[-1])
        self._last(bases[-1])

    def _check_header(self, base: int) -> None:
        """Check that a segment has a valid header and continues the previous segment."""
        path = layout.segment_path(self._report.directory, base)
        try:
            header, _ = read_header(self._disk, self._report.directory, base)
        except ValueError as error:
            self._report.add(path, base, str(error))
            return
        if self._log_id not in {None, header.log_id}:
            self._report.add(
                path, base, f"the segment belongs to another log, {header.log_id.hex()}"
            )
        if self._point not in {None, header.start}:
            self._report.add(path, base, "this segment does not continue the segment before it")
        self._log_id = header.log_id
        self._point = header.start

    def _sealed(self, base: int, next_base: int) -> None:
        directory = self._report.directory
        path = layout.segment_path(directory, base)
        if problem := check_sealed_size(self._disk, directory, base, next_base):
            self._report.add(path, base, problem)
        if self._durable_end(base) != next_base:
            self._report.notes.append(
                f"{path}: the index is missing or corrupt; the next lookup rebuilds it"
            )
        with self._reader(base) as (reader, _):
            self._records(path, reader.walk(base, next_base, _CHUNK_BYTES))

    def _last(self, base: int) -> None:
        """Verify the last segment, allowing for a torn tail."""
        path = layout.segment_path(self._report.directory, base)
        with self._reader(base) as (reader, file_end):
            stop = self._check_tail(path, reader, self._files.end(file_end))
            written_end = reader.written_end(base, stop, _CHUNK_BYTES)
            items = reader.walk(base, stop, _CHUNK_BYTES)
            # Trailing zeros are preallocated space.
            self._records(path, (item for item in items if item.lsn < written_end))

    def _check_tail(self, path: str, reader: SegmentReader, stop: int) -> int:
        """Return the LSN at which verification should stop, leaving out a torn final write."""
        start = self._point
        if start is None:
            return stop
        durable_lsn = max(self._durable_lsn, self._files.end(self._durable_end(start.lsn) or 0))
        index = SparseIndex(start.lsn, _INTERVAL_BYTES)
        _, _, ending = examine(reader, start, stop, _CHUNK_BYTES, index)
        if ending.verdict(durable_lsn) is not Verdict.CORRUPT:
            self._report.torn_bytes = ending.written_end - ending.lsn
            return ending.lsn
        if ending.content is TailContent.NOTHING:
            self._report.add(path, ending.lsn, ending.corruption(durable_lsn) or ending.why)
        return stop

    def _records(self, path: str, items: Iterable[Record | Gap]) -> None:
        for item in items:
            if isinstance(item, Gap):
                lost = item.next_lsn - item.lsn
                self._report.add(path, item.lsn, f"{item.why}; no valid record for {lost} bytes")
                self._point = None
                continue
            if self._point is not None and (why := self._point.mismatch(item)):
                self._report.add(path, item.lsn, why)
            self._report.records += 1
            self._report.end_lsn = item.next_lsn
            self._point = item.end

    def _durable_end(self, base: int) -> int | None:
        found = read_sidecar(self._disk, self._report.directory, base, _INTERVAL_BYTES)
        return found[1] if found else None

    @contextmanager
    def _reader(self, base: int) -> Iterator[tuple[SegmentReader, int]]:
        """Open a segment; yield its reader and the LSN at which its file ends."""
        path = layout.segment_path(self._report.directory, base)
        file = open_segment(self._disk, path)
        try:
            yield SegmentReader(file.pread, base), base + file.size() - SEGMENT_HEADER_BYTES
        finally:
            file.close()
