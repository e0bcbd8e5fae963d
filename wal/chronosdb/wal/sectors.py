"""Distinguishing bad sectors from other read errors.

A block is bad if reading it fails with EIO twice in a row while its file is still accessible. Other
errors (too many open files, a missing device) say nothing about the data and propagate.
"""

import errno
from typing import TYPE_CHECKING

from chronosdb.wal.disk import BLOCK_BYTES
from chronosdb.wal.errors import UnreadableRecord
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from chronosdb.wal.disk import File

# With more bad blocks than this in one file, the device is failing as a whole.
_BAD_BLOCKS_MAX = 1024


class SectorReader:
    """Reads a segment file and remembers unreadable blocks, as a failing read takes seconds."""

    def __init__(self, file: File, base_lsn: int) -> None:
        self._file = file
        self._base_lsn = base_lsn
        self.bad_blocks: set[int] = set()
        """Numbers of the blocks found to be bad so far."""

    def pread(self, n: int, pos: int) -> bytes:
        """Read `n` bytes at byte offset `pos`; return fewer only at the end of the file.

        Raises:
            UnreadableRecord: the range includes a bad block.
            OSError: the read failed for another reason.
        """
        blocks = range(pos // BLOCK_BYTES, (pos + n - 1) // BLOCK_BYTES + 1)
        if self.bad_blocks.isdisjoint(blocks) and (data := self._attempt(n, pos)) is not None:
            return data
        return b"".join(self._read_in_block(*piece) for piece in _split_by_block(n, pos))

    def is_bad(self, pos: int) -> bool:
        """Return whether the disk block at byte offset `pos` of the file is unreadable."""
        try:
            self._read_in_block(1, pos)
        except UnreadableRecord:
            return True
        return False

    def _read_in_block(self, n: int, pos: int) -> bytes:
        block = pos // BLOCK_BYTES
        if block not in self.bad_blocks:
            for _ in range(2):
                if (data := self._attempt(n, pos)) is not None:
                    return data
            self.bad_blocks.add(block)
            if len(self.bad_blocks) > _BAD_BLOCKS_MAX:
                raise OSError(errno.EIO, "too many bad sectors in one segment: replace the disk")
        lsn = self._base_lsn + max(0, pos - SEGMENT_HEADER_BYTES)
        raise UnreadableRecord(lsn, f"bad sector at byte {block * BLOCK_BYTES}")

    def _attempt(self, n: int, pos: int) -> bytes | None:
        try:
            return self._file.pread(n, pos)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        self._file.size()  # raises if the whole file is inaccessible
        return None


def read_or_zeros(pread: Callable[[int, int], bytes], n: int, pos: int) -> bytes:
    """Read a byte range, substituting zeros for unreadable disk blocks.

    Use this only to search for records: the zeros cannot be told apart from real data.
    """
    try:
        return pread(n, pos)
    except UnreadableRecord:
        pieces = list(_split_by_block(n, pos))
        if len(pieces) == 1:
            return bytes(n)
        return b"".join(read_or_zeros(pread, *piece) for piece in pieces)


def _split_by_block(n: int, pos: int) -> Iterator[tuple[int, int]]:
    stop = pos + n
    while pos < stop:
        size = min(stop - pos, BLOCK_BYTES - pos % BLOCK_BYTES)
        yield size, pos
        pos += size
