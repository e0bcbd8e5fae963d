"""KEEP records: the fired events that survive a compaction, restated with their positions.

A compaction restates all positions below its `end` in consecutive records, which together replace the
previous compaction's. The events themselves are in CARRY records.
"""

from typing import Final, NamedTuple

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import Due, Int64s
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import Draft, Record

#: Bytes per event, and the most events in one record.
ROW_BYTES: Final = 32
ROWS_MAX: Final = 4096
#: The `end` of a record which says that the partition is no longer compacted.
ENDED: Final = -1


class Rows(NamedTuple):
    """Fired events in position order."""

    positions: Int64s
    offsets: Int64s
    due_ms: Int64s
    fired_ms: Int64s

    @property
    def due(self) -> Due:
        return Due(self.due_ms, self.offsets)

    def part(self, start: int, stop: int) -> Rows:
        """Return the rows with these indices."""
        return Rows(*(column[start:stop] for column in self))

    def between(self, start: int, stop: int) -> Rows:
        """Return the rows with positions in `[start, stop)`."""
        return self.part(*self.positions.searchsorted([start, stop]).tolist())


class Keep(msgspec.Struct, frozen=True, array_like=True):
    """The body of a KEEP record: of the positions `[start, stop)`, only those in `columns` exist."""

    start: int
    stop: int
    #: The last record's `stop`.
    end: int
    #: The size of all that the compaction wrote.
    nbytes: int
    #: When a compaction first met the oldest tombstone that it kept, if there is one.
    tombstone_ms: int | None
    #: The i64 columns of `Rows`.
    columns: bytes
    #: Only in the first record: ascending positions, each with a time by which a compaction had met
    #: the tombstones below it.
    met: list[tuple[int, int]] = []

    @property
    def rows(self) -> Rows:
        return Rows(*np.frombuffer(self.columns, "<i8").reshape(4, len(self.columns) // ROW_BYTES))

    def draft(self, ts_ms: int, epoch: int) -> Draft:
        """Build the record."""
        fields = msgspec.structs.astuple(self)
        body = msgspec.msgpack.encode(fields if self.met else fields[:-1])
        return Draft(Kind.KEEP, ts_ms, (body,), epoch=epoch)


_decode: Final = msgspec.msgpack.Decoder(Keep).decode


def read_keep(record: Record) -> Keep:
    """Decode a KEEP record."""
    return _decode(record.body)
