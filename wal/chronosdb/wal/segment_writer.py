"""Appending to the active segment, with preallocation."""

import errno
import sys
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from chronosdb.wal.errors import DiskFull
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES, file_position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from chronosdb.wal.disk import File
    from chronosdb.wal.options import LogOptions

_REWRITE_BYTES = 1 << 20
#: Only writes up to this size are followed by zeros, which double the bytes written.
_SMALL_WRITE_BYTES = 32 * 1024
_ZEROS = memoryview(bytes(256 * 1024))
#: The next allocation is due when a quarter of the last one is left, but at most this much.
_LOW_BYTES = 256 * 1024


def allocation(need: int, step: int, limit: int, spendable: int) -> int:
    """Return how many bytes of a segment file to preallocate.

    Space is normally allocated in chunks of `step` bytes. On a nearly full disk, only the needed
    bytes are allocated.

    Raises:
        DiskFull: fewer than `need` bytes are available.
    """
    assert 0 < need <= limit
    preferred = min(max(step, need), limit)
    if preferred <= spendable:
        return preferred
    if need <= spendable:
        return need
    raise DiskFull(f"{need} bytes needed, {max(spendable, 0)} available: free disk space and retry")


class SegmentWriter:
    """The sole writer of a segment file. File errors propagate to the caller."""

    __slots__ = (
        "_allocated",
        "_end",
        "_file",
        "_filled",
        "_first",
        "_open_file",
        "_options",
        "_reserves",
        "_size",
        "_step",
        "base_lsn",
        "low_lsn",
    )

    def __init__(
        self, open_file: Callable[[], File], base_lsn: int, end_lsn: int, options: LogOptions
    ) -> None:
        self._open_file = open_file
        self._file: File | None = None
        self.base_lsn = base_lsn
        self._options = options
        # File positions: records end at _end, reserved space at _allocated.
        # Invariant after a reservation: _end <= _allocated <= _size.
        self._end = self._allocated = file_position(base_lsn, end_lsn)
        # This writer began at _first, and has written zeros up to _filled.
        self._first = self._filled = self._end
        self._step = options.allocate_min_bytes
        self._size = options.segment_bytes
        # False if the file system cannot preallocate; every group then checks free space.
        self._reserves = True
        #: `allocate_ahead` is due when the log has reached this LSN.
        self.low_lsn = sys.maxsize

    @property
    def position(self) -> int:
        """The file position at which the written records end."""
        return self._end

    @property
    def capacity(self) -> int:
        """Bytes that still fit into this segment."""
        return self._size - self._end

    @property
    def reserved_lsn(self) -> int:
        """The LSN at which the allocated space ends."""
        return self.base_lsn + self._allocated - SEGMENT_HEADER_BYTES

    def widen(self, nbytes: int) -> None:
        """Let an empty segment exceed its normal size, so that one oversized record fits."""
        self._size = max(self._size, self._end + nbytes)

    def reserve(self, nbytes: int, spendable: Callable[[], int]) -> None:
        """Reserve disk space for the next `nbytes`.

        Raises:
            DiskFull: nothing changed.
        """
        assert nbytes <= self.capacity
        need = self._end + nbytes - self._allocated
        if need <= 0:
            return
        limit = self._size - self._allocated
        n = allocation(need, self._step, limit, spendable())
        self._reserves = self._reserves and self.opened().allocate(self._allocated, n)
        self._note_allocated(n if self._reserves else need)

    def allocate_ahead(self, nbytes: int, spendable: Callable[[], int]) -> None:
        """Make the next allocation, of at least `nbytes`, if that is easy. Else `reserve` must.

        Another thread may meanwhile write to the reserved space, and sync.
        """
        self.low_lsn = sys.maxsize
        n = min(max(self._step, nbytes), self._size - self._allocated)
        if not 0 < n <= spendable():
            return
        try:
            file = self._open_file()  # A sync may close the shared descriptor.
        except OSError as error:
            if error.errno in {errno.EMFILE, errno.ENFILE}:
                return
            raise
        with closing(file), suppress(DiskFull):
            if file.allocate(self._allocated, n):
                self._note_allocated(n)

    def _note_allocated(self, nbytes: int) -> None:
        self._allocated += nbytes
        self._step = min(2 * self._step, self._options.allocate_max_bytes)
        if self._reserves:
            self.low_lsn = self.reserved_lsn - min(nbytes // 4, _LOW_BYTES)

    def write(self, buffers: Sequence[bytes | memoryview], nbytes: int) -> None:
        """Append the buffers, `nbytes` in total, in one write.

        The first write to a preallocated block changes the file's metadata, which makes its sync
        about twice as slow. A small write therefore also fills the next blocks with zeros,
        but never with more than this writer has appended, so quiet logs pay little.
        """
        end = self._end + nbytes
        assert self._end < end <= self._size
        if end > self._filled and nbytes <= _SMALL_WRITE_BYTES:
            zeros = _ZEROS[: max(0, min(self._end - self._first, self._allocated - end))]
            buffers = [*buffers, zeros]
            self._filled = end + len(zeros)
        self.opened().pwrite(buffers, self._end)
        self._end = end
        if end > self._allocated:  # noqa: PLR1730 - an assignment would race with `allocate_ahead`
            self._allocated = end

    def sync(self) -> None:
        """Make all writes durable."""
        file = self.opened()
        file.fdatasync()
        if file.is_scarce:
            self.close()

    def trim(self) -> None:
        """Truncate the file after the last record, and sync."""
        size = self.opened().size()
        assert size >= self._end, f"the file lost {self._end - size} bytes while it was open"
        if size > self._end:
            self.opened().truncate(self._end)
        self.sync()
        self._allocated = self._filled = self._end

    def rewrite(self, from_lsn: int) -> None:
        """Rewrite the bytes from `from_lsn` on, so that the next sync flushes them.

        After a failed fsync, Linux keeps the unwritten pages cached but marks them clean. A later
        fsync, even by another process, succeeds without writing them.
        """
        pos = file_position(self.base_lsn, max(from_lsn, self.base_lsn))
        while pos < self._end:
            data = self.opened().pread(min(_REWRITE_BYTES, self._end - pos), pos)
            assert data, "the segment file is shorter than its records"
            self.opened().pwrite([data], pos)
            pos += len(data)

    def close(self) -> None:
        """Close the file without syncing. The next use opens it again."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def opened(self) -> File:
        """Return the segment's file, opening it if necessary."""
        if self._file is None:
            self._file = self._open_file()
        return self._file
