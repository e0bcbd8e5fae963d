"""Stored timers below feature level 7: rows by slice of due time.

A checkpoint writes one row for each slice that has new timers. With widely spread due times that is
one row per timer, so rows are decoded in bulk. From level 7, checkpoints move the rows into the
sorted runs of `timer_runs.py`. Every function that takes the store does blocking I/O.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import NEVER_MS, Due, Int64s
from chronosdb.node.partition.views import timer_row
from chronosdb.wal import KeyValue, ViewsCorrupt

FIRST_KEY: Final = b"row:"
END_KEY: Final = b"row;"
#: A slice has 2**14 ms (about 16 seconds).
_SLICE_BITS: Final = 14
#: (slice, lsn of the checkpoint that wrote the row).
_ROW_KEY: Final = struct.Struct(">QQ")
_KEYS: Final = np.dtype([("prefix", "S4"), ("slice", ">i8"), ("lsn", ">u8")])
#: The limits of one step of a pass over all rows.
_STEP_ROWS: Final = 16_384
_STEP_TIMERS: Final = 131_072


class Rows(NamedTuple):
    """Consecutive rows, decoded."""

    keys: Sequence[bytes]
    #: The timers of all rows, and the number that each row has.
    due: Due
    counts: Int64s
    #: The key of the next row; None at the end.
    next_key: bytes | None

    def keeping(self, is_kept: NDArray[np.bool_]) -> tuple[list[tuple[bytes, bytes]], list[bytes]]:
        """Return the rows to write and the keys to delete, so that only some timers remain."""
        edges = np.append(0, self.counts.cumsum())
        left = np.diff(np.append(0, is_kept.cumsum())[edges])
        puts = []
        for row in np.flatnonzero((left > 0) & (left < self.counts)).tolist():
            span = slice(edges[row], edges[row + 1])
            kept = self.due.where(span).where(is_kept[span])
            puts.append((self.keys[row], timer_row.packed(kept)))
        return puts, [self.keys[row] for row in np.flatnonzero(left == 0).tolist()]


class Writer:
    """The passes over a partition's rows, which advance by one step in each checkpoint.

    The steps run in the checkpoint's thread, and add the keys to delete to `deletes`.
    """

    def __init__(
        self, store: KeyValue, pruning_key: bytes | None = None, *, has_rows: bool = False
    ) -> None:
        self._store = store
        #: While rows are pruned: the key at which that continues.
        self.pruning_key = pruning_key
        self.has_rows = has_rows

    @property
    def is_pruning(self) -> bool:
        return self.pruning_key is not None

    def begin_checkpoint(self, *, prune: bool) -> bool:
        """Note that a checkpoint writes rows, and return whether it begins to prune them."""
        self.has_rows = True
        if not prune or self.is_pruning:
            return False
        self.pruning_key = b""
        return True

    def prune_step(
        self, is_valid: Callable[[Due], NDArray[np.bool_]], deletes: list[bytes]
    ) -> list[tuple[bytes, bytes]]:
        """Return the next rows that have lost outdated timers."""
        if self.pruning_key is None:
            return []
        rows = _read_step(self._store, self.pruning_key)
        self.pruning_key = rows.next_key
        shrunk, emptied = rows.keeping(is_valid(rows.due))
        deletes += emptied
        return shrunk

    def first_conversion(self) -> tuple[bytes, bytes] | None:
        """Return what `convert_step` begins with, or None if there is nothing to convert."""
        return (FIRST_KEY, FIRST_KEY) if self.has_rows else None

    def convert_step(
        self, converted: tuple[bytes, bytes], deletes: list[bytes]
    ) -> tuple[tuple[bytes, bytes] | None, Due]:
        """Delete the range of the previous step, and return the next range with its timers."""
        start, stop = converted
        deletes += (key for key, _ in self._store.scan(start, stop))
        rows = _read_step(self._store, stop)
        return ((stop, rows.next_key or END_KEY) if rows.keys else None), rows.due


def read(
    store: KeyValue, first_key: bytes, start_ms: int, stop_ms: int, wanted: float
) -> tuple[Due, int]:
    """Read whole slices of [start_ms, stop_ms) until they hold more than `wanted` timers.

    Return those timers, unsorted, and the time before which none is missing. Rows below `first_key`
    are left out.
    """
    rows: dict[bytes, bytes] = {}
    count = 0
    stop_key = _row_key(_slice(stop_ms - 1) + 1, 0)
    for key, row in store.scan(max(first_key, _row_key(_slice(start_ms), 0)), stop_key):
        if count > wanted and (number := _slice_of(key)) != _slice_of(next(reversed(rows))):
            return _decoded(rows, key).due, number << _SLICE_BITS
        rows[key] = row
        count += timer_row.count(row)
    return _decoded(rows, None).due, stop_ms


def _read_step(store: KeyValue, first_key: bytes) -> Rows:
    """Read the rows from `first_key` on that one step of a pass handles."""
    rows: dict[bytes, bytes] = {}
    count = 0
    for key, row in store.scan(max(FIRST_KEY, first_key), END_KEY):
        if len(rows) == _STEP_ROWS or count >= _STEP_TIMERS:
            return _decoded(rows, key)
        rows[key] = row
        count += timer_row.count(row)
    return _decoded(rows, None)


def encoded(due: Due, lsn: int) -> Iterator[tuple[bytes, bytes]]:
    """Encode ordered timers as one row per slice, for the checkpoint at `lsn`."""
    if due.size:
        slices = _slices(due)
        edges = np.flatnonzero(np.diff(slices, prepend=-1, append=NEVER_MS))
        keys = (_row_key(number, lsn) for number in slices[edges[:-1]].tolist())
        yield from zip(keys, timer_row.packed_each(due, edges), strict=True)


def keys_before(due_ms: int) -> tuple[bytes, bytes]:
    """Return the key range of the slices that end by `due_ms`."""
    return FIRST_KEY, _row_key(_slice(due_ms), 0)


def _decoded(rows: dict[bytes, bytes], next_key: bytes | None) -> Rows:
    """Decode rows. Raises ViewsCorrupt if one is malformed, or holds a timer of another slice."""
    try:
        due, counts = timer_row.unpacked_each(list(rows.values()))
        expected = np.frombuffer(b"".join(rows), _KEYS)["slice"].repeat(counts)
    except timer_row.MALFORMED as error:
        raise ViewsCorrupt(f"a row of timers cannot be decoded: {error}") from error
    if not np.array_equal(_slices(due), expected):
        raise ViewsCorrupt("the timer index is corrupt: a timer is stored in the wrong time bucket")
    return Rows(list(rows), due, counts, next_key)


def _row_key(number: int, lsn: int) -> bytes:
    return FIRST_KEY + _ROW_KEY.pack(number, lsn)


def _slice_of(key: bytes) -> int:
    return int.from_bytes(key[len(FIRST_KEY) : -8])


def _slice(due_ms: int) -> int:
    return max(due_ms, 0) >> _SLICE_BITS


def _slices(due: Due) -> Int64s:
    return np.maximum(due.due_ms, 0) >> _SLICE_BITS
