"""Lists a replay's events in (due time, offset) order, whether pending or already fired.

The log is not in that order, so the scan makes repeated passes over it, region by region. Each pass
selects the next batch of (due time, offset) pairs. If a region has a sorted index file, only the
relevant pairs are read. Other regions are read in full, unless their due times are out of range.

Several records can give an event a due time: when it is published, rescheduled, or copied out of an
expired segment. The last such record within the replay wins. Outdated pairs and cancelled events
are removed from each batch.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, override

import numpy as np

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
#: The number of separate arrays at which a window is merged, to bound their overhead.
_PIECES: Final = 4096
#: The minimum size of a scanned region, and the maximum number of regions.
_REGION_BYTES: Final = 1024 * 1024
_REGIONS: Final = 16_384

#: (schedule_ts, offset) of an event.
Place = tuple[int, int]


@dataclass(slots=True)
class _Extent:
    """The minimum and maximum of the numbers added; initially an empty range."""

    low: int = UNBOUNDED
    high: int = -UNBOUNDED

    def add(self, numbers: Int64s) -> None:
        if len(numbers):
            self.low = min(self.low, int(numbers.min()))
            self.high = max(self.high, int(numbers.max()))

    def overlaps(self, low: int, high: int) -> bool:
        return self.low <= high and low <= self.high


class _Region:
    """A contiguous range of the log, with a summary of its contents."""

    def __init__(self, start_lsn: int, file: IndexFile | None = None) -> None:
        self.start_lsn = self.stop_lsn = start_lsn
        self.file = file
        #: The due times that this region's records assign within the replayed span.
        self.due = _Extent()
        #: The offsets that this region's MOVE records reschedule.
        self.moved = _Extent()


class ScheduleScan(Scan):
    """Lists the events due within a time range, in due-time order, as of a fixed log position."""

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
        #: Every region with a row in the span or a MOVE record; None before the survey.
        self._regions: list[_Region] | None = None
        #: Whether the last window was partial, so that no rows remain.
        self._exhausted = False

    @override
    async def next(self) -> Rows | None:
        """Return the next non-empty batch of offsets and due times, or None at the end."""
        if self._regions is None:
            self._regions = await self._survey()
        while not self._exhausted:
            window = await self._select(self._regions)
            self._exhausted = window.size < self._window
            if window.size:
                self._after = _last(window)
                current = await self._current(window, self._regions)
                if current.size:
                    return Rows(current.offsets, current.due_ms)
        return None

    async def _survey(self) -> list[_Region]:
        """Divide the log into regions, and find the range of due times in each."""
        lsn = self._history.log.start_lsn
        nbytes = max(_REGION_BYTES, (self._cut_lsn - lsn) // _REGIONS)
        usable = self._history.state.index.usable()
        regions: list[_Region] = []
        for file in [*(file for file in usable if file.header.stop_lsn <= self._cut_lsn), None]:
            gap_end = self._cut_lsn if file is None else file.header.start_lsn
            while lsn < gap_end:
                regions.append(await self._in_thread(partial(self._scanned, lsn, gap_end, nbytes)))
                lsn = regions[-1].stop_lsn
            if file is not None:
                regions.append(await self._in_thread(partial(self._indexed, file)))
                lsn = file.header.stop_lsn
        kept = [s for s in regions if s.due.low < UNBOUNDED or s.moved.low < UNBOUNDED]
        return sorted(kept, key=lambda region: region.due.low)

    def _scanned(self, start_lsn: int, stop_lsn: int, nbytes: int) -> _Region:
        """Scan about `nbytes` of the log to find its range of due times. Does blocking I/O."""
        region = _Region(start_lsn)
        for record, due in self._assignments(start_lsn, stop_lsn):
            region.stop_lsn = record.next_lsn
            region.due.add(self._inside(due).due_ms)
            if record.kind in {Kind.MOVE, Kind.ATOMIC}:
                region.moved.add(due.offsets[record.offsets :])
            if record.next_lsn >= start_lsn + nbytes:
                break
        return region

    def _indexed(self, file: IndexFile) -> _Region:
        """Summarize the part of the log that an index file covers, such as its due time range.

        Does blocking I/O.
        """
        header = file.header
        region = _Region(header.start_lsn, file)
        region.stop_lsn = header.stop_lsn
        if header.events and header.first_ms < self._span.end_ms:
            region.due.add(np.array([header.first_ms, header.last_ms]))
        moves = self._moves(region)
        region.due.add(self._inside(moves).due_ms)
        region.moved.add(moves.offsets)
        return region

    def _rows(self, region: _Region, last: Place) -> Due:
        """Read the (due time, offset) pairs still to be replayed from one part of the log.

        Pairs that sort after `last` are left out. Does blocking I/O.
        """

        def wanted(due: Due) -> Due:
            return _up_to(_later_than(self._inside(due), self._after), last)

        if (file := region.file) is not None:
            try:
                stored = file.timetable(self._after, min(last, (self._span.end_ms, -1)))
                return wanted(joined([stored, file.moves()]))
            except UnusableIndex as error:
                self._history.state.index.reject(file, error)
        found = (wanted(due) for _, due in self._assignments(region.start_lsn, region.stop_lsn))
        return joined([due for due in found if due.size])

    def _moves(self, region: _Region) -> Due:
        """Read the reschedules (MOVE records) of a log region, in log order. Does blocking I/O."""
        if region.file is not None:
            try:
                return region.file.moves()
            except UnusableIndex as error:
                self._history.state.index.reject(region.file, error)
        scan = records.flatten(self._history.log.scan(region.start_lsn, region.stop_lsn))
        return joined([records.read_due(record) for record in scan if record.kind == Kind.MOVE])

    async def _select(self, regions: list[_Region]) -> Due:
        """Return the next sorted batch of (due time, offset) pairs.

        The batch may include outdated due times of rescheduled events.
        """
        found: list[Due] = []
        count = 0
        last: Place = (UNBOUNDED, UNBOUNDED)
        for region in regions:
            if region.due.low > last[0]:
                break  # The regions are sorted by their earliest due time.
            if region.due.high < self._after[0]:
                continue
            rows = await self._in_thread(partial(self._rows, region, last))
            if rows.size:
                found.append(rows)
                count += rows.size
            if count >= 2 * self._window:
                found = [await self._smallest(found)]
                count = found[0].size
                last = _last(found[0])
            elif len(found) >= _PIECES:
                found = [joined(found)]
        return await self._smallest(found)

    async def _smallest(self, found: list[Due]) -> Due:
        ordered = await self._in_thread(joined(found).ordered)
        return Due(ordered.due_ms[: self._window], ordered.offsets[: self._window])

    async def _current(self, window: Due, regions: list[_Region]) -> Due:
        """Drop (due time, offset) pairs that are duplicates, or were rescheduled or cancelled."""
        offsets = np.unique(window.offsets)
        low, high = int(offsets[0]), int(offsets[-1])
        latest = np.full(len(offsets), NOW, np.int64)
        moves = [region for region in regions if region.moved.overlaps(low, high)]
        for region in sorted(moves, key=lambda region: region.start_lsn):
            due = await self._in_thread(partial(self._moves, region))
            places = np.searchsorted(offsets, due.offsets)
            places[places == len(offsets)] = 0
            ours = offsets[places] == due.offsets
            # Where an index repeats, NumPy assigns the last value.
            latest[places[ours]] = due.due_ms[ours]
        moved_to = latest[np.searchsorted(offsets, window.offsets)]
        holds = (moved_to == NOW) | (moved_to == window.due_ms)
        # An event that was rescheduled back to an earlier due time appears twice.
        holds[1:] &= (np.diff(window.due_ms) != 0) | (np.diff(window.offsets) != 0)
        holds &= ~np.isin(window.offsets, self._history.cancelled(offsets))
        return window.where(holds)

    def _inside(self, due: Due) -> Due:
        return due.where((due.due_ms >= self._span.start_ms) & (due.due_ms < self._span.end_ms))

    def _assignments(self, start_lsn: int, stop_lsn: int) -> Iterator[tuple[Record, Due]]:
        """Iterate over the records in an LSN range, each with the due times that it assigns."""
        return ((r, _assigned_by(r)) for r in self._history.log.scan(start_lsn, stop_lsn))


def _assigned_by(record: Record) -> Due:
    match record.kind:
        case Kind.PUBLISH:
            due_ms = np.frombuffer(records.read_batch(record).due, np.int64)
            return Due(due_ms, np.arange(record.offset, record.offset + len(due_ms)))
        case Kind.MOVE:
            return records.read_due(record)
        case Kind.CARRY:
            carry = Carry(record)
            return Due(carry.due_ms, carry.offsets)
        case Kind.ATOMIC:
            return joined([_assigned_by(part) for part in records.parts(record)])
    return NOTHING


def _last(due: Due) -> Place:
    return int(due.due_ms[-1]), int(due.offsets[-1])


def _later_than(due: Due, place: Place) -> Due:
    at, offset = place
    return due.where((due.due_ms > at) | ((due.due_ms == at) & (due.offsets > offset)))


def _up_to(due: Due, place: Place) -> Due:
    at, offset = place
    return due.where((due.due_ms < at) | ((due.due_ms == at) & (due.offsets <= offset)))
