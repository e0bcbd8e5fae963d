"""Types for a record to append (Draft), a stored one (Record) and a record boundary (Point).

Each record begins where the previous one ends. Bytes and events are numbered without gaps, and
timestamps never decrease.
"""

from collections.abc import Sequence

from msgspec import Struct

# The size of a record header; codec.py defines the layout.
HEADER_BYTES = 64
# A record of this kind seals the open segment and begins the next, in every copy of the log.
SEAL_KIND = 0xFFFF


class Draft(Struct, frozen=True, gc=False):
    """A record that has not been appended yet.

    The buffers in `body` are stored contiguously. `offsets` is the number of events that the record
    publishes. `positions` is the number that it fires (releases to consumers). If `ts_ms` is before
    the previous record's timestamp, the log stores that timestamp instead.
    """

    kind: int
    ts_ms: int
    body: Sequence[bytes | memoryview]
    offsets: int = 0
    positions: int = 0
    epoch: int = 0

    @property
    def nbytes(self) -> int:
        """The encoded size, including the header."""
        nbytes = HEADER_BYTES
        for buffer in self.body:
            nbytes += len(buffer)
        return nbytes


class Point(Struct, frozen=True, gc=False):
    """A record boundary: the LSN, event offset and delivery position of the next record."""

    lsn: int
    offset: int
    position: int
    ts_ms: int
    """Time of the last record before this point; 0 at the start of a log."""

    def mismatch(self, record: Record) -> str | None:
        """Explain why `record` cannot come next at this place in the log; None if it can."""
        if record.lsn != self.lsn:
            return f"expected a record with lsn {self.lsn}"
        if record.offset != self.offset:
            return f"the record's offset is {record.offset}, expected {self.offset}"
        if record.position != self.position:
            return f"the record's position is {record.position}, expected {self.position}"
        if record.ts_ms < self.ts_ms:
            return f"the record's time {record.ts_ms} is before the previous record's, {self.ts_ms}"
        return None


class Record(Struct, frozen=True, gc=False):
    """A stored log record.

    `lsn` is the record's byte address in the log. `synced_lsn` is how far the log was durable when
    the record was written. `offset` counts the events published before this record. `position`
    counts the events fired (released to consumers) before it.
    """

    lsn: int
    synced_lsn: int
    kind: int
    epoch: int
    ts_ms: int
    offset: int
    offsets: int
    position: int
    positions: int
    body: memoryview

    @property
    def nbytes(self) -> int:
        """The encoded size, including the header."""
        return HEADER_BYTES + len(self.body)

    @property
    def next_lsn(self) -> int:
        """The LSN of the next record."""
        return self.lsn + HEADER_BYTES + len(self.body)

    @property
    def end(self) -> Point:
        """The boundary at which this record ends and the next one begins."""
        return Point(
            self.lsn + HEADER_BYTES + len(self.body),
            self.offset + self.offsets,
            self.position + self.positions,
            self.ts_ms,
        )
