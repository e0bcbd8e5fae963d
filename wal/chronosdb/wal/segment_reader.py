"""Buffered, verified reads of one segment, with resynchronization after corruption.

Every record stores its own LSN. Recovery and verification find the next valid record by searching
for an LSN field that matches its position.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosdb.wal.codec import body_bytes, decode, decode_small
from chronosdb.wal.errors import CorruptRecord, UnreadableRecord
from chronosdb.wal.record import HEADER_BYTES, Record
from chronosdb.wal.sectors import read_or_zeros
from chronosdb.wal.segment import file_position

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    # (byte count, file position) -> bytes; short only at the end of the file
    Pread = Callable[[int, int], bytes]

# The position of the LSN in a record header. Its upper six bytes are constant within 64 KiB.
_LSN_AT = 8
_BLOCK_BYTES = 1 << 16
_UPPER_BYTES = 6
_LSN_MAX = (1 << 64) - 1
_ZEROS = bytes(8)
_NONZERO = re.compile(rb"[^\0]")


@dataclass(frozen=True, slots=True)
class Gap:
    """A byte range of the log that holds no valid record."""

    lsn: int
    next_lsn: int
    why: str


class _Window:
    """A read buffer for one segment, which never reads past the LSN `stop`."""

    __slots__ = ("_base", "_chunk", "_data", "_origin", "_pread", "_stop")

    def __init__(self, pread: Pread, base: int, stop: int, chunk: int) -> None:
        assert chunk >= HEADER_BYTES
        self._pread = pread
        self._base = base
        self._stop = stop
        self._chunk = chunk
        self._origin = base
        self._data = b""

    def forget(self) -> None:
        """Empty the buffer."""
        self._data = b""

    def small_records(self, lsn: int) -> Generator[Record, None, int]:
        """Do as `decode_small` in the buffer, which must not begin after `lsn`."""
        return decode_small(self._data, lsn - self._origin, lsn)

    def take(self, lsn: int, n: int) -> bytes:
        """Return `n` bytes at `lsn`; fewer only at the end of the file or of the read range."""
        at = lsn - self._origin
        if at >= 0 and at + n <= len(self._data):
            return self._data[at : at + n]
        if n >= self._chunk:
            # Bypass the buffer for a large body, to avoid a copy.
            return self._pread(n, file_position(self._base, lsn))
        size = min(self._chunk, self._stop - lsn)
        try:
            self._data = self._pread(size, file_position(self._base, lsn))
        except UnreadableRecord:
            # The read error may be in the read-ahead, past the requested bytes.
            return self._pread(n, file_position(self._base, lsn))
        self._origin = lsn
        return self._data[:n]


class SegmentReader:
    """A stateless reader of the segment that begins at `base_lsn`."""

    __slots__ = ("_base", "_pread")

    def __init__(self, pread: Pread, base_lsn: int) -> None:
        self._pread = pread
        self._base = base_lsn

    def read(self, lsn: int, stop: int, chunk: int) -> Record:
        """Return the record at `lsn`, which must end at or before `stop`.

        Raises:
            CorruptRecord: no valid record begins at `lsn`.
        """
        return _record_at(_Window(self._pread, self._base, stop, chunk), lsn, stop)

    def scan(self, lsn: int, stop: int, chunk: int) -> Iterator[Record]:
        """Yield the records from `lsn` to `stop`, reading `chunk` bytes at a time.

        Raises:
            CorruptRecord: iteration reached an invalid record.
        """
        window = _Window(self._pread, self._base, stop, chunk)
        while lsn < stop:
            record = _record_at(window, lsn, stop)
            yield record
            lsn = yield from window.small_records(record.next_lsn)

    def walk(self, lsn: int, stop: int, chunk: int) -> Iterator[Record | Gap]:
        """Yield the valid records from `lsn` to `stop`, and the gaps between them.

        Each gap is read again before it is reported, because another process may have filled it
        during the search for later records.
        """
        while lsn < stop:
            try:
                for record in self.scan(lsn, stop, chunk):
                    yield record
                    lsn = record.next_lsn
            except CorruptRecord as corruption:
                found = self.find(lsn + 1, stop)
                item = self._written_late(lsn, stop) or Gap(
                    lsn, found.lsn if found else stop, corruption.why
                )
                yield item
                lsn = item.next_lsn

    def _written_late(self, lsn: int, stop: int) -> Record | None:
        try:
            return self.read(lsn, stop, HEADER_BYTES)
        except CorruptRecord:
            return None

    def find(self, lsn: int, stop: int) -> Record | None:
        """Return the first valid record between `lsn` and `stop`, or None."""
        while lsn + HEADER_BYTES <= stop:
            next_block = (lsn // _BLOCK_BYTES + 1) * _BLOCK_BYTES
            end = min(next_block, stop)
            data = read_or_zeros(
                self._pread, end - lsn + 8, file_position(self._base, lsn) + _LSN_AT
            )
            if not data:
                return None  # the file is shorter than expected
            for candidate in candidates(data, lsn, end):
                try:
                    return self.read(candidate, stop, HEADER_BYTES)
                except CorruptRecord:
                    continue
            lsn = next_block
        return None

    def written_end(self, lsn: int, stop: int, chunk: int) -> int:
        """Return the LSN after the last nonzero byte in the range, or `lsn` if all are zero."""
        while lsn < stop:
            start = max(lsn, stop - chunk)
            data = read_or_zeros(self._pread, stop - start, file_position(self._base, start))
            # Most chunks are all zeros, and comparing is much faster than stripping.
            if data != bytes(len(data)):
                return start + len(data.rstrip(b"\0"))
            stop = start
        return lsn


def _record_at(window: _Window, lsn: int, stop: int, *, may_retry: bool = True) -> Record:
    try:
        header = window.take(lsn, HEADER_BYTES)
        body = window.take(lsn + HEADER_BYTES, body_bytes(header, lsn, stop - lsn))
        try:
            return decode(header, body, lsn)
        except CorruptRecord:
            # The file may have been replaced between the two reads; see `segment_copy.py`.
            window.forget()
            if not may_retry or window.take(lsn, HEADER_BYTES) == header:
                raise
    except UnreadableRecord as error:
        raise UnreadableRecord(lsn, error.why) from error.__cause__
    return _record_at(window, lsn, stop, may_retry=False)


def candidates(data: bytes, lsn: int, end: int) -> Iterator[int]:
    """Yield the LSNs in a range of up to 64 KiB at which a record may begin.

    Every record header stores its own LSN (byte address). The search therefore looks for headers
    whose LSN field equals their address. `data` must begin at the LSN field of the first possible
    header.
    """
    end = min(end, _LSN_MAX)
    if lsn >= end:  # a 20-digit file name can exceed 64 bits
        return
    if lsn and data == bytes(len(data)):  # preallocated space
        return
    lower_bytes = 8 - _UPPER_BYTES
    upper = lsn.to_bytes(8, "little")[lower_bytes:]
    at = data.find(upper, lower_bytes)
    while at >= 0:
        start = at - lower_bytes
        candidate = lsn + start
        if candidate < end and data[start : start + 8] == candidate.to_bytes(8, "little"):
            yield candidate
        following = at + 1
        if data.startswith(_ZEROS, start):
            # Skip the run of zeros: a matching LSN has a nonzero low byte.
            written = _NONZERO.search(data, start + len(_ZEROS))
            if written is None:
                return
            following = written.start() + 1
        at = data.find(upper, following)
