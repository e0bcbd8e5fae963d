"""The events in a partition's log that a split has moved to other partitions."""

from typing import Final

import msgspec

from chronosdb.node.partition.stored.hiding import Hidden
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import ALL_VISIBLE, PendingSet, Visible
from chronosdb.wal import KeyValue

_decode: Final = msgspec.msgpack.Decoder(tuple[int, bytes, bytes, bytes]).decode
#: Shared by all partitions that were never split, and never changed.
_NONE: Final = PendingSet()
#: After a split, clients wait until all partitions are open. Background work waits this long.
SPLIT_OPENING_S: Final = 5.0


class HiddenEvents(View):
    """The hidden events of one partition.

    Readers treat them as erased. Unlike erased events, they also give up their ids, and groups step
    over them instead of having them withdrawn, which would take a run for every other position.
    """

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        #: Whether events were hidden since the replica was opened.
        self.is_new = False
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        #: The partition count of the last split whose HIDE records are complete; 0 if none is known.
        self.partitions = 0
        self.offsets = _NONE
        self.positions = _NONE
        #: All other positions. Cursors, queues and counts of fired events use only these.
        self.visible = ALL_VISIBLE
        #: The offsets of those that have no position here. Retention need not keep them.
        self.unfired = _NONE
        self._is_changed = False

    def add(self, hidden: Hidden, unfired: PendingSet) -> None:
        """Apply a HIDE record. `unfired` are those of its events that are pending or cancelled."""
        self.is_new = True
        self.partitions = hidden.partitions or self.partitions
        self.offsets = _union(self.offsets, hidden.offsets)
        self.positions = _union(self.positions, hidden.positions)
        self.unfired = _union(self.unfired, unfired)
        if hidden.positions:
            self.visible = Visible(self.positions)
        self._is_changed = True

    def load(self, _lsn: int, /) -> None:
        if (raw := self._store.get(b"")) is not None:
            self.partitions, *sets = _decode(raw)
            self.offsets, self.positions, self.unfired = map(PendingSet.from_bytes, sets)
            self.visible = Visible(self.positions)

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
