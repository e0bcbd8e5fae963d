"""Which ids may be forgotten: of events that have left the dedup window and are not pending any more.

Most are forgotten when the window passes their record. An event that is pending then keeps its id, and
is noted here when it ends. Rows go with the next checkpoint or right after it, and the log is read for
them by the thread that writes it. The window may pass any number at once, as when a week after a large
import the first event comes: then some go with each checkpoint, for what comes meanwhile waits in memory.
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

#: Ended events are read this much at a time.
_READ_BYTES: Final = 4 * 1024 * 1024
#: So many are looked up at a time: each takes 200 bytes until it is forgotten.
_LOOKED_UP: Final = 10_000
#: What a checkpoint forgets besides as many as came since the last: some seconds' work.
_BACKLOG: Final = 1 << 18


class Place(NamedTuple):
    """Between two records."""

    lsn: int
    #: Of the next event.
    offset: int


class ExpiredIds(NamedTuple):
    """The ids that a checkpoint deletes. Both are read from the log when iterated."""

    #: Of events that had left the window before they ended: nothing will tell of them again.
    ended: Iterator[bytes]
    #: Of events that have left the window since the last checkpoint: any number of them.
    passed: Iterator[bytes]


class DedupExpiry:
    """One partition's."""

    def __init__(
        self, index: EventIndex, dedup: DedupIndex, timers: Timers, carried: CarryIndex
    ) -> None:
        self._log = index.log
        self._carried = carried
        self._lookup = Lookup(index)
        self._dedup = dedup
        self._timers = timers
        self.begin_at(Place(0, 0))

    def begin_at(self, place: Place) -> None:
        """Ids of events before `place` have been forgotten, but for pending ones.

        Those of what the log has lost as well: nothing tells them any more. Views may be older than that.
        """
        start = self._log.segments()[0].start
        #: Invariant: never falls. An event before it has a row only while it is pending, or is noted, or
        #: when a power cut took back the checkpoint that deleted it: such a row means nothing.
        self.reached = max(place, Place(start.lsn, start.offset))
        #: Offsets before `reached` that were pending until they ended, since the last checkpoint began.
        self._ended: list[Int64s] = []
        #: The end of the log when that was.
        self._seen = self._log.next_offset

    def end(self, offsets: Int64s) -> None:
        """These are about to be pending no more."""
        late = offsets[offsets < self.reached.offset]
        mask = self._timers.pending.filter(late)
        late = late if mask is None else late[mask]
        if len(late):
            self._ended.append(late)

    def begin_checkpoint(self, window: Place) -> ExpiredIds:
        """The ids to delete, now that the dedup window begins at `window`."""
        ended, self._ended = self._ended, []
        # A window that was made longer begins before what was forgotten already.
        start, self.reached = self.reached, max(self.reached, self._within_reach(window))
        kept = self._timers.pending.between(start.offset, self.reached.offset)
        return ExpiredIds(
            self._ended_ids(ended), self._passed_ids(start.lsn, self.reached.lsn, kept)
        )

    def _within_reach(self, window: Place) -> Place:
        """As far towards the window as one checkpoint gets, at least the next record."""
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
            for first in range(0, len(offsets), _LOOKED_UP):
                yield from self._dedup.obsolete(self._noted(offsets[first : first + _LOOKED_UP]))

    def _passed_ids(self, start_lsn: int, stop_lsn: int, kept: PendingSet) -> Iterator[bytes]:
        for record in self._log.scan(max(start_lsn, self._log.start_lsn), stop_lsn):
            if record.kind == Kind.PUBLISH:
                yield from self._dedup.obsolete(_rows(record, kept))

    def _noted(self, offsets: Int64s) -> list[tuple[bytes, int]]:
        """Ids and offsets of ended events."""
        # Retention may have deleted a cancelled event. Its row then stays, and means nothing.
        reader = EventReader(self._log, self._carried, skip_lost=True)
        ids: list[bytes] = []
        while len(ids) < len(offsets):
            for page in self._lookup.read(reader, offsets[len(ids) :], _READ_BYTES):
                ids += page.batch.ids()
        return list(zip(ids, offsets.tolist(), strict=True))


def _rows(record: Record, kept: PendingSet) -> list[tuple[bytes, int]]:
    """Ids and offsets of a record's events, without those in `kept`."""
    rows = list(zip(records.read_batch(record).ids(), range(record.offset, 2**63), strict=False))
    return [row for row in rows if row[1] not in kept] if len(kept) else rows
