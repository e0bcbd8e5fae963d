"""Bulk import of another log's records, with one fsync per segment.

Unlike `Log.copy`, an import is not crash-safe: discard the directory unless `import_log` returns.
"""

from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.copying import scan_bytes
from chronosdb.wal.index import SparseIndex
from chronosdb.wal.inventory import mark_start
from chronosdb.wal.segment import SegmentHeader, file_position
from chronosdb.wal.sidecar import write_sidecar

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from chronosdb.wal.disk import Disk
    from chronosdb.wal.options import LogOptions
    from chronosdb.wal.record import Point


def import_log(
    disk: Disk, directory: str, header: SegmentHeader, pieces: Iterable[bytes], options: LogOptions
) -> None:
    """Create a durable log from `pieces`: consecutive byte strings of whole encoded records.

    Raises:
        CorruptRecord: a record is corrupt, or does not continue the one before it.
    """
    disk.mkdir(directory)
    if header.start.lsn:
        mark_start(disk, directory, header.start.lsn)
    remaining = iter(pieces)
    piece = next(remaining, b"")
    while piece:
        end, piece = _write_segment(disk, directory, header, chain([piece], remaining), options)
        header = SegmentHeader(header.log_id, end)


def _write_segment(
    disk: Disk, directory: str, header: SegmentHeader, pieces: Iterator[bytes], options: LogOptions
) -> tuple[Point, bytes]:
    """Write one segment file; return its end and the record bytes left over for the next one."""
    base_lsn = header.start.lsn
    end = header.start
    rest = b""
    index = SparseIndex(base_lsn, options.index_interval_bytes)
    with closing(disk.open(layout.segment_path(directory, base_lsn), create=True)) as file:
        file.pwrite([header.encode()], 0)
        for piece in pieces:
            lsn = end.lsn
            for record in scan_bytes(piece, lsn, end):
                if record.lsn > base_lsn and record.next_lsn - base_lsn > options.group_bytes_max:
                    break
                index.add(record)
                end = record.end
            file.pwrite([memoryview(piece)[: end.lsn - lsn]], file_position(base_lsn, lsn))
            if rest := piece[end.lsn - lsn :]:
                break
        file.fdatasync()
    write_sidecar(disk, directory, base_lsn, index, end.lsn)
    return end, rest
