"""Removes the stored timers of cancelled and rescheduled events before they come due.

Otherwise, a distant timer that is replaced every day would leave hundreds behind, and each listing
would read them all. A pass begins when the outdated timers exceed a share of the pending ones, so
its cost per cancel is constant. It advances in steps, each within a checkpoint's atomic write.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Final

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import Due, joined
from chronosdb.node.partition.stored.view import Changes
from chronosdb.node.partition.views import timer_row
from chronosdb.node.partition.views.slices import stale_rows
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue

_KEY: Final = b"outdated"
_SHARE: Final = 0.5
_OUTDATED_MIN: Final = 64
#: The limits of one step.
_STEP_ROWS: Final = 16_384
_STEP_TIMERS: Final = 262_144

_decode: Final = msgspec.msgpack.Decoder(tuple[int, bytes | None]).decode


class Pruning:
    """The passes over one partition's stored timers."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        #: The cancels and reschedules since the last pass began.
        self.outdated = 0
        #: During a pass: the key at which it continues.
        self.next_key: bytes | None = None

    def load(self) -> None:
        """Load the last checkpoint. One of version 0.8.0 or earlier has no count, and gets a pass."""
        raw = self._store.get(_KEY)
        self.outdated, self.next_key = (0, b"") if raw is None else _decode(raw)

    def begin_checkpoint(self, pending: PendingSet, rescheduled: Mapping[int, int]) -> Changes:
        """Return the changes of the next step. `pending` must not change meanwhile."""
        if self.next_key is None and self.outdated > max(_OUTDATED_MIN, _SHARE * len(pending)):
            self.outdated = 0
            self.next_key = b""
        moved = {} if self.next_key is None else dict(rescheduled)
        emptied: list[bytes] = []
        return Changes(self._step(pending, moved, self.outdated, emptied), emptied)

    def _step(
        self, pending: PendingSet, moved: Mapping[int, int], outdated: int, emptied: list[bytes]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that shrink, and fill `emptied` with the keys to delete. Blocking I/O."""
        if self.next_key is not None and (rows := self._read(self.next_key)):
            due = joined(list(rows.values()))
            is_valid = pending.mask(due.offsets)
            if moved:
                is_valid &= due.due_ms == list(
                    map(moved.get, due.offsets.tolist(), due.due_ms.tolist())
                )
            edges = np.cumsum([0, *(row.size for row in rows.values())])
            counts = np.add.reduceat(is_valid, edges[:-1], dtype=np.int64).tolist()
            for key, count, (start, stop) in zip(rows, counts, pairwise(edges), strict=True):
                if not count:
                    emptied.append(key)
                elif count < stop - start:
                    yield key, timer_row.packed(rows[key].where(is_valid[start:stop]))
        yield _KEY, msgspec.msgpack.encode((outdated, self.next_key))

    def _read(self, key: bytes) -> dict[bytes, Due]:
        """Read the rows of one step, and advance `next_key`."""
        first, end = stale_rows(None)
        rows: dict[bytes, Due] = {}
        count = 0
        for row_key, raw in self._store.scan(max(first, key), end):
            if len(rows) == _STEP_ROWS or count >= _STEP_TIMERS:
                self.next_key = row_key
                return rows
            try:
                row = timer_row.unpacked(raw)
            except (struct.error, TypeError, ValueError):
                continue  # The scrubber reports it, and has the views rebuilt.
            if row.size:
                rows[row_key] = row
                count += row.size
        self.next_key = None
        return rows
