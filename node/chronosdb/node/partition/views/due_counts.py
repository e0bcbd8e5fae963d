"""Exact counters of a partition's pending events per minute and per day of due time.

Applying a record only copies its columns to a list of changes in memory, called a *journal* here;
that is not the commit journal. A checkpoint folds the journal into pages of counters in the store,
and a reader adds the journal to the few pages that it needs. Both run in a worker thread, and
neither depends on the number of pending events.

CANCEL and MOVE records do not say when their events were due. A checkpoint therefore also saves the
due minute of each new event that is still pending, in blocks of consecutive offsets.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, fields
from functools import cache, cached_property, partial
from itertools import compress, pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import NOTHING, Due, Int64s, joined
from chronosdb.node.partition.views import timer_row
from chronosdb.sched import CorruptStateError, PendingSet
from chronosdb.wal import KeyValue

MINUTE_MS: Final = 60_000
DAY_MS: Final = 86_400_000
#: The key prefix of the counter pages of each resolution.
_PAGES: Final = {MINUTE_MS: b"due:minute:", DAY_MS: b"due:day:"}
_BLOCKS: Final = b"due:offset:"
#: Holds the LSN of the checkpoint that the counters belong to.
_STAMP: Final = b"due:lsn"
#: Counters per page, and offsets per block.
_SPAN: Final = 2048
#: The pages that a checkpoint changes at a time. A year of due times has 257.
_STEP_PAGES: Final = 64
#: A snapshot copies a smaller journal. It seals a larger one, which later snapshots then share.
_SEAL_BYTES: Final = 128 * 1024


@dataclass
class _Journal:
    """Consecutive changes since a checkpoint, as columns of int64."""

    new_ms: bytearray = field(default_factory=bytearray)
    new: bytearray = field(default_factory=bytearray)
    #: The due times that events were rescheduled to.
    moved_ms: bytearray = field(default_factory=bytearray)
    removed_ms: bytearray = field(default_factory=bytearray)
    removed: bytearray = field(default_factory=bytearray)
    #: The offsets of removed events whose due times must be looked up.
    undated: bytearray = field(default_factory=bytearray)

    def columns(self) -> list[bytearray]:
        return [getattr(self, column.name) for column in fields(self)]

    @cached_property
    def added(self) -> Int64s:
        """The sorted due times to count. The journal must no longer change."""
        return _sorted_times([_column(self.new_ms), _column(self.moved_ms)])

    @cached_property
    def dropped(self) -> Int64s:
        """The sorted due times to stop counting, except those of `undated`."""
        return _sorted_times([_column(self.removed_ms)])


def _merged(journals: Sequence[_Journal]) -> _Journal:
    """Return a copy of all the changes as one journal."""
    return _Journal(*map(bytearray().join, zip(*map(_Journal.columns, journals), strict=True)))


def _undated_times(store: KeyValue, journals: Sequence[_Journal]) -> Int64s:
    """Look up the due times of the events that were removed without one, and sort them."""
    undated = np.sort(np.concatenate([_column(journal.undated) for journal in journals]))
    if not undated.size:
        return undated
    times = [
        _column(journal.new_ms)[np.isin(_column(journal.new), undated)] for journal in journals
    ]
    for number, span in _spans(undated):
        block = _load(store, _BLOCKS, number)
        times.append(block.due_ms[_is_in(block.offsets, undated[span])] * MINUTE_MS)
    return _sorted_times(times)


@dataclass(frozen=True, slots=True)
class CountReader:
    """A snapshot of the counters, for a worker thread to read."""

    store: KeyValue
    #: The changes that the store lacks, for each checkpoint stamp that it may have when it is read.
    #: There are two if a checkpoint was running at the time of the snapshot.
    journals: dict[bytes | None, list[_Journal]]

    def count(self, axes: Sequence[Sequence[int]]) -> Int64s | None:
        """Count the events due between each axis's consecutive values, which are whole minutes.

        Returns the counts of all axes in one array, or None if a checkpoint overtook the read.
        """
        stamp = self.store.get(_STAMP)
        if stamp not in self.journals:
            return None
        journals = self.journals[stamp]
        undated = _undated_times(self.store, journals)
        counts = []
        for axis in axes:
            edges = np.array(axis)
            totals = self._running_totals(edges) - undated.searchsorted(edges)
            for journal in journals:
                totals += journal.added.searchsorted(edges) - journal.dropped.searchsorted(edges)
            counts.append(np.diff(totals))
        return np.concatenate(counts) if self.store.get(_STAMP) == stamp else None

    def total(self, start_ms: int, stop_ms: int) -> int | None:
        """Count the events due between two whole minutes after the epoch; see `count` for None."""
        first_day_ms = min(stop_ms, start_ms + -start_ms % DAY_MS)
        last_day_ms = max(first_day_ms, stop_ms - stop_ms % DAY_MS)
        counts = self.count(list(pairwise([start_ms, first_day_ms, last_day_ms, stop_ms])))
        return None if counts is None else int(counts.sum())

    def _running_totals(self, edges_ms: Int64s) -> Int64s:
        """Return a running total of the stored counters at each edge. Only differences matter."""
        unit_ms = MINUTE_MS if (edges_ms % DAY_MS).any() else DAY_MS
        edges = edges_ms // unit_ms
        start = _key(_PAGES[unit_ms], max(edges.item(0), 0) // _SPAN)
        stop = _key(_PAGES[unit_ms], max(edges.item(-1), 0) // _SPAN + 1)
        units, counts = joined([timer_row.unpacked(row) for _, row in self.store.scan(start, stop)])
        totals: Int64s = np.append(0, counts.cumsum())[units.searchsorted(edges)]
        return totals


class DueCounts:
    """The number of pending events by due time."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self._stamp: bytes | None = None
        #: The changes since the last checkpoint began. Only `_journal`, the newest, still grows.
        self._sealed: list[_Journal] = []
        self._journal = _Journal()
        #: The stamp and the journals of the running checkpoint.
        self._saving: tuple[bytes, list[_Journal]] | None = None

    def add(self, due: Due) -> None:
        """Count events that have become pending."""
        self._journal.new_ms += due.due_ms.tobytes()
        self._journal.new += due.offsets.tobytes()

    def add_rescheduled(self, due_ms: Int64s) -> None:
        """Count events at their new due times. The caller removes them from their old ones."""
        self._journal.moved_ms += due_ms.tobytes()

    def remove(self, due: Due) -> None:
        """Stop counting events at the given due times."""
        self._journal.removed_ms += due.due_ms.tobytes()
        self._journal.removed += due.offsets.tobytes()

    def remove_undated(self, offsets: Int64s) -> None:
        """Stop counting events at the times that they were added with. Ignores unknown offsets."""
        self._journal.undated += offsets.tobytes()

    def reader(self) -> CountReader:
        """Take a snapshot of the counters."""
        if sum(map(len, self._journal.columns())) >= _SEAL_BYTES:
            self._sealed.append(self._journal)
            self._journal = _Journal()
        recent = [*self._sealed, _merged([self._journal])]
        if self._saving is None:
            return CountReader(self._store, {self._stamp: recent})
        stamp, saving = self._saving
        return CountReader(self._store, {self._stamp: saving + recent, stamp: recent})

    def load(self, lsn: int) -> None:
        """Use the counters of the checkpoint at `lsn`. Raises CorruptStateError if it has none."""
        self._stamp = self._store.get(_STAMP)
        if self._stamp != lsn.to_bytes(8):
            raise CorruptStateError("the checkpoint lacks the counts of its due times")

    def begin_checkpoint(
        self, lsn: int, pending: PendingSet
    ) -> tuple[Iterator[tuple[bytes, bytes]], Iterator[bytes]]:
        """Return the pairs to write and the keys to delete, computed when first iterated."""
        stamp, journals = self._saving = lsn.to_bytes(8), self._take_journals()
        rows = cache(partial(_changed_rows, self._store, journals, pending.copy()))

        def puts() -> Iterator[tuple[bytes, bytes]]:
            yield from ((key, value) for key, value in rows() if value)
            yield _STAMP, stamp

        def deletes() -> Iterator[bytes]:
            yield from (key for key, value in rows() if not value)

        return puts(), deletes()

    def end_checkpoint(self) -> None:
        """Free the changes that the checkpoint has saved."""
        if self._saving is not None:
            self._stamp = self._saving[0]
            self._saving = None

    def _take_journals(self) -> list[_Journal]:
        journals = [*self._sealed, self._journal]
        self._sealed = []
        self._journal = _Journal()
        return journals


def _changed_rows(
    store: KeyValue, journals: Sequence[_Journal], pending: PendingSet
) -> list[tuple[bytes, bytes]]:
    """Return the store's changed pairs. An empty value means that the key is obsolete."""
    journal = journals[0] if len(journals) == 1 else _merged(journals)
    return [*_changed_pages(store, journal), *_changed_blocks(store, journal, pending)]


def _changed_pages(store: KeyValue, journal: _Journal) -> Iterator[tuple[bytes, bytes]]:
    """Yield the counter pages that a journal changes, at both resolutions."""
    removed_ms = _sorted_times([_column(journal.removed_ms), _undated_times(store, [journal])])
    for unit_ms, prefix in _PAGES.items():
        added = journal.added // unit_ms
        removed = removed_ms // unit_ms
        numbers = np.union1d(_distinct(added // _SPAN), _distinct(removed // _SPAN))
        for at in range(0, len(numbers), _STEP_PAGES):
            yield from _recounted(store, prefix, numbers[at : at + _STEP_PAGES], added, removed)


def _recounted(
    store: KeyValue, prefix: bytes, numbers: Int64s, added: Int64s, removed: Int64s
) -> Iterator[tuple[bytes, bytes]]:
    """Return the pages with these numbers, changed by one for each of the sorted units."""
    keys = [_key(prefix, number) for number in numbers.tolist()]
    parts = [timer_row.unpacked_each(list(filter(None, store.get_many(keys))))[0]]
    for units, sign in (added, 1), (removed, -1):
        start, stop = units.searchsorted([numbers[0] * _SPAN, (numbers[-1] + 1) * _SPAN])
        parts.append(Due(units[start:stop], np.full(stop - start, sign)))
    units, changes = joined(parts).ordered()
    firsts = np.flatnonzero(np.diff(units, prepend=-1))
    sums = np.add.reduceat(changes, firsts)
    counters = Due(units[firsts], sums).where(sums != 0)
    rows = dict.fromkeys(keys, b"")
    if counters.size:
        edges = np.append(counters.due_ms.searchsorted(numbers * _SPAN), counters.size)
        used = compress(keys, np.diff(edges).tolist())
        rows.update(zip(used, timer_row.packed_each(counters, _distinct(edges)), strict=True))
    return iter(rows.items())


def _distinct(ordered: Int64s) -> Int64s:
    """Return sorted values that are not negative, each of them once."""
    return ordered[np.diff(ordered, prepend=-1).nonzero()]


def _changed_blocks(
    store: KeyValue, journal: _Journal, pending: PendingSet
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the blocks of due minutes that gain events, or that have no pending ones left."""
    removed = np.sort(_column(journal.removed + journal.undated))
    for number, _ in _spans(removed):
        if not pending.between(number * _SPAN, (number + 1) * _SPAN):
            yield _row(_BLOCKS, number, NOTHING)
    new = Due(np.maximum(_column(journal.new_ms), 0) // MINUTE_MS, _column(journal.new))
    new = new.where(~np.isin(new.offsets, removed))
    new = new.where(np.argsort(new.offsets, kind="stable"))
    for number, span in _spans(new.offsets):
        part = Due(new.due_ms[span], new.offsets[span])
        yield _row(_BLOCKS, number, joined([_load(store, _BLOCKS, number), part]))


def _spans(ordered: Int64s) -> Iterator[tuple[int, slice]]:
    """Split sorted values by page or block; yield each one's number and its part of the array."""
    numbers = ordered // _SPAN
    ends = np.flatnonzero(np.diff(numbers, append=-1)) + 1
    for start, stop in pairwise([0, *ends.tolist()]):
        yield int(numbers[start]), slice(start, stop)


def _is_in(offsets: Int64s, wanted: Int64s) -> NDArray[np.bool_]:
    """Return `np.isin` for offsets of one block, without its fixed cost."""
    table = np.zeros(_SPAN, np.bool_)
    table[wanted % _SPAN] = True
    return table[offsets % _SPAN]


def _load(store: KeyValue, prefix: bytes, number: int) -> Due:
    """Read a stored row as two columns: times, and either event counts or offsets."""
    raw = store.get(_key(prefix, number))
    return NOTHING if raw is None else timer_row.unpacked(raw)


def _row(prefix: bytes, number: int, columns: Due) -> tuple[bytes, bytes]:
    return _key(prefix, number), timer_row.packed(columns) if columns.size else b""


def _key(prefix: bytes, number: int) -> bytes:
    return prefix + number.to_bytes(8)


def _sorted_times(parts: Sequence[Int64s]) -> Int64s:
    return np.sort(np.maximum(np.concatenate(parts), 0))


def _column(raw: bytearray) -> Int64s:
    return np.frombuffer(raw, np.int64)
