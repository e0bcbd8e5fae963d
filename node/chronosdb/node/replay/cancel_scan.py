"""The scan of cancelled events, in the order of their cancellation.

A record can cancel many events. Each cancellation has a *mark*: the record's LSN plus the event's
number in it, from 1. A scan resumes from a time and a mark, so a client never chooses an LSN to read.
"""

from typing import Final, NamedTuple, override

import numpy as np

from chronosdb.node.partition.history import History
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Bools
from chronosdb.node.partition.stored.due import NOTHING, Int64s
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.replay.scans import NO_ROWS, Rows, Scan, Span
from chronosdb.wal import OutOfRange, Record
from chronosdb.wire import messages as m

#: The limits of one step, in events and in log bytes.
_ROWS: Final = 2048
_SCAN_BYTES: Final = 4 * 1024 * 1024
_CANCELLING: Final = frozenset({Kind.CANCEL, Kind.ATOMIC})


class Cancels(NamedTuple):
    """The cancellations that one step found."""

    #: The events that are still stored, with the mark and the time of each cancellation.
    offsets: Int64s
    marks: Int64s
    times_ms: Int64s
    #: The ids that those records also published.
    replacing: set[bytes]
    #: The marks of further events, which retention has deleted.
    deleted: list[int]

    def part(self, rows: slice | Bools) -> Cancels:
        """Return the cancellations of some of the stored events."""
        return Cancels(
            self.offsets[rows], self.marks[rows], self.times_ms[rows], self.replacing, []
        )


class CancelScan(Scan):
    """Lists the events that were cancelled within a time range, optionally by one bulk cancel."""

    def __init__(
        self,
        history: History,
        place: m.ReplayPlace,
        stop_lsn: int,
        span: Span,
        *,
        follows: bool,
        result_id: bytes | None = None,
    ) -> None:
        #: The id under which that bulk cancel stored its results.
        self._result_id = result_id
        self._history = history
        #: The time and the mark up to which the log was scanned.
        self.at_ms = max(place.at, span.start_ms)
        self.mark = place.offset
        self._stop_lsn = stop_lsn
        self._end_ms = span.end_ms
        self._follows = follows
        self.has_ended = False
        #: The next record to read, once it is known.
        self._lsn: int | None = None

    @override
    async def next(self) -> Rows | None:
        while not self.has_ended:
            if self._lsn is not None and self._lsn >= self._history.end_lsn:
                return NO_ROWS
            found = await self.step()
            if len(found.offsets):
                return Rows(found.offsets, None, found.marks, found.times_ms)
        return None

    async def step(self) -> Cancels:
        """Scan a bounded part of the log, which may hold no cancellation.

        Raises:
            OutOfRange: retention has deleted the next records.
        """
        stop_lsn = min(self._stop_lsn, self._history.end_lsn)
        found = await self._history.events.in_thread(lambda: self._step(stop_lsn))
        assert self._lsn is not None
        self.has_ended |= self._lsn >= stop_lsn and not self._follows
        return found

    def _step(self, stop_lsn: int) -> Cancels:
        history = self._history
        rows = list[tuple[int, int, int]]()
        if self.mark < history.log.start_lsn:
            raise OutOfRange(f"the log begins after lsn {self.mark}")
        if self._lsn is None:
            first = history.since(self.at_ms)
            self._lsn = stop_lsn if first is None else min(first.lsn, stop_lsn)
        limit_lsn = max(self._lsn, self.mark) + _SCAN_BYTES
        replacing = set[bytes]()
        for record in history.log.scan(self._lsn, max(self._lsn, history.end_lsn)):
            if record.lsn >= min(stop_lsn, limit_lsn) or len(rows) == _ROWS:
                break
            if record.ts_ms >= self._end_ms:
                self.has_ended = True
                break
            if record.ts_ms >= self.at_ms and record.next_lsn > self.mark:
                before = len(rows)
                is_done = self._collect(record, rows)
                if len(rows) > before and record.offsets:
                    replacing.update(records.read_batch(record).ids())
                if not is_done:
                    break
            self._lsn = record.next_lsn
        start = history.log.start_offset
        stored = [row for row in rows if row[0] >= start or history.state.is_stored(row[0])]
        deleted = [mark for _, mark, _ in set(rows).difference(stored)]
        offsets, marks, times_ms = np.array(stored, np.int64).reshape(-1, 3).T.copy()
        return Cancels(offsets, marks, times_ms, replacing, deleted)

    def _collect(self, record: Record, rows: list[tuple[int, int, int]]) -> bool:
        """Add a record's cancellations after the mark to `rows`. Return whether all have fitted."""
        self.at_ms = record.ts_ms
        is_done = True
        if record.kind in _CANCELLING and self._is_selected(record):
            parts = (part for part in records.parts(record) if part.kind == Kind.CANCEL)
            offsets = np.sort(np.concatenate([NOTHING.offsets, *map(records.read_cancel, parts)]))
            skip = max(0, self.mark - record.lsn)
            wanted = offsets[skip : skip + _ROWS - len(rows)].tolist()
            marked = enumerate(wanted, record.lsn + skip + 1)
            rows += [(offset, mark, record.ts_ms) for mark, offset in marked]
            is_done = skip + len(wanted) >= len(offsets)
        self.mark = record.next_lsn if is_done else rows[-1][1]
        return is_done

    def _is_selected(self, record: Record) -> bool:
        if self._result_id is None:
            return True
        results = (part for part in records.parts(record) if part.kind == Kind.RESULT)
        return any(records.read_result(part).result_id == self._result_id for part in results)
