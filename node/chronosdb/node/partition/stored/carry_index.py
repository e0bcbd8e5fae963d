"""Finds carried events by offset.

Before deleting an old log segment, retention copies the events that are still needed to the end of
the log. The copies are stored in CARRY records.

Records applied since the last checkpoint are indexed in memory. Older ones have one row per offset
range in the key-value store. The key is the range's last offset, so a forward seek finds the row.
Ranges overlap only if retention was interrupted. Rows of deleted records are ignored. Worker
threads also read the index.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored.carry import EVENTS_MAX, Carry
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue, Log

#: A run's last offset, and the lsn of its record.
_KEY: Final = struct.Struct(">QQ")
#: The run's first offset.
_VALUE: Final = struct.Struct("<Q")


class Spans(NamedTuple):
    """The ranges of event offsets stored in one log record, and that record's LSN."""

    lsn: int
    starts: list[int]
    #: Ascending.
    lasts: list[int]

    def contains(self, offset: int) -> bool:
        """Tell whether this CARRY record holds the event at `offset`."""
        i = bisect_left(self.lasts, offset)
        return i < len(self.lasts) and self.starts[i] <= offset

    @classmethod
    def of(cls, carry: Carry) -> Spans:
        return cls(carry.start, carry.starts.tolist(), carry.lasts.tolist())


class DeletedCarry(NamedTuple):
    """Identifies the index entries to remove after their log record was deleted."""

    lsn: int
    lasts: Int64s

    @classmethod
    def of(cls, carry: Carry) -> DeletedCarry:
        return cls(carry.start, carry.lasts)


class CarryIndex(View):
    """An index that finds a partition's carried events by offset.

    A carried event was copied to the end of the log so that its old segment could be deleted.
    """

    def __init__(self, store: KeyValue, log: Log) -> None:
        self._store = store
        self._log = log
        self.clear()

    def clear(self) -> None:
        """Drop the index entries that are held in memory; saved ones are unaffected."""
        # Replaced, never changed: another thread may be reading them.
        #: Applied since the last checkpoint began.
        self._fresh: tuple[Spans, ...] = ()
        #: Being written by the running checkpoint.
        self._writing: tuple[Spans, ...] = ()

    def add(self, carry: Carry) -> None:
        """Index a CARRY record."""
        self._fresh = (*self._fresh, Spans.of(carry))

    def find(self, offset: int) -> int | None:
        """Return the LSN of a CARRY record that holds `offset`, or None if there is none."""
        return next(self.find_all(offset), None)

    def find_all(self, offset: int) -> Iterator[int]:
        """Yield the LSNs of all CARRY records that hold `offset`."""
        start_lsn = self._log.start_lsn
        for spans in (*reversed(self._fresh), *reversed(self._writing)):
            if spans.lsn >= start_lsn and spans.contains(offset):
                yield spans.lsn
        # No run has more than EVENTS_MAX events.
        rows = self._store.scan(_KEY.pack(offset, 0), _KEY.pack(offset + EVENTS_MAX, 0))
        for key, value in rows:
            _, lsn = _KEY.unpack(key)
            [start] = _VALUE.unpack(value)
            if lsn >= start_lsn and start <= offset:
                yield lsn

    def following(self, start: int, stop: int, count: int) -> Int64s:
        """Return the first `count` carried offsets in `[start, stop)`."""
        start_lsn = self._log.start_lsn
        found = PendingSet()
        for spans in (*self._fresh, *self._writing):
            if spans.lsn >= start_lsn and spans.lasts[-1] >= start:
                for first, last in zip(spans.starts, spans.lasts, strict=True):
                    found.add_range(first, last + 1)
        rows = 0
        limit = stop + EVENTS_MAX
        for key, value in self._store.scan(_KEY.pack(start, 0), _KEY.pack(limit, 0)):
            last, lsn = _KEY.unpack(key)
            if last >= limit:
                break
            if lsn >= start_lsn:
                found.add_range(_VALUE.unpack(value)[0], last + 1)
                # Stop the scan early once enough offsets are found. Runs may overlap, so count the
                # offsets, and not only the rows.
                if (rows := rows + 1) % count == 0 and len(found.between(start, last + 1)) >= count:
                    limit = min(limit, last + EVENTS_MAX)
        return np.array([at for at in found.following(start, count) if at < stop], np.int64)

    def load(self, _lsn: int, /) -> None:
        """Load nothing: saved entries are read when they are needed."""

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Capture the unsaved entries, which stay in memory until `end_checkpoint`."""
        assert not self._writing
        self._writing, self._fresh = self._fresh, ()
        return Changes(
            (_KEY.pack(last, spans.lsn), _VALUE.pack(start))
            for spans in self._writing
            for start, last in zip(spans.starts, spans.lasts, strict=True)
        )

    def end_checkpoint(self) -> None:
        """Free the in-memory index entries that the checkpoint has saved."""
        self._writing = ()

    def forget(self, gone: Iterable[DeletedCarry]) -> None:
        """Remove the saved index entries of deleted CARRY records. Does blocking I/O."""
        for lsn, lasts in gone:
            self._store.write((), [_KEY.pack(last, lsn) for last in lasts.tolist()])
