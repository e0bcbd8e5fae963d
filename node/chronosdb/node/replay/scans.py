"""Replay scans in publish order and in delivery order.

Both orders follow the log, so a scan's state is one increasing offset or position.
"""

from functools import partial
from typing import Final, NamedTuple, Protocol, override

import numpy as np

from chronosdb.node.partition.history import History
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due, Int64s, joined
from chronosdb.node.partition.stored.reader import EventReader, Stored
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import CorruptRecord, Record
from chronosdb.wire.limits import MIN_TIME_MS

#: Greater than every offset, position and time.
UNBOUNDED: Final = 2**63 - 1
#: The approximate limits of one scan step, in rows and in log bytes.
_ROWS: Final = 16_384
_SCAN_BYTES: Final = 256 * 1024


class Span(NamedTuple):
    """A half-open range of times."""

    start_ms: int
    end_ms: int


class Rows(NamedTuple):
    """The offsets of a replay's next events, with due and fire times if the scan knows them."""

    offsets: Int64s
    #: Each event's latest due time; None to use the published due times.
    due_ms: Int64s | None = None
    #: None if the scan has no positions. A scan of cancellations has their marks and times here.
    positions: Int64s | None = None
    #: Each event's fire time, if the scan has positions.
    fired_ms: Int64s | None = None


NO_ROWS: Final = Rows(np.empty(0, np.int64))


class Scan(Protocol):
    """A source of event offsets in replay order."""

    async def next(self) -> Rows | None:
        """Return the next batch of offsets: empty if none is available yet, None at the end.

        Raises:
            OutOfRange: retention has deleted the next records.
            CorruptRecord: a log record is corrupt.
        """
        ...


class RangeScan(Scan):
    """The base class of scans that read a range of events in log order and filter them by time."""

    def __init__(self, history: History, at: int, stop: int, span: Span, *, follows: bool) -> None:
        self._history = history
        #: The next offset or position.
        self.at = at
        self._stop = stop
        self._span = span
        self._follows = follows


class PublishScan(RangeScan):
    """Lists, in offset order, the events that were published within a time range."""

    @override
    async def next(self) -> Rows | None:
        committed = min(self._stop, self._history.end_offset)
        if self.at < committed and self._span == (MIN_TIME_MS, UNBOUNDED):
            start, self.at = self.at, min(self.at + _ROWS, committed)
            return Rows(np.arange(start, self.at, dtype=np.int64))
        if self.at >= committed:
            return self._next(committed)
        return await self._history.events.in_thread(partial(self._next, committed))

    def _next(self, committed: int) -> Rows | None:
        """Find the next batch of committed offsets in the time range. May do blocking I/O."""
        reader = self._history.events.reader()
        while self.at < committed:
            first = reader.stored(self.at)
            if first.published_ms >= self._span.end_ms:
                return None
            # Cover many small records in one step.
            stop = min(max(first.stop, self.at + _ROWS), committed)
            if not self._are_all_wanted(reader, first, stop):
                stop = min(first.stop, committed)
            start, self.at = self.at, stop
            if first.published_ms >= self._span.start_ms:
                return Rows(np.arange(start, stop, dtype=np.int64))
        return NO_ROWS if self._follows and self.at < self._stop else None

    def _are_all_wanted(self, reader: EventReader, first: Stored, stop: int) -> bool:
        """Tell whether a range of events can be replayed without checking each publish time."""
        if stop <= first.stop:
            return True
        last = reader.stored(stop - 1)
        return self._span.start_ms <= first.published_ms <= last.published_ms < self._span.end_ms


class FireScan(RangeScan):
    """Lists, in delivery order, the events that fired within a time range."""

    @override
    async def next(self) -> Rows | None:
        committed = min(self._stop, self._history.end_position)
        if self.at >= committed:
            return self._next(committed)
        return await self._history.events.in_thread(partial(self._next, committed))

    def _next(self, committed: int) -> Rows | None:
        """Find the next batch of events that fired in the time range. May do blocking I/O."""
        while self.at < committed:
            record = self._history.log.at_position(self.at)
            if record.ts_ms >= self._span.end_ms:
                return None
            if record.ts_ms >= self._span.start_ms:
                return self._rows(record, committed)
            self.at = min(record.position + record.positions, committed)
        return NO_ROWS if self._follows and self.at < self._stop else None

    def _rows(self, first: Record, committed: int) -> Rows:
        """Collect one bounded batch of fired events, reading the log from record `first` on."""
        start = self.at
        dues = []
        times = []
        try:
            for record in self._history.log.scan(first.lsn, self._history.end_lsn):
                if record.ts_ms >= self._span.end_ms or record.lsn - first.lsn > _SCAN_BYTES:
                    break
                if record.kind == Kind.FIRE:
                    skip = slice(self.at - record.position, committed - record.position)
                    due_ms, offsets = records.read_due(record)
                    dues.append(Due(due_ms[skip], offsets[skip]))
                    times.append(np.full(dues[-1].size, record.ts_ms, np.int64))
                    self.at += dues[-1].size
                    if self.at - start >= _ROWS or self.at == committed:
                        break
        except CorruptRecord:
            # The corrupt record may be irrelevant. If it is needed, the next step raises.
            if not dues:
                raise
        due_ms, offsets = joined(dues)
        return Rows(offsets, due_ms, np.arange(start, self.at), np.concatenate(times))
