"""Finds the events that the last compaction kept, by position. Worker threads read it too."""

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.keep import ENDED, Rows, read_keep
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue, Log, Record


class _Part(NamedTuple):
    """A KEEP record: the end of its positions, its LSN, and when its last event fired."""

    stop: int
    lsn: int
    fired_ms: int


class Compaction(msgspec.Struct, frozen=True, array_like=True):
    """A summary of one compaction's KEEP records; see `Keep` for the other fields."""

    parts: tuple[_Part, ...] = ()
    #: The first position that it kept, and when that fired.
    first: tuple[int, int] | None = None
    nbytes: int = 0
    tombstone_ms: int | None = None
    #: The end and time of its last record.
    end_lsn: int = 0
    ts_ms: int = 0


_Saved = tuple[Compaction, bytes, Compaction, bytes]
_decode: Final = msgspec.msgpack.Decoder(_Saved).decode


class KeptIndex(View):
    """The positions below `end` that compaction has kept. False if there was no compaction."""

    def __init__(self, store: KeyValue, log: Log) -> None:
        self._store = store
        self._log = log
        self.clear()

    def clear(self) -> None:
        #: The last complete compaction, and the one whose records are arriving.
        self.last = Compaction()
        self._next = Compaction()
        self.positions = PendingSet()
        self._next_positions = PendingSet()
        self.end = _end_of(self.last)
        self._is_changed = False

    def load(self, _lsn: int, /) -> None:
        if (saved := self._store.get(b"")) is not None:
            self.last, positions, self._next, next_positions = _decode(saved)
            self.positions = PendingSet.from_bytes(positions)
            self._next_positions = PendingSet.from_bytes(next_positions)
            self.end = _end_of(self.last)

    def __bool__(self) -> bool:
        return bool(self.last.parts)

    @property
    def first(self) -> int:
        """The first position that exists, or `end` if no lower one does."""
        return self.end if self.last.first is None else self.last.first[0]

    def apply(self, record: Record) -> None:
        """Apply a KEEP record."""
        keep = read_keep(record)
        self._is_changed = True
        if keep.start == 0:
            self._next = Compaction()
            self._next_positions = PendingSet()
        elif keep.start != _end_of(self._next):
            return  # Retention has deleted this compaction's first records.
        rows = keep.rows
        before = self._next
        self._next_positions.add_many(rows.positions)
        first = before.first
        fired_ms = 0
        if len(rows.positions):
            first = first or (rows.positions.item(0), rows.fired_ms.item(0))
            fired_ms = rows.fired_ms.item(-1)
        parts = (*before.parts, _Part(keep.stop, record.lsn, fired_ms))
        details = keep.nbytes, keep.tombstone_ms, record.next_lsn, record.ts_ms
        self._next = Compaction(parts, first, *details)
        if keep.stop >= keep.end:
            self.last = Compaction() if keep.end == ENDED else self._next
            self.positions = self._next_positions
            self.end = _end_of(self.last)
            self._next = Compaction()
            self._next_positions = PendingSet()

    def read(self, position: int) -> tuple[Rows, int] | None:
        """Read the record that covers a position; return its rows and `stop`. Does blocking I/O."""
        parts = self.last.parts
        i = bisect_right(parts, position, key=attrgetter("stop"))
        if i == len(parts):
            return None
        return read_keep(self._log.read(parts[i].lsn)).rows, parts[i].stop

    def tombstones_met(self) -> list[tuple[int, int]]:
        """Return `Keep.met` of the last compaction. Does blocking I/O."""
        if not self.last.parts:
            return []
        # Without that list, only the last compaction is known to have met them.
        return read_keep(self._log.read(self.last.parts[0].lsn)).met or [
            (self.end, self.last.ts_ms)
        ]

    def positions_of(self, offsets: Int64s) -> list[int]:
        """Return the positions of the kept events among `offsets`. Does blocking I/O."""
        found = list[int]()
        position = 0
        while (part := self.read(position)) is not None:
            rows, position = part
            found += rows.positions[np.isin(rows.offsets, offsets)].tolist()
        return found

    def first_since(self, time_ms: int) -> tuple[int, int] | None:
        """Return the position and time of the first kept event that fired at `time_ms` or later."""
        parts = self.last.parts if self.positions else ()
        i = bisect_left(parts, time_ms, key=attrgetter("fired_ms"))
        if i == len(parts):
            return None
        rows = read_keep(self._log.read(parts[i].lsn)).rows
        row = int(rows.fired_ms.searchsorted(time_ms))
        return rows.positions.item(row), rows.fired_ms.item(row)

    def gaps(self, position: int, count: int) -> tuple[list[tuple[int, int]], int]:
        """Return the ranges of removed positions from `position` on, and where the search ended.

        The search ends after `count` kept positions, or at `end`.
        """
        kept = self.positions.following(position, count)
        stop = kept[-1] + 1 if len(kept) == count else self.end
        edges = zip([position, *(at + 1 for at in kept)], [*kept, stop], strict=True)
        return [(start, end) for start, end in edges if start < end], stop

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        if not self._is_changed:
            return Changes()
        self._is_changed = False
        saved = self.last, self.positions.to_bytes(), self._next, self._next_positions.to_bytes()
        return Changes([(b"", msgspec.msgpack.encode(saved))])


def _end_of(compaction: Compaction) -> int:
    return compaction.parts[-1].stop if compaction.parts else 0
