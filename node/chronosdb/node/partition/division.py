"""Works out which partition each event of a log belongs to after a split.

An event goes where its key, or else its id, now hashes to. One that was not where its hash said,
because a Kafka producer placed it, stays in the partition that is split. All methods that read a
log do blocking I/O.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from typing import Final, final

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.hiding import Hidden
from chronosdb.node.partition.stored.keep import read_keep
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.sched import PendingSet
from chronosdb.wal import Log, Record
from chronosdb.wire import EventBatch

#: The records that `scan` holds in memory at once.
_SCAN_RECORDS: Final = 64


@final
class Division:
    """The offsets and positions that each successor of partition `parent` keeps."""

    def __init__(self, parent: int, before: int, after: int, first_offset: int) -> None:
        """`before` and `after` are the partition counts. The log begins at `first_offset`."""
        self._parent = parent
        self._before = before
        self._after = after
        self._first_offset = first_offset
        #: The end of the last record that was added.
        self.end_lsn = 0
        self._offsets = defaultdict[int, PendingSet](PendingSet)
        self._positions = defaultdict[int, PendingSet](PendingSet)
        #: The offsets and positions of firings whose events follow later, in CARRY records.
        self._early: list[tuple[Int64s, Int64s]] = []
        #: The position below which a compaction may have left gaps.
        self._compacted_end = 0

    def scan(self, log: Log, stop_lsn: int) -> None:
        """Add all of a log's records below `stop_lsn`."""
        scan = log.scan(log.start_lsn, min(stop_lsn, log.end_lsn))
        while some := list(islice(scan, _SCAN_RECORDS)):
            self.add(some)

    def add(self, some: Iterable[Record]) -> None:
        """Add the next records of the log."""
        offsets: list[Int64s] = []
        checksums: list[int] = []
        fired: list[Int64s] = []
        positions: list[Int64s] = []
        for record in some:
            self.end_lsn = record.next_lsn
            if record.offsets:
                offsets.append(np.arange(record.offset, record.offset + record.offsets))
                checksums += map(zlib.crc32, _names(records.read_batch(record)))
            elif record.positions:
                fired.append(records.read_due(record).offsets)
                positions.append(np.arange(record.position, record.position + record.positions))
            elif record.kind == Kind.CARRY:
                carry = Carry(record)
                offsets.append(carry.offsets)
                checksums += map(zlib.crc32, _names(carry.batch))
            elif record.kind == Kind.KEEP:
                keep = read_keep(record)
                self._compacted_end = max(self._compacted_end, keep.stop)
                rows = keep.rows
                fired.append(rows.offsets)
                positions.append(rows.positions)
        if offsets:
            self._add_events(np.concatenate(offsets), np.array(checksums, np.int64))
        if fired:
            self._add_firings(np.concatenate(fired), np.concatenate(positions))

    def hidden_in(self, partition: int) -> Hidden:
        """Return the events that a successor must hide, because another one keeps them."""
        hidden = Hidden(self._after, PendingSet(), PendingSet())
        for other in self._offsets.keys() - {partition}:
            hidden.offsets.add_all(self._offsets[other])
            hidden.positions.add_all(self._positions.get(other, PendingSet()))
        for offsets, positions in self._early:
            hidden.positions.add_many(_of_members(hidden.offsets, offsets, positions))
        if partition != self._parent and self._compacted_end:
            # A gap counts as lag until a group passes it, so only one successor may have it.
            hidden.positions.add_all(self._gaps())
        return hidden

    def _gaps(self) -> PendingSet:
        """Return the positions whose events a compaction has removed from the log."""
        gaps = PendingSet()
        gaps.add_range(0, self._compacted_end)
        for positions in self._positions.values():
            gaps.discard_all(positions)
        for _, early in self._early:
            gaps.discard_many(early)
        return gaps

    def _add_events(self, offsets: Int64s, checksums: Int64s) -> None:
        is_at_home = checksums % self._before == self._parent
        owners = np.where(is_at_home, checksums % self._after, self._parent)
        for owner in np.unique(owners).tolist():
            self._offsets[owner].add_many(offsets[owners == owner])

    def _add_firings(self, offsets: Int64s, positions: Int64s) -> None:
        if (is_early := offsets < self._first_offset).any():
            self._early.append((offsets[is_early], positions[is_early]))
        for owner, owned in self._offsets.items():
            self._positions[owner].add_many(_of_members(owned, offsets, positions))


def _of_members(members: PendingSet, offsets: Int64s, positions: Int64s) -> Int64s:
    """Return the positions of those `offsets` that are in `members`."""
    return positions[members.mask(offsets)]


def _names(batch: EventBatch) -> list[bytes]:
    """Return what decides each event's partition. A retried dead letter follows its original."""
    if batch.has_targeted:
        rows = [as_published(batch, i)[1] for i in range(batch.count)]
        return [row.key or row.message_id for row in rows]
    if not any(batch.key_len):
        return batch.ids()
    return [key or message_id for key, message_id in zip(batch.keys(), batch.ids(), strict=True)]
