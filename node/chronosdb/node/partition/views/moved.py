"""The events in a partition's log that a split has moved to other partitions."""

from __future__ import annotations

from typing import Final

import msgspec

from chronosdb.node.partition.stored.hiding import Hidden
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import Cursor, PendingSet
from chronosdb.wal import KeyValue

_decode: Final = msgspec.msgpack.Decoder(tuple[int, bytes, bytes, bytes]).decode
#: Shared by all partitions that were never split, and never changed.
_NONE: Final = PendingSet()


class Moved(View):
    """The moved events of one partition.

    Readers treat them as erased. Unlike erased events, they also give up their ids, and groups pass
    over them instead of having them withdrawn, which would take a run for every other position.
    """

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        #: The partition count of the last split whose HIDE records are complete; 0 if none is known.
        self.partitions = 0
        self.offsets = _NONE
        self.positions = _NONE
        #: The offsets of those that have no position here. Retention need not keep them.
        self.unfired = _NONE
        self._is_changed = False

    def add(self, hidden: Hidden, unfired: PendingSet) -> None:
        """Apply a HIDE record. `unfired` are those of its events that are pending or cancelled."""
        self.partitions = hidden.partitions or self.partitions
        self.offsets = _union(self.offsets, hidden.offsets)
        self.positions = _union(self.positions, hidden.positions)
        self.unfired = _union(self.unfired, unfired)
        self._is_changed = True

    def count_unsettled(self, cursor: Cursor) -> int:
        """Count the moved events that a group has yet to pass over. They are no part of its lag."""
        last = self.positions.max()
        if last is None or last < cursor.low:
            return 0
        runs = cursor.unsettled(cursor.low, last + 1)
        return sum(self.positions.count_between(*run) for run in runs)

    def load(self, _lsn: int, /) -> None:
        if (raw := self._store.get(b"")) is not None:
            self.partitions, *sets = _decode(raw)
            self.offsets, self.positions, self.unfired = map(PendingSet.from_bytes, sets)

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        if not self._is_changed:
            return Changes(())
        self._is_changed = False
        sets = (numbers.to_bytes() for numbers in (self.offsets, self.positions, self.unfired))
        return Changes([(b"", msgspec.msgpack.encode((self.partitions, *sets)))])


def _union(first: PendingSet, second: PendingSet) -> PendingSet:
    both = first.copy()
    both.add_all(second)
    return both
