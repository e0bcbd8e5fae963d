"""Incremental verification of a segment's records as they are stored on disk.

Reads bypass the page cache: a cached page would hide a bad sector, and caching old segments would
evict the pages that deliveries need.
"""

import errno
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from chronosdb.wal.errors import CorruptRecord, UnreadableRecord
from chronosdb.wal.packed import PackedReader, read_packing
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES
from chronosdb.wal.segment_reader import SegmentReader

if TYPE_CHECKING:
    from collections.abc import Callable

    from chronosdb.wal.disk import Disk
    from chronosdb.wal.packed import Packing
    from chronosdb.wal.segment import SegmentHeader

STEP_BYTES = 128 * 1024
# Decoding this many records takes one or two milliseconds.
_STEP_RECORDS = 128
# Errors that mean lost data. Others, such as too many open files, say nothing about it.
_DATA_ERRORS = frozenset({errno.EIO, errno.ENOENT, errno.EBADMSG, errno.ENODATA, errno.EILSEQ})
_BAD_HEADER = "cannot verify the record: the header of its segment is corrupt"


def scrub_step(
    disk: Disk,
    path: str,
    header: SegmentHeader,
    lsn: int,
    stop: int,
    *,
    known: Packing | None = None,
    may_be_packed: bool = False,
) -> int:
    """Verify at least one record from `lsn` on, and return the LSN after the last one verified.

    The segment's header is verified with its first record. `known` is as in `read_packing`.

    Raises:
        CorruptRecord: the record at `lsn` is corrupt. If a later record is corrupt, its LSN is
            returned instead.
        OSError: the file cannot be read now.
    """
    pread: Callable[[int, int], bytes] = partial(_pread, partial(disk.read_uncached, path), lsn)
    is_first = lsn == header.start.lsn
    if may_be_packed and (packing := read_packing(pread, known)) is not None:
        if is_first and read_packing(pread) is None:
            raise CorruptRecord(lsn, _BAD_HEADER)
        # Strict, because a damaged block of zeros would pass for intact, and yet stop every copy.
        pread = partial(_pread, PackedReader(pread, packing, strict=True).pread, lsn)
    if is_first and pread(SEGMENT_HEADER_BYTES, 0) != header.encode():
        raise CorruptRecord(lsn, _BAD_HEADER)
    records = SegmentReader(pread, header.start.lsn).scan(lsn, stop, STEP_BYTES)
    verified = lsn
    try:
        for record in islice(records, _STEP_RECORDS):
            verified = record.next_lsn
            # Another record of this size would need a second read.
            if verified - lsn + record.nbytes > STEP_BYTES:
                break
    except CorruptRecord:
        if verified == lsn:
            raise
    return verified


def _pread(read: Callable[[int, int], bytes], lsn: int, n: int, pos: int) -> bytes:
    try:
        return read(n, pos)
    except OSError as error:
        if error.errno not in _DATA_ERRORS:
            raise
        raise UnreadableRecord(lsn, f"the disk cannot be read: {error.strerror}") from error
