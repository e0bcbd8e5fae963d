"""Read-only inspection of a log's files when it is opened.

A sealed segment was durable before its successor was created, so only its header and size are
checked; its records are verified when read. The last segment is scanned in full. A *quick* inspection
treats the part that its sidecar covers as sealed, so that its cost does not grow with the segment.
"""

import errno
from contextlib import closing
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.disk import BLOCK_BYTES
from chronosdb.wal.errors import CorruptRecord, LogCorrupt, LogMissing, UnreadableRecord, WrongLog
from chronosdb.wal.index import SparseIndex
from chronosdb.wal.inventory import take_inventory
from chronosdb.wal.packed import Packing, as_plain, open_segment, packing_of, read_packing
from chronosdb.wal.recovery import Ending, Recovery, TailContent
from chronosdb.wal.sectors import SectorReader
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from chronosdb.wal.segment_reader import Gap, SegmentReader
from chronosdb.wal.sidecar import read_sidecar

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from chronosdb.wal.disk import Disk
    from chronosdb.wal.inventory import Inventory
    from chronosdb.wal.options import LogOptions
    from chronosdb.wal.record import Point, Record


@dataclass(frozen=True, slots=True)
class Inspection:
    """The state of a log on disk."""

    files: Inventory
    headers: list[SegmentHeader]
    index: SparseIndex
    """The index of the last segment."""
    tail: Point
    """The end of the valid records."""
    proven_lsn: int
    """The LSN up to which the log is known to have been durable."""
    recovery: Recovery
    packed: dict[int, Packing]
    """The packed segments, by their base LSNs."""
    indexed_lsn: int
    """The LSN up to which the last segment's sidecar covers it."""


def inspect_log(
    disk: Disk,
    directory: str,
    log_id: bytes | None,
    durable_lsn: int,
    options: LogOptions,
    *,
    quick: bool = False,
) -> Inspection:
    """Check a log's files without changing them, and report its end and any corruption.

    The caller knows that all data below `durable_lsn` was synced.

    Raises:
        LogMissing: the directory holds no log.
        LogCorrupt: a segment header is corrupt, or all segments are missing.
        WrongLog: a segment's id differs from `log_id` (None accepts any single id).
    """
    files = take_inventory(disk, directory)
    bases = files.bases
    missing = [f"{file.witness}: {file.why}" for file in files.missing]
    if files.reset:
        raise LogMissing(f"{directory} is being reset: open it for writing to finish the reset")
    if not bases:
        _no_segments(directory, durable_lsn, missing)
    headers, packed = _read_headers(disk, directory, bases)
    _check_log_id(directory, headers, log_id)
    corruption = missing + [
        problem
        for header, following in pairwise(headers)
        if (problem := check_sealed_size(disk, directory, header.start.lsn, following.start.lsn))
    ]

    # Read the sidecar first: a concurrent writer could make it cover records the scan missed.
    sidecar = _last_sidecar(disk, directory, bases[-1], options)
    start = headers[-1].start
    path = layout.segment_path(directory, bases[-1])
    index = SparseIndex(start.lsn, options.index_interval_bytes)
    with closing(open_segment(disk, path, packed.get(start.lsn))) as file:
        stop = files.end(start.lsn + file.size() - SEGMENT_HEADER_BYTES)
        sectors = SectorReader(file, start.lsn)
        reader = SegmentReader(sectors.pread, start.lsn)
        if quick and sidecar and files.cut_lsn is None:
            start = _resume_point(reader, sidecar, stop, options) or start
            index = sidecar[0].below(start.lsn)
        tail, proven_lsn, ending = examine(reader, start, stop, options.scan_bytes, index)
    # A bad sector is never a torn tail: it may hold acknowledged records.
    if unreadable := bool(sectors.bad_blocks):
        corruption.append(f"{path}: bad sector at byte {min(sectors.bad_blocks) * BLOCK_BYTES}")
    indexed_lsn = files.end(sidecar[1]) if sidecar else 0
    durable_lsn = max(durable_lsn, indexed_lsn)
    if problem := ending.corruption(durable_lsn):
        corruption.append(problem)
    torn_bytes = ending.written_end - ending.lsn
    recovery = Recovery(
        directory, len(bases), bases[0], tail.lsn, torn_bytes, tuple(corruption), unreadable
    )
    proven_lsn = max(proven_lsn, durable_lsn)
    return Inspection(files, headers, index, tail, proven_lsn, recovery, packed, indexed_lsn)


def _resume_point(
    reader: SegmentReader, sidecar: tuple[SparseIndex, int], stop: int, options: LogOptions
) -> Point | None:
    """Return the end of a record shortly before the sidecar's end, or None to scan everything."""
    index, end_lsn = sidecar
    lsn = index.last_before(end_lsn - options.recheck_bytes)
    if index.last_before(lsn) == lsn or end_lsn > stop:
        return None
    try:
        return reader.read(lsn, stop, options.scan_bytes).end
    except CorruptRecord:
        return None


def _no_segments(directory: str, durable_lsn: int, missing: list[str]) -> None:
    if durable_lsn > 0:
        missing = [f"the log was durable up to lsn {durable_lsn}, but is missing", *missing]
    if missing:
        raise LogCorrupt(Recovery(directory, 0, 0, 0, 0, tuple(missing)))
    raise LogMissing(f"there is no log in {directory}")


def _read_headers(
    disk: Disk, directory: str, bases: Sequence[int]
) -> tuple[list[SegmentHeader], dict[int, Packing]]:
    headers: list[SegmentHeader] = []
    packed: dict[int, Packing] = {}
    corruption: list[str] = []
    unreadable = False
    for base in bases:
        try:
            header, packing = read_header(disk, directory, base)
        except ValueError as error:
            corruption.append(f"{layout.segment_path(directory, base)}: {error}")
            unreadable |= isinstance(error.__cause__, UnreadableRecord)
        else:
            headers.append(header)
            if packing is not None:
                packed[base] = packing
    if corruption:
        raise LogCorrupt(
            Recovery(directory, len(bases), bases[0], bases[-1], 0, tuple(corruption), unreadable)
        )
    return headers, packed


def read_header(disk: Disk, directory: str, base_lsn: int) -> tuple[SegmentHeader, Packing | None]:
    """Read a segment's header, and its packing unless the file is plain.

    Raises:
        ValueError: the header is corrupt or has a different base LSN.
    """
    file = disk.open(layout.segment_path(directory, base_lsn), create=False, writable=False)
    try:
        packing = read_packing(file.pread)
        sectors = SectorReader(as_plain(file, packing), base_lsn)
        header = SegmentHeader.decode(sectors.pread(SEGMENT_HEADER_BYTES, 0))
    except UnreadableRecord as error:
        raise ValueError(error.why) from error
    finally:
        file.close()
    if header.start.lsn != base_lsn:
        raise ValueError(
            f"the header has the wrong base lsn {header.start.lsn}; the segment's file name says "
            f"{base_lsn}"
        )
    return header, packing


def _check_log_id(directory: str, headers: list[SegmentHeader], log_id: bytes | None) -> None:
    expected = headers[0].log_id if log_id is None else log_id
    for header in headers:
        if header.log_id != expected:
            raise WrongLog(
                f"{directory} belongs to the log {header.log_id.hex()}, not to {expected.hex()}: "
                "check the data directory"
            )


def check_sealed_size(disk: Disk, directory: str, base_lsn: int, next_lsn: int) -> str | None:
    """Check that a sealed segment ends at `next_lsn`; return the problem, if any."""
    path = layout.segment_path(directory, base_lsn)
    packing = packing_of(disk, path)
    if packing is not None and (size := disk.size(path)) < packing.packed_bytes:
        return f"{path}: has only {size} of its {packing.packed_bytes} packed bytes"
    with closing(open_segment(disk, path)) as file:
        end_lsn = base_lsn + file.size() - SEGMENT_HEADER_BYTES
        if end_lsn < next_lsn:
            return f"{path}: ends at lsn {end_lsn}, but the next segment begins at {next_lsn}"
        # Only preallocated zeros may follow the last record.
        written_end = SegmentReader(file.pread, base_lsn).written_end(next_lsn, end_lsn, 1 << 20)
    if written_end > next_lsn:
        return (
            f"{path}: has bytes up to lsn {written_end}, but the next segment begins at {next_lsn}"
        )
    return None


def _last_sidecar(
    disk: Disk, directory: str, base_lsn: int, options: LogOptions
) -> tuple[SparseIndex, int] | None:
    """Read the newest segment's index file, ignoring it if it is corrupt or unreadable."""
    for _ in range(2):
        try:
            return read_sidecar(disk, directory, base_lsn, options.index_interval_bytes)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return None


def examine(
    reader: SegmentReader, start: Point, stop: int, chunk: int, index: SparseIndex
) -> tuple[Point, int, Ending]:
    """Scan a segment up to its first invalid record, adding the valid records to `index`.

    Return three values. The first is where the valid records end. The second is how far the log was
    synced when the last valid record was written. The third describes the remaining bytes.
    """
    point = start
    proven_lsn = 0
    items = reader.walk(start.lsn, stop, chunk)
    for item in items:
        if isinstance(item, Gap):
            written_end = reader.written_end(point.lsn, stop, chunk)
            content = (
                TailContent.NOTHING
                if written_end == point.lsn
                else _classify_tail(point.lsn, items)
            )
            return point, proven_lsn, Ending(point.lsn, content, written_end, item.why)
        if why := point.mismatch(item):
            written_end = reader.written_end(point.lsn, stop, chunk)
            return point, proven_lsn, Ending(point.lsn, TailContent.MISMATCH, written_end, why)
        index.add(item)
        point = item.end
        proven_lsn = item.synced_lsn
    return point, proven_lsn, Ending(point.lsn, TailContent.NOTHING, point.lsn, "the file ends")


def _classify_tail(lsn: int, items: Iterator[Record | Gap]) -> TailContent:
    """Tell whether valid records follow an invalid one, and whether they prove it was synced."""
    found = TailContent.GARBAGE
    for item in items:
        if isinstance(item, Gap):
            continue
        if item.synced_lsn > lsn:
            return TailContent.WITNESS
        found = TailContent.UNSYNCED
    return found
