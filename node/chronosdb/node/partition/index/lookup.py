"""Reading events by offset in any order, with bounded memory. Does blocking I/O.

Long ranges of consecutive offsets are read straight from the log. Scattered offsets are read
through the index files, falling back to the log where a file is missing or corrupt.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from chronosdb.node.partition.index.event_index import EventIndex
from chronosdb.node.partition.index.index_file import UnusableIndex
from chronosdb.node.partition.index.rows import Rows
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import EventReader, Slice, page_of
from chronosdb.wal import CorruptRecord, OutOfRange

#: Events in one read, at most.
EVENTS_MAX: Final = 65_536
#: A longer read in log order saves nothing, and no longer fits the processor's caches.
_IN_ORDER_EVENTS: Final = 8192
#: A page is encoded without a break for other threads, and freed as a whole.
_PAGE_EVENTS: Final = 1024
#: Records stay in memory until their events are copied to a page: this much of them at most.
_PINNED_BYTES: Final = 1024 * 1024
#: With fewer events than this in a record, decoding records costs more than the index.
_RECORD_EVENTS: Final = 16


class _OverBudget(Exception):
    """A read exceeded its memory limit because its events are much larger than estimated."""


class _Budget:
    """Counts the events and bytes of one read, and aborts the read above a byte limit."""

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self.events = self.nbytes = 0

    def charge(self, events: int, nbytes: int) -> None:
        self.events += events
        self.nbytes += nbytes
        if self.nbytes > self._limit:
            raise _OverBudget


class Lookup:
    """Reads one partition's events by offset.

    An instance is thread-safe as long as each thread passes its own `EventReader`.
    """

    def __init__(self, index: EventIndex) -> None:
        self._index = index
        #: The mean size of the events that were read last.
        self.event_bytes = 256
        #: The number of scattered events that were read without the index so far.
        self.scanned = 0

    def read(self, reader: EventReader, offsets: Int64s, nbytes: int) -> list[Page]:
        """Read the events at `offsets` in order, stopping after about `nbytes` bytes.

        At least one event is read, whatever its size. Otherwise the result is at most twice the
        requested size.

        Raises:
            OutOfRange: the first event is not stored.
            CorruptRecord: the first event is corrupt.
        """
        count = min(len(offsets), EVENTS_MAX)
        while True:
            count = max(1, min(count, nbytes // self.event_bytes))
            budget = _Budget(2 * nbytes if count > 1 else np.inf)
            try:
                if self._is_in_log_order(offsets[:count]):
                    count = min(count, _IN_ORDER_EVENTS)
                    return list(_log_pages(reader, offsets[:count], budget))
                return self._gather(reader, offsets[:count], budget)
            except _OverBudget, OutOfRange, CorruptRecord:
                if count == 1:
                    raise
                count //= 2
            finally:
                if budget.events:
                    self.event_bytes = budget.nbytes // budget.events

    def _is_in_log_order(self, offsets: Int64s) -> bool:
        """Tell whether `offsets` are sequential enough to read from the log without the index."""
        streak = len(offsets) / (1 + np.count_nonzero(np.diff(offsets) != 1))
        first = int(offsets[0])
        if streak < _RECORD_EVENTS or first < self._index.log.start_offset:
            return False
        file = self._index.file_with(first)
        if file is None:
            return bool(streak >= min(len(offsets), _PAGE_EVENTS))
        return bool(_RECORD_EVENTS <= file.header.events / file.header.records <= streak)

    def _gather(self, reader: EventReader, offsets: Int64s, budget: _Budget) -> list[Page]:
        """Read each index file once, then put the events into the order of `offsets`."""
        parts: list[Rows] = []
        places: list[Int64s] = []
        for file, indices in self._index.locate(offsets):
            if file is not None:
                try:
                    parts.append(file.read(offsets[indices], budget.charge))
                    places.append(indices)
                    continue
                except UnusableIndex as error:
                    self._index.reject(file, error)
                except OutOfRange:  # retention has just carried these events elsewhere
                    pass
            places.append(indices[offsets[indices].argsort()])
            self.scanned += len(indices)
            misses = reader.misses
            parts += map(Rows.of, _log_pages(reader, offsets[places[-1]], budget))
            if reader.misses > misses:
                self._index.missed = True
        rows = Rows.joined(parts)
        parts.clear()
        order = np.empty(len(offsets), np.int64)
        order[np.concatenate(places)] = np.arange(len(offsets))
        pages = []
        for start in range(0, len(order), _PAGE_EVENTS):
            some = order[start : start + _PAGE_EVENTS]
            pages.append(rows.take(some).page())
            rows.bodies[some] = None
        return pages


def _log_pages(reader: EventReader, offsets: Int64s, budget: _Budget) -> Iterator[Page]:
    """Read the events at `offsets` straight from the log, and yield them in batches."""
    for slices in _page_slices(reader.slices(offsets.tolist())):
        page = page_of(slices)
        budget.charge(page.batch.count, len(page.batch.blob))
        yield page


def _page_slices(slices: Iterator[Slice]) -> Iterator[list[Slice]]:
    """Group ranges of events into lists of bounded total size, without splitting any range."""
    group: list[Slice] = []
    events = pinned = 0
    for piece in slices:
        count = piece.stop - piece.start
        is_new = not group or piece.stored is not group[-1].stored
        if group and (events + count > _PAGE_EVENTS or (is_new and pinned >= _PINNED_BYTES)):
            yield group
            group = []
            events = 0
            pinned = 0
        group.append(piece)
        events += count
        if is_new:
            pinned += len(piece.stored.batch.blob)
    yield group
