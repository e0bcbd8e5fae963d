"""The course in order of (schedule_ts, offset), over events pending and fired alike.

The order is found by selection: each pass over the stretches of the log keeps a window of the smallest
rows after the last one sent. A stretch with an index file has its rows in order, and only those in
question are read. Other stretches are scanned, after a survey of the due times that occur in each.

What the log says is taken literally. PUBLISH, MOVE and CARRY each say "this offset is due then"; the
last one below the cut holds. So a window may contain rows that a later MOVE made stale; they are struck out
afterwards, as are events that are cancelled.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
from typing_extensions import override

from chronosdb.node.partition.history import History
from chronosdb.node.partition.index.index_file import IndexFile, UnusableIndex
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.due import NOTHING, Due, Int64s, joined
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.replay.scans import UNBOUNDED, Rows, Scan, Span
from chronosdb.wal import Record
from chronosdb.wire.batch import NOW

#: Rows in one window; twice as many are held while it is selected, 16 bytes each.
_WINDOW: Final = 131_072
#: Pieces of a window that are held apart, at most: arrays cost memory too.
_PIECES: Final = 4096
#: A stretch is at least so long, and there are at most so many of them.
_STRETCH_BYTES: Final = 1024 * 1024
_STRETCHES: Final = 16_384

#: (schedule_ts, offset) of an event.
Place = tuple[int, int]


@dataclass(slots=True)
class _Extent:
    """The smallest and the largest of some numbers; of none, an empty range."""

    low: int = UNBOUNDED
    high: int = -UNBOUNDED

    def add(self, numbers: Int64s) -> None:
        if len(numbers):
            self.low = min(self.low, int(numbers.min()))
            self.high = max(self.high, int(numbers.max()))

    def meets(self, low: int, high: int) -> bool:
        return self.low <= high and low <= self.high


class _Stretch:
    """A part of the log: what lies in it."""

    def __init__(self, start_lsn: int, file: IndexFile | None = None) -> None:
        self.start_lsn = self.stop_lsn = start_lsn
        self.file = file
        #: Due times of the range, as PUBLISH and MOVE say them.
        self.due = _Extent()
        #: Offsets that a MOVE in here is about.
        self.moved = _Extent()


class ScheduleScan(Scan):
    """Events due in `span`, behind `after`, of the log below `cut_lsn`."""

    def __init__(
        self,
        history: History,
        cut_lsn: int,
        span: Span,
        *,
        after: Place,
    ) -> None:
        self._history = history
        self._cut_lsn = cut_lsn
        self._after = after
        self._span = span
        self._window = _WINDOW
        self._in_thread = history.events.in_thread
        #: Invariant: every stretch that holds a row of the range or a MOVE; None before the survey.
        self._stretches: list[_Stretch] | None = None
        #: The last window was not full: there is nothing behind it.
        self._exhausted = False

    @override
    async def next(self) -> Rows | None:
        """This one follows nothing, and its rows are never none."""
        if self._stretches is None:
            self._stretches = await self._survey()
        while not self._exhausted:
            window = await self._select(self._stretches)
            self._exhausted = window.size < self._window
            if window.size:
                self._after = _last(window)
                current = await self._current(window, self._stretches)
                if current.size:
                    return Rows(current.offsets, current.due_ms)
        return None

    async def _survey(self) -> list[_Stretch]:
        """Divide the log into stretches, and learn what each holds."""
        lsn = self._history.log.start_lsn
        nbytes = max(_STRETCH_BYTES, (self._cut_lsn - lsn) // _STRETCHES)
        usable = self._history.state.index.usable()
        stretches: list[_Stretch] = []
        for file in [*(file for file in usable if file.header.stop_lsn <= self._cut_lsn), None]:
            gap_end = self._cut_lsn if file is None else file.header.start_lsn
            while lsn < gap_end:
                stretches.append(
                    await self._in_thread(partial(self._scanned, lsn, gap_end, nbytes))
                )
                lsn = stretches[-1].stop_lsn
            if file is not None:
                stretches.append(await self._in_thread(partial(self._indexed, file)))
                lsn = file.header.stop_lsn
        kept = [s for s in stretches if s.due.low < UNBOUNDED or s.moved.low < UNBOUNDED]
        return sorted(kept, key=lambda stretch: stretch.due.low)

    def _scanned(self, start_lsn: int, stop_lsn: int, nbytes: int) -> _Stretch:
        """Survey about `nbytes` of the log. Blocks."""
        stretch = _Stretch(start_lsn)
        for record, due in self._said(start_lsn, stop_lsn):
            stretch.stop_lsn = record.next_lsn
            stretch.due.add(self._inside(due).due_ms)
            if record.kind == Kind.MOVE:
                stretch.moved.add(due.offsets)
            if record.next_lsn >= start_lsn + nbytes:
                break
        return stretch

    def _indexed(self, file: IndexFile) -> _Stretch:
        """Survey the stretch of an index file. Blocks."""
        header = file.header
        stretch = _Stretch(header.start_lsn, file)
        stretch.stop_lsn = header.stop_lsn
        if header.events and header.first_ms < self._span.end_ms:
            stretch.due.add(np.array([header.first_ms, header.last_ms]))
        moves = self._moves(stretch)
        stretch.due.add(self._inside(moves).due_ms)
        stretch.moved.add(moves.offsets)
        return stretch

    def _rows(self, stretch: _Stretch, last: Place) -> Due:
        """Read the rows of a stretch from after the last one sent up to `last`. Blocks."""

        def wanted(due: Due) -> Due:
            return _up_to(_behind(self._inside(due), self._after), last)

        if (file := stretch.file) is not None:
            try:
                stored = file.timetable(self._after, min(last, (self._span.end_ms, -1)))
                return wanted(joined([stored, file.moves()]))
            except UnusableIndex as error:
                self._history.state.index.reject(file, error)
        found = (wanted(due) for _, due in self._said(stretch.start_lsn, stretch.stop_lsn))
        return joined([due for due in found if due.size])

    def _moves(self, stretch: _Stretch) -> Due:
        """Read the contents of a stretch's MOVE records, in log order. Blocks."""
        if stretch.file is not None:
            try:
                return stretch.file.moves()
            except UnusableIndex as error:
                self._history.state.index.reject(stretch.file, error)
        scan = self._history.log.scan(stretch.start_lsn, stretch.stop_lsn)
        return joined([records.read_due(record) for record in scan if record.kind == Kind.MOVE])

    async def _select(self, stretches: list[_Stretch]) -> Due:
        """The next rows that the log speaks of, a window at most, in order."""
        found: list[Due] = []
        count = 0
        last: Place = (UNBOUNDED, UNBOUNDED)
        for stretch in stretches:
            if stretch.due.low > last[0]:
                break  # and so is every one after it
            if stretch.due.high < self._after[0]:
                continue
            rows = await self._in_thread(partial(self._rows, stretch, last))
            if rows.size:
                found.append(rows)
                count += rows.size
            if count >= 2 * self._window:
                found = [await self._smallest(found)]
                count, last = found[0].size, _last(found[0])
            elif len(found) >= _PIECES:
                found = [joined(found)]
        return await self._smallest(found)

    async def _smallest(self, found: list[Due]) -> Due:
        ordered = await self._in_thread(joined(found).ordered)
        return Due(ordered.due_ms[: self._window], ordered.offsets[: self._window])

    async def _current(self, window: Due, stretches: list[_Stretch]) -> Due:
        """Those of a window that hold: the last word on the event, once, and it is not cancelled."""
        offsets = np.unique(window.offsets)
        low, high = int(offsets[0]), int(offsets[-1])
        latest = np.full(len(offsets), NOW, np.int64)
        moves = [stretch for stretch in stretches if stretch.moved.meets(low, high)]
        for stretch in sorted(moves, key=lambda stretch: stretch.start_lsn):
            due = await self._in_thread(partial(self._moves, stretch))
            places = np.searchsorted(offsets, due.offsets)
            places[places == len(offsets)] = 0
            ours = offsets[places] == due.offsets
            # Where an index repeats, NumPy assigns the last value.
            latest[places[ours]] = due.due_ms[ours]
        said = latest[np.searchsorted(offsets, window.offsets)]
        holds = (said == NOW) | (said == window.due_ms)
        # Moved away and back: the log says the same twice.
        holds[1:] &= (np.diff(window.due_ms) != 0) | (np.diff(window.offsets) != 0)
        holds &= ~np.isin(window.offsets, self._history.cancelled(offsets))
        return window.where(holds)

    def _inside(self, due: Due) -> Due:
        return due.where((due.due_ms >= self._span.start_ms) & (due.due_ms < self._span.end_ms))

    def _said(self, start_lsn: int, stop_lsn: int) -> Iterator[tuple[Record, Due]]:
        """The records of a part of the log, and when each says what is due."""
        return ((r, _said_by(r)) for r in self._history.log.scan(start_lsn, stop_lsn))


def _said_by(record: Record) -> Due:
    match record.kind:
        case Kind.PUBLISH:
            due_ms = np.frombuffer(records.read_batch(record).due, np.int64)
            return Due(due_ms, np.arange(record.offset, record.offset + len(due_ms)))
        case Kind.MOVE:
            return records.read_due(record)
        case Kind.CARRY:
            carry = Carry(record)
            return Due(carry.due_ms, carry.offsets)
    return NOTHING


def _last(due: Due) -> Place:
    return int(due.due_ms[-1]), int(due.offsets[-1])


def _behind(due: Due, place: Place) -> Due:
    at, offset = place
    return due.where((due.due_ms > at) | ((due.due_ms == at) & (due.offsets > offset)))


def _up_to(due: Due, place: Place) -> Due:
    at, offset = place
    return due.where((due.due_ms < at) | ((due.due_ms == at) & (due.offsets <= offset)))
