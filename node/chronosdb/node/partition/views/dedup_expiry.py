"""Removes expired message ids from the deduplication index.

An id expires once its event is older than the dedup window and has fired or been cancelled. The
checkpoint thread reads the expired ids from the log and deletes them from the key-value store.

Each checkpoint deletes a limited number of ids. This keeps checkpoints short, which matters because
new ids pile up in memory while a checkpoint runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.index.event_index import EventIndex
from chronosdb.node.partition.index.lookup import Lookup
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.reader import EventReader
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.views.dedup import DedupIndex
from chronosdb.node.partition.views.timers import Timers
from chronosdb.sched import PendingSet
from chronosdb.wal import Record

#: Bytes of ended events read at a time.
_READ_BYTES: Final = 4 * 1024 * 1024
#: Ids looked up per batch; each takes about 200 bytes.
_LOOKUP_BATCH: Final = 10_000
#: Ids expired per checkpoint beyond the number added since the last: a few seconds of work.
_BACKLOG: Final = 1 << 18


class Place(NamedTuple):
    """A boundary between two log records."""

    lsn: int
    #: The offset of the next event.
    offset: int


class ExpiredIds(NamedTuple):
    """The expired message ids that a checkpoint deletes, as iterators that read the log lazily."""

    #: Ids of events that ended after leaving the window. A later scan would not find them.
    ended: Iterator[bytes]
    #: Ids of events that have left the window since the last checkpoint.
    passed: Iterator[bytes]
    #: Tokens of the receipts that have left the window. Complete once `passed` is exhausted.
    receipts: list[bytes]


class DedupExpiry:
    """Selects the message ids that each checkpoint of a partition deletes."""

    def __init__(
        self,
        index: EventIndex,
        dedup: DedupIndex,
        receipts: DedupIndex,
        timers: Timers,
        carried: CarryIndex,
    ) -> None:
        self._log = index.log
        self._carried = carried
        self._lookup = Lookup(index)
        self._dedup = dedup
        self._receipts = receipts
        self._timers = timers
        self.begin_at(Place(0, 0))

    def begin_at(self, place: Place) -> None:
        """Resume id expiry at the given record boundary, or at the log's start if that is later."""
        start = self._log.segments()[0].start
        #: Invariant: never decreases. An earlier event has a row only if it is pending or in
        #: `_ended`, or if a power cut undid the deletion, which is harmless.
        self.reached = max(place, Place(start.lsn, start.offset))
        #: Offsets before `reached` that fired or were cancelled since the last checkpoint.
        self._ended: list[Int64s] = []
        #: The log's end offset at the last checkpoint.
        self._seen = self._log.next_offset

    def end(self, offsets: Int64s) -> None:
        """Queue message ids for deletion as their events fire or are cancelled.

        This affects only ids that outlived the dedup window because their events were pending. Call
        it before the events change state.
        """
        late = offsets[offsets < self.reached.offset]
        mask = self._timers.pending.filter(late)
        late = late if mask is None else late[mask]
        if len(late):
            self._ended.append(late)

    def begin_checkpoint(self, window: Place) -> ExpiredIds:
        """Return the expired message ids that the starting checkpoint should delete.

        `window` is the point in the log where the dedup window begins.
        """
        ended, self._ended = self._ended, []
        # A lengthened window can start before ids that have already expired.
        start, self.reached = self.reached, max(self.reached, self._within_reach(window))
        kept = self._timers.pending.between(start.offset, self.reached.offset)
        receipts: list[bytes] = []
        passed = self._passed_ids(start.lsn, self.reached.lsn, kept, receipts)
        return ExpiredIds(self._ended_ids(ended), passed, receipts)

    def _within_reach(self, window: Place) -> Place:
        """Return the point in the log up to which this checkpoint deletes expired message ids.

        This is the start of the dedup window, or an earlier point if there are too many ids.
        """
        first = max(self.reached.offset, self._log.segments()[0].start.offset)
        last = first + _BACKLOG + self._log.next_offset - self._seen
        self._seen = self._log.next_offset
        if window.offset <= last:
            return window
        record = self._log.at_offset(last)
        return Place(record.next_lsn, record.offset + record.offsets)

    def _ended_ids(self, ended: list[Int64s]) -> Iterator[bytes]:
        if ended:
            offsets = np.sort(np.concatenate(ended))
            for first in range(0, len(offsets), _LOOKUP_BATCH):
                yield from self._dedup.obsolete(
                    self._read_ids(offsets[first : first + _LOOKUP_BATCH])
                )

    def _passed_ids(
        self, start_lsn: int, stop_lsn: int, kept: PendingSet, receipts: list[bytes]
    ) -> Iterator[bytes]:
        for record in records.flatten(
            self._log.scan(max(start_lsn, self._log.start_lsn), stop_lsn)
        ):
            if record.kind == Kind.PUBLISH:
                yield from self._dedup.obsolete(_rows(record, kept))
            elif record.kind == Kind.RECEIPT:
                receipt = records.read_receipt(record)
                receipts += self._receipts.obsolete([(receipt.token, receipt.result)])

    def _read_ids(self, offsets: Int64s) -> list[tuple[bytes, int]]:
        """Read the (id, offset) pairs of the events at `offsets`."""
        # Retention may have deleted a cancelled event. Its row then stays, harmlessly.
        reader = EventReader(self._log, self._carried, skip_lost=True)
        ids: list[bytes] = []
        while len(ids) < len(offsets):
            for page in self._lookup.read(reader, offsets[len(ids) :], _READ_BYTES):
                ids += page.batch.ids()
        return list(zip(ids, offsets.tolist(), strict=True))


def _rows(record: Record, kept: PendingSet) -> list[tuple[bytes, int]]:
    """Return the (id, offset) pairs of a record's events, except offsets in `kept`."""
    rows = list(zip(records.read_batch(record).ids(), range(record.offset, 2**63), strict=False))
    return [row for row in rows if row[1] not in kept] if len(kept) else rows
