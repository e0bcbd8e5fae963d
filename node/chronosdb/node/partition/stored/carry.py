"""CARRY records: old events rewritten at the end of the log, so their segments can be deleted.

A carried event keeps its offset, publish time and bytes, including the original due time, so that
duplicates are still recognised. The record adds its current due time and its state: 1 pending,
2 cancelled, and otherwise 0.

Body, little-endian, no padding (r runs of consecutive offsets, n events in all)::

    r u32 | count u32[r] | first offset i64[r] | published i64[r]
          | due i64[n] | state u8[n] | EventBatch

Runs ascend by offset and do not overlap. Events are in the order of their runs.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import Draft, OutOfRange, Record
from chronosdb.wire import BatchBuilder, EventBatch

#: Limits per record; small, because publishes may wait behind it. Never lower EVENTS_MAX:
#: `CarryIndex.find` searches only that far for a run.
EVENTS_MAX: Final = 2048
BYTES_MAX: Final = 256 * 1024

_COUNT_BYTES: Final = 4
#: Bytes per event besides its id and body: due time, pending flag and batch row.
_EVENT_BYTES: Final = 29
_RUN_BYTES: Final = 20
_PENDING = 1
_CANCELLED = 2

Bools = NDArray[np.bool_]


class EventRun(NamedTuple):
    """A range of one batch's events that have consecutive offsets and the same publish time."""

    #: Offset of event `first`.
    offset: int
    published_ms: int
    batch: EventBatch
    #: The current due time of each event of `batch`.
    due_ms: Int64s
    first: int
    stop: int

    @property
    def size(self) -> int:
        """The number of events."""
        return self.stop - self.first

    @property
    def nbytes(self) -> int:
        """The encoded size of this range of events, in bytes."""
        ids = self.batch.id_ends
        bodies = self.batch.body_ends
        variable = ids[self.stop] - ids[self.first] + bodies[self.stop] - bodies[self.first]
        return _RUN_BYTES + _EVENT_BYTES * self.size + variable

    def fitting(self, events: int, nbytes: int) -> int:
        """Count how many of this range's first events fit within an event and a byte limit."""
        ids = self.batch.id_ends
        bodies = self.batch.body_ends
        first = self.first

        def size_up_to(i: int) -> int:
            return ids[i] + bodies[i] + _EVENT_BYTES * i

        full = size_up_to(first) + nbytes - _RUN_BYTES
        fits = bisect_right(range(first, self.stop + 1), full, key=size_up_to) - 1
        return max(0, min(fits, events))

    def split(self, count: int) -> tuple[EventRun, EventRun]:
        """Split this range of events in two, after the first `count` events."""
        middle = self.first + count
        rest = self._replace(offset=self.offset + count, first=middle)
        return self._replace(stop=middle), rest

    def detached(self) -> EventRun:
        """Copy the events into their own batch, so that the original batch can be freed."""
        builder = BatchBuilder()
        builder.add(self.batch, self.first, self.stop)
        due_ms = self.due_ms[self.first : self.stop].copy()
        batch = EventBatch(builder.build())
        return EventRun(self.offset, self.published_ms, batch, due_ms, 0, self.size)


class Load:
    """A set of events to copy to the end of the log, so that their old segment can be deleted."""

    def __init__(self, runs: Sequence[EventRun]) -> None:
        """Encode the given ranges of events, whose offsets must not overlap."""
        ordered = sorted(runs, key=lambda run: run.offset)
        builder = BatchBuilder()
        for run in ordered:
            builder.add(run.batch, run.first, run.stop)
        columns = (
            np.array([run.size for run in ordered], "<u4"),
            np.array([run.offset for run in ordered], "<i8"),
            np.array([run.published_ms for run in ordered], "<i8"),
        )
        self._head = len(ordered).to_bytes(_COUNT_BYTES, "little") + b"".join(
            column.tobytes() for column in columns
        )
        self._batch = builder.build()
        self.offsets: Int64s = _spread(columns[1], columns[0])
        self.due_ms = np.concatenate([run.due_ms[run.first : run.stop] for run in ordered])

    @property
    def nbytes(self) -> int:
        """The size of the CARRY record's body, in bytes."""
        return len(self._head) + 9 * len(self.offsets) + len(self._batch)

    def blank(self, rows: Sequence[int]) -> None:
        """Remove the contents of some events, which were erased."""
        self._batch = EventBatch(self._batch).blanked(rows)

    def draft(
        self, due_ms: Int64s, pending: Bools, ts_ms: int, epoch: int, cancelled: Bools | None = None
    ) -> Draft:
        """Build the log record that stores these events again at the end of the log.

        It includes each event's current due time, and whether the event is still waiting to fire.
        """
        states = pending.astype(np.uint8)
        if cancelled is not None:
            states[cancelled] = _CANCELLED
        body = (self._head, due_ms.astype("<i8").tobytes(), states.tobytes(), self._batch)
        return Draft(kind=Kind.CARRY, ts_ms=ts_ms, body=body, epoch=epoch)


class Carry:
    """A decoded CARRY record: old events that retention rewrote at the end of the log."""

    def __init__(self, record: Record) -> None:
        body = record.body
        runs = int.from_bytes(body[:_COUNT_BYTES], "little")
        if not runs:
            raise ValueError("a CARRY record has no events")
        at = _COUNT_BYTES
        self._counts = np.frombuffer(body, "<u4", runs, at).astype(np.int64)
        at += 4 * runs
        #: The first offset of each run.
        self.starts: Int64s = np.frombuffer(body, "<i8", runs, at)
        self._published_ms: Int64s = np.frombuffer(body, "<i8", runs, at + 8 * runs)
        at += 16 * runs
        self._ends: Int64s = np.cumsum(self._counts)
        count = int(self._ends[-1])
        self.due_ms: Int64s = np.frombuffer(body, "<i8", count, at)
        states = np.frombuffer(body, np.uint8, count, at + 8 * count)
        self.pending: Bools = states == _PENDING
        self.cancelled: Bools = states == _CANCELLED
        self.batch = EventBatch(body[at + 9 * count :])
        #: The record's LSN range.
        self.start = record.lsn
        self.stop = record.next_lsn

    @property
    def lasts(self) -> Int64s:
        """The last offset of each range of consecutive offsets in this record."""
        return self.starts + self._counts - 1

    @property
    def offsets(self) -> Int64s:
        """The offset of every event."""
        return _spread(self.starts, self._counts)

    @property
    def published_ms(self) -> Int64s:
        """The publish time of every event."""
        return self._published_ms.repeat(self._counts)

    @property
    def count(self) -> int:
        """The number of events."""
        return len(self.due_ms)

    def runs(self) -> list[EventRun]:
        """Return the record's events as ranges of consecutive offsets, in ascending order."""
        return [self._run(i) for i in range(len(self.starts))]

    def run_with(self, offset: int) -> EventRun:
        """Return the range of consecutive events that includes `offset`, or raise OutOfRange."""
        i = int(np.searchsorted(self.starts, offset, side="right")) - 1
        if i < 0 or offset >= self.starts[i] + self._counts[i]:
            raise OutOfRange(
                f"the event at offset {offset} is missing from the log record at lsn {self.start}"
            )
        return self._run(i)

    def _run(self, i: int) -> EventRun:
        stop = int(self._ends[i])
        first = stop - int(self._counts[i])
        start = int(self.starts[i])
        published_ms = int(self._published_ms[i])
        return EventRun(start, published_ms, self.batch, self.due_ms, first, stop)


def _spread(starts: Int64s, counts: NDArray[np.int64]) -> Int64s:
    """Expand (start, count) ranges into one array of all the integers that they cover."""
    counts = counts.astype(np.int64)
    shifts: Int64s = starts - np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)[:-1]))
    return np.repeat(shifts, counts) + np.arange(int(counts.sum()), dtype=np.int64)
