"""A partition's timers ordered by time, in the store and in memory since the last checkpoint.

Time is divided into slices. A checkpoint writes one row per slice that has new timers, so that the
next timers can be read without the rest. Readers skip timers that are no longer pending, and a slice
is deleted whole once all its timers have fired. `timer_pruning.py` removes outdated timers earlier.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Final

import numpy as np

from chronosdb.node.partition.stored.due import Due, joined
from chronosdb.node.partition.views import timer_row
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue, ViewsCorrupt

#: Before all times, and after all of them.
BEGINNING_MS: Final = -(1 << 63)
NEVER_MS: Final = (1 << 63) - 1
#: A slice has 2**14 ms (about 16 seconds).
_SLICE_BITS: Final = 14
#: (slice, lsn of the checkpoint that wrote the row).
_ROW_KEY: Final = struct.Struct(">QQ")
_ROWS: Final = b"row:"
_ROWS_END: Final = b"row;"
#: A large slice is reread for each part loaded from it, so the number of parts is limited.
PARTS_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class Portion:
    """Stored timers due in [start_ms, end_ms). An `end_ms` of None means no upper bound."""

    due: Due
    start_ms: int
    end_ms: int | None

    def parts(self, size: int) -> list[Portion]:
        """Split into time ranges of about `size` timers; equal due times stay in one range."""
        if self.due.size <= size:
            return [self]
        due = _by_time(self.due)
        cuts_ms = np.unique(due.due_ms[size::size])
        cuts = np.searchsorted(due.due_ms, cuts_ms).tolist()
        bounds = pairwise([(0, self.start_ms), *zip(cuts, cuts_ms.tolist(), strict=True)])
        parts = [
            Portion(Due(due.due_ms[first:stop], due.offsets[first:stop]), start_ms, end_ms)
            for (first, start_ms), (stop, end_ms) in bounds
        ]
        last = cuts[-1]
        last_ms = int(cuts_ms[-1])
        rest = Due(due.due_ms[last:], due.offsets[last:])
        return [*parts, Portion(rest, last_ms, self.end_ms)]


@dataclass(frozen=True, slots=True)
class TimerRange:
    """A read handle on the timers due in [start_ms, stop_ms), safe to use in a worker thread."""

    store: KeyValue
    start_ms: int
    stop_ms: int
    #: Timers in memory, including those that the checkpoint at `hidden_lsn` is writing.
    recent: Sequence[Due]
    hidden_lsn: int | None

    def first(self, wanted: int, parts_max: float = PARTS_MAX) -> Portion:
        """Read the earliest timers from the key-value store, aiming for a count of `wanted`.

        Timers that are only in memory count towards that number, but are not returned.

        Timers are stored in 16-second buckets, which must be read whole. To avoid reading a large
        bucket more than about `parts_max` times, a call may return extra timers.
        """
        rows: list[bytes] = []
        count = 0
        end_ms: int | None = None
        for number, found in self._slices():
            rows += found
            count += sum(map(timer_row.count, found))
            end_ms = _first_ms(number + 1)
            if count + sum(_until(run, end_ms).size for run in self.recent) > wanted:
                break
        else:
            end_ms = None
        stored = _between(joined(list(map(timer_row.unpacked, rows))), self.start_ms, self.stop_ms)
        recent = self.recent if end_ms is None else [_until(run, end_ms) for run in self.recent]
        dues_ms = np.concatenate([stored.due_ms, *(run.due_ms for run in recent)])
        wanted = max(wanted, int(count / parts_max))
        if len(dues_ms) > wanted:
            # Never split within a millisecond.
            end_ms = max(int(np.partition(dues_ms, wanted)[wanted]), int(dues_ms.min()) + 1)
            stored = stored.where(stored.due_ms < end_ms)
        return Portion(stored, self.start_ms, end_ms)

    def _slices(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield each non-empty time slice in the store as (slice number, encoded timer batches)."""
        bounds = _row_key(_slice(self.start_ms), 0), _row_key(_slice(self.stop_ms - 1) + 1, 0)
        for number, rows in groupby(self.store.scan(*bounds), lambda row: _parse_key(row[0])[0]):
            # Skip rows of the running checkpoint: their timers are still in memory.
            yield number, [row for key, row in rows if _parse_key(key)[1] != self.hidden_lsn]


class Slices:
    """All pending timers, bucketed by due time. Readers must skip those no longer pending."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        """Drop the in-memory timers."""
        #: Added since the last checkpoint began; bounded by about `checkpoint_bytes` of log.
        self._unsaved = _Runs()
        #: The timers and LSN of the running checkpoint, whose rows readers skip.
        self._saving = _Runs()
        self._saving_lsn: int | None = None

    def add(self, due: Due) -> None:
        self._unsaved.add(due)

    def recent(self, start_ms: int, stop_ms: int) -> list[Due]:
        """Return the in-memory timers due in [start_ms, stop_ms)."""
        runs = [*self._saving.ordered(), *self._unsaved.ordered()]
        return [_until(_since(run, start_ms), stop_ms) for run in runs]

    def view(self, start_ms: int, stop_ms: int = NEVER_MS) -> TimerRange:
        """Return a handle from which a worker thread can read timers due in [start_ms, stop_ms)."""
        recent = self.recent(start_ms, stop_ms)
        return TimerRange(self._store, start_ms, stop_ms, recent, self._saving_lsn)

    def complete(self, view: TimerRange, portion: Portion) -> Due:
        """Add the in-memory timers to those that were read from `view`, in (due, offset) order.

        A checkpoint during the read moves timers from memory to the store, so this takes the
        in-memory timers from both before and after the read, and drops duplicates.
        """
        stop_ms = view.stop_ms if portion.end_ms is None else min(portion.end_ms, view.stop_ms)
        before = [_until(run, stop_ms) for run in view.recent]
        due = joined([portion.due, *before, *self.recent(view.start_ms, stop_ms)]).ordered()
        distinct = np.ones(due.size, np.bool_)
        distinct[1:] = (np.diff(due.offsets) != 0) | (np.diff(due.due_ms) != 0)
        return due.where(distinct)

    def in_memory(self) -> list[Due]:
        """Return the timers that no finished checkpoint has saved yet, unsorted."""
        return [*self._saving.parts(), *self._unsaved.parts()]

    def read_rows(
        self, key: bytes, max_rows: int, max_timers: int
    ) -> tuple[list[Due], bytes | None]:
        """Read a limited batch of saved timers from `key` on; return it and the next key, if any.

        Does blocking I/O; any thread may call it.

        Raises:
            ViewsCorrupt: stored timers cannot be decoded, or are under the wrong time key.
        """
        rows: list[Due] = []
        numbers: list[int] = []
        count = 0
        next_key = None
        for row_key, row in self._store.scan(max(key, _ROWS), _ROWS_END):
            if len(rows) == max_rows or count >= max_timers:
                next_key = row_key
                break
            try:
                numbers.append(_parse_key(row_key)[0])
                rows.append(timer_row.unpacked(row))
            except (struct.error, TypeError, ValueError) as error:
                raise ViewsCorrupt(f"a row of timers cannot be decoded: {error}") from error
            count += rows[-1].size
        due = joined(rows)
        expected = np.repeat(numbers, [one.size for one in rows])
        if not np.array_equal(np.maximum(due.due_ms, 0) >> _SLICE_BITS, expected):
            raise ViewsCorrupt(
                "the timer index is corrupt: a timer is stored in the wrong time bucket"
            )
        return [due], next_key

    def begin_checkpoint(
        self, lsn: int, since_ms: int, pending: PendingSet
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return the unsaved timers as key-value pairs for a checkpoint to write.

        Timers due before `since_ms` are left out, and so are those of events that are not `pending`.
        """
        assert not self._saving
        self._saving, self._unsaved = self._unsaved, _Runs()
        self._saving_lsn = lsn if self._saving else None
        return _rows(self._saving.parts(), lsn, since_ms, pending)

    def end_checkpoint(self) -> None:
        """Free the timers that the checkpoint has saved."""
        self._saving = _Runs()
        self._saving_lsn = None


class _Runs:
    """In-memory timers, kept as a few sorted arrays (runs, as in merge sort). Sorting is lazy."""

    def __init__(self) -> None:
        self._added: list[Due] = []
        #: The newest due times and offsets. As arrays, single timers would take 50 times the memory.
        self._due_ms = bytearray()
        self._offsets = bytearray()
        # Invariant: each run is sorted by time and more than twice as long as the next.
        self._runs: list[Due] = []

    def __bool__(self) -> bool:
        return bool(self._offsets or self._added or self._runs)

    def add(self, due: Due) -> None:
        self._due_ms += due.due_ms.tobytes()
        self._offsets += due.offsets.tobytes()

    def _unpack(self) -> None:
        if self._offsets:
            columns = (self._due_ms, self._offsets)
            self._due_ms = bytearray()
            self._offsets = bytearray()
            self._added.append(Due(*(np.frombuffer(column, np.int64) for column in columns)))

    def parts(self) -> list[Due]:
        """Return all timers without sorting them."""
        self._unpack()
        return [*self._runs, *self._added]

    def ordered(self) -> list[Due]:
        """Return all timers as a few arrays, each sorted by due time."""
        self._unpack()
        if self._added:
            run = _by_time(joined(self._added))
            self._added.clear()
            while self._runs and run.size * 2 >= self._runs[-1].size:
                run = _by_time(joined([self._runs.pop(), run]))
            self._runs.append(run)
        return self._runs


def stale_rows(before_ms: int | None) -> tuple[bytes, bytes]:
    """Return the store's key range of time slices that end by `before_ms` (None: all slices)."""
    return _ROWS, _ROWS_END if before_ms is None else _row_key(_slice(before_ms), 0)


def _rows(
    parts: list[Due], lsn: int, since_ms: int, pending: PendingSet
) -> Iterator[tuple[bytes, bytes]]:
    """Encode the pending timers due from `since_ms` on as one key-value pair per time slice."""
    due = joined(parts)
    due = due.where((due.due_ms >= since_ms) & pending.mask(due.offsets))
    if not due.size:
        return
    slices = np.maximum(due.due_ms, 0) >> _SLICE_BITS
    # Narrow integers are sorted by radix, which is several times faster.
    distances = slices - slices.min()
    order = distances.astype(np.min_scalar_type(distances.max())).argsort(kind="stable")
    due = due.where(order)
    slices = slices[order]
    edges = np.flatnonzero(np.diff(slices, prepend=-1, append=NEVER_MS))
    for number, row in zip(
        slices[edges[:-1]].tolist(), timer_row.packed_each(due, edges), strict=True
    ):
        yield _row_key(number, lsn), row


def _between(due: Due, start_ms: int, stop_ms: int) -> Due:
    return due.where(np.flatnonzero((due.due_ms >= start_ms) & (due.due_ms < stop_ms)))


def _by_time(due: Due) -> Due:
    return due.where(np.argsort(due.due_ms, kind="stable"))


def _since(run: Due, start_ms: int) -> Due:
    first = int(np.searchsorted(run.due_ms, start_ms))
    return Due(run.due_ms[first:], run.offsets[first:])


def _until(run: Due, stop_ms: int) -> Due:
    stop = int(np.searchsorted(run.due_ms, stop_ms))
    return Due(run.due_ms[:stop], run.offsets[:stop])


def _row_key(number: int, lsn: int) -> bytes:
    return _ROWS + _ROW_KEY.pack(number, lsn)


def _parse_key(key: bytes) -> tuple[int, int]:
    """Decode a store key into its time slice number and the LSN of the checkpoint that wrote it."""
    number, lsn = _ROW_KEY.unpack(key[len(_ROWS) :])
    return number, lsn


def _first_ms(number: int) -> int:
    return number << _SLICE_BITS


def _slice(due_ms: int) -> int:
    return max(due_ms, 0) >> _SLICE_BITS
