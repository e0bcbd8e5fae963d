"""Courses: which events come next, in publish order and in delivery order.

Both orders are those of the log, so a course is one number that grows: an offset, or a position.
"""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple, Protocol

import numpy as np
from typing_extensions import override

from chronosdb.node.partition.history import History
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due, Int64s, joined
from chronosdb.node.partition.stored.reader import EventReader, Stored
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import CorruptRecord, Record
from chronosdb.wire.limits import MIN_TIME_MS

#: Beyond any offset, position and time.
UNBOUNDED: Final = 2**63 - 1
#: Of single events, about so many make one answer; the log is read so far for them.
_ROWS: Final = 16_384
_STRETCH_BYTES: Final = 256 * 1024


class Span(NamedTuple):
    """A half-open range of times."""

    start_ms: int
    end_ms: int


class Rows(NamedTuple):
    """Events in the order of a replay."""

    offsets: Int64s
    #: When each is due, or was when it fired; None: as published.
    due_ms: Int64s | None = None
    #: Of the first of them; the others follow densely. None: positions are not known here.
    first_position: int | None = None
    #: When each fired, where positions are known.
    fired_ms: Int64s | None = None


NO_ROWS: Final = Rows(np.empty(0, np.int64))


class Scan(Protocol):
    """Where the events of a replay come from."""

    async def next(self) -> Rows | None:
        """The next rows; none of them: there is nothing more for now; None: nor will there be.

        Raises:
            OutOfRange: the log does not reach back there any more.
            DamagedRecord: the log's bytes are not what was written.
        """
        ...


class PublishScan(Scan):
    """Events by offset, from `at` to before `stop`, of those that were published in `span`."""

    def __init__(self, history: History, at: int, stop: int, span: Span, *, follows: bool) -> None:
        self._history = history
        self._at = at
        self._stop = stop
        self._span = span
        self._follows = follows

    @override
    async def next(self) -> Rows | None:
        committed = min(self._stop, self._history.end_offset)
        if self._at < committed and self._span == (MIN_TIME_MS, UNBOUNDED):
            start, self._at = self._at, min(self._at + _ROWS, committed)
            return Rows(np.arange(start, self._at, dtype=np.int64))
        if self._at >= committed:
            return self._next(committed)
        return await self._history.events.in_thread(partial(self._next, committed))

    def _next(self, committed: int) -> Rows | None:
        """Find the next rows below `committed`. Blocks, if there are any."""
        reader = self._history.events.reader()
        while self._at < committed:
            first = reader.stored(self._at)
            if first.published_ms >= self._span.end_ms:
                return None
            # Of records that are small, many at once.
            stop = min(max(first.stop, self._at + _ROWS), committed)
            if not self._are_all_wanted(reader, first, stop):
                stop = min(first.stop, committed)
            start, self._at = self._at, stop
            if first.published_ms >= self._span.start_ms:
                return Rows(np.arange(start, stop, dtype=np.int64))
        return NO_ROWS if self._follows and self._at < self._stop else None

    def _are_all_wanted(self, reader: EventReader, first: Stored, stop: int) -> bool:
        """Whether all events from a record on to before `stop` were published in the span."""
        if stop <= first.stop:
            return True
        last = reader.stored(stop - 1)
        return self._span.start_ms <= first.published_ms <= last.published_ms < self._span.end_ms


class FireScan(Scan):
    """Events by position, from `at` to before `stop`, of those that fired in `span`."""

    def __init__(self, history: History, at: int, stop: int, span: Span, *, follows: bool) -> None:
        self._history = history
        self._at = at
        self._stop = stop
        self._span = span
        self._follows = follows

    @override
    async def next(self) -> Rows | None:
        committed = min(self._stop, self._history.end_position)
        if self._at >= committed:
            return self._next(committed)
        return await self._history.events.in_thread(partial(self._next, committed))

    def _next(self, committed: int) -> Rows | None:
        """Find the next rows below `committed`. Blocks, if there are any."""
        while self._at < committed:
            record = self._history.log.at_position(self._at)
            if record.ts_ms >= self._span.end_ms:
                return None
            if record.ts_ms >= self._span.start_ms:
                return self._rows(record, committed)
            self._at = min(record.position + record.positions, committed)
        return NO_ROWS if self._follows and self._at < self._stop else None

    def _rows(self, first: Record, committed: int) -> Rows:
        """What fired by this record and, if that is little, by those that follow soon after it."""
        start, dues, times = self._at, [], []
        try:
            for record in self._history.log.scan(first.lsn, self._history.end_lsn):
                if record.ts_ms >= self._span.end_ms or record.lsn - first.lsn > _STRETCH_BYTES:
                    break
                if record.kind == Kind.FIRE:
                    skip = slice(self._at - record.position, committed - record.position)
                    due_ms, offsets = records.read_due(record)
                    dues.append(Due(due_ms[skip], offsets[skip]))
                    times.append(np.full(dues[-1].size, record.ts_ms, np.int64))
                    self._at += dues[-1].size
                    if self._at - start >= _ROWS or self._at == committed:
                        break
        except CorruptRecord:
            # Damage on the way need not be in what is wanted next: then who looks there finds out.
            if not dues:
                raise
        due_ms, offsets = joined(dues)
        return Rows(offsets, due_ms, start, np.concatenate(times))
