"""A segment's sparse index, which finds records by event offset, firing order or time.

One record is indexed every few KiB, at 32 bytes per entry. The index of a finished segment is saved
in a file next to it. If that file is missing or invalid, the index is rebuilt from the records.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Literal

from chronosdb.wal.crc import crc32c

if TYPE_CHECKING:
    from collections.abc import Iterable

    from chronosdb.wal.record import Record

Column = Literal["offset", "position", "ts_ms"]

MAGIC = b"CIDX"
FORMAT_VERSION = 1

# Magic, version, base LSN, end LSN, entry count. Followed by a CRC and the columns.
_FIELDS = struct.Struct("<4sIQQI")
_CRC = struct.Struct("<I")
_COLUMNS_AT = _FIELDS.size + _CRC.size


class SparseIndex:
    """Finds an LSN from which to scan for a record, by event offset, firing order or time.

    One thread may add entries while others read. Readers see an entry only once it is complete.
    """

    __slots__ = ("_base_lsn", "_columns", "_count", "_interval", "_lsns", "_next")

    def __init__(self, base_lsn: int, interval_bytes: int) -> None:
        self._base_lsn = base_lsn
        self._interval = interval_bytes
        self._lsns = array("Q")
        self._columns: dict[Column, array[int]] = {
            "offset": array("Q"),
            "position": array("Q"),
            "ts_ms": array("q"),
        }
        # Invariant: entries below _count are complete and each column is in non-decreasing order.
        self._count = 0
        self._next = base_lsn

    def __len__(self) -> int:
        return self._count

    def add(self, record: Record) -> None:
        """Add a record to the sparse index, unless the previous entry is too few bytes away."""
        if record.lsn < self._next:
            return
        self._lsns.append(record.lsn)
        self._columns["offset"].append(record.offset)
        self._columns["position"].append(record.position)
        self._columns["ts_ms"].append(record.ts_ms)
        self._count += 1
        self._next = record.lsn + self._interval

    def extend(self, records: Iterable[Record]) -> SparseIndex:
        """Add records in order and return self."""
        for record in records:
            if record.lsn >= self._next:
                self.add(record)
        return self

    def floor(self, column: Column, at_most: int) -> int:
        """Return the LSN of the last index entry whose value does not exceed `at_most`.

        `column` names the field to compare. If no entry qualifies, return the segment's start.
        """
        i = bisect_right(self._columns[column], at_most, 0, self._count)
        return self._lsns[i - 1] if i else self._base_lsn

    def last_before(self, lsn: int) -> int:
        """Return the LSN of the last indexed record below `lsn`, or else the segment's start."""
        i = bisect_left(self._lsns, lsn, 0, self._count)
        return self._lsns[i - 1] if i else self._base_lsn

    def below(self, lsn: int) -> SparseIndex:
        """Return a new index with only the entries below `lsn`."""
        index = SparseIndex(self._base_lsn, self._interval)
        n = bisect_left(self._lsns, lsn, 0, self._count)
        index._lsns = self._lsns[:n]
        index._columns = {column: values[:n] for column, values in self._columns.items()}
        index._finish(n)
        return index

    def encode(self, end_lsn: int) -> bytes:
        """Encode the index file of a segment that is durable up to `end_lsn`."""
        n = self._count
        fields = _FIELDS.pack(MAGIC, FORMAT_VERSION, self._base_lsn, end_lsn, n)
        columns = b"".join(values[:n] for values in (self._lsns, *self._columns.values()))
        return fields + _CRC.pack(crc32c(columns, crc32c(fields))) + columns

    @classmethod
    def decode(cls, data: bytes, base_lsn: int, interval_bytes: int) -> tuple[SparseIndex, int]:
        """Decode a segment's index file; return the index and the segment's durable end LSN.

        Raises:
            ValueError: the sidecar is corrupt or belongs to another segment.
        """
        if len(data) < _COLUMNS_AT:
            raise ValueError("the sidecar is too short to hold the header of a segment index")
        fields = data[: _FIELDS.size]
        columns = data[_COLUMNS_AT:]
        magic, version, base, end_lsn, n = _FIELDS.unpack(fields)
        if (magic, version, base) != (MAGIC, FORMAT_VERSION, base_lsn) or len(columns) != 32 * n:
            raise ValueError("the sidecar index file belongs to another segment or format")
        if _CRC.unpack_from(data, _FIELDS.size)[0] != crc32c(columns, crc32c(fields)):
            raise ValueError("corrupt segment index: the checksum of the sidecar does not match")
        index = cls(base_lsn, interval_bytes)
        index._load(columns, n)
        return index, end_lsn

    def _load(self, columns: bytes, n: int) -> None:
        at = 0
        for values in (self._lsns, *self._columns.values()):
            values.frombytes(columns[at : at + 8 * n])
            at += 8 * n
        self._finish(n)

    def _finish(self, n: int) -> None:
        self._count = n
        self._next = self._lsns[-1] + self._interval if n else self._base_lsn
