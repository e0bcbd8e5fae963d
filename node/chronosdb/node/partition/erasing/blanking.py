"""Finds the log records that hold erased bytes, and builds their bodies without those bytes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import Final, TypeAlias, TypeVar

import msgspec
import numpy as np
from msgspec.structs import replace

from chronosdb.node.partition.stored import producer_records, records, relay_records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.erased import key_digest, rows_among
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.relay_records import Entry, Serial
from chronosdb.node.partition.views.erasures import Job
from chronosdb.sched import PendingSet
from chronosdb.wal import Log, OutOfRange, Record, SegmentInfo
from chronosdb.wire import EventBatch
from chronosdb.wire.messages import LogName

#: One pass takes further erasures until it has this many events.
_PASS_EVENTS: Final = 100_000
#: A step ends after this many look-ups, or this much of a scan.
_STEP_LOOKUPS: Final = 32
_STEP_BYTES: Final = 256 * 1024

E = TypeVar("E", bound=Entry)

#: A record with its new body, or None for a chance to pause.
Step: TypeAlias = tuple[Record, bytes] | None


class Blanking:
    """The changes that some erasures make to one log. All methods do blocking I/O."""

    def __init__(
        self,
        log: Log,
        carried: CarryIndex,
        jobs: Iterable[Job],
        unrelayed: Mapping[LogName, Serial],
        held: Mapping[bytes, int],
    ) -> None:
        """Take the first `jobs`.

        `unrelayed` has the first effect that each target still needs, and `held` the first LSN that
        each Kafka producer's unfinished transactions need.
        """
        self._log = log
        self._carried = carried
        self._unrelayed = unrelayed
        self._held = held
        self._erased = PendingSet()
        self._offsets: list[int] = []
        self._lsns: set[int] = set()
        self._copies: set[bytes] = set()
        #: The end of the last ERASE record that was taken; None if there was none.
        self.end_lsn: int | None = None
        for job in jobs:
            offsets = np.frombuffer(job.erasure.offsets, np.int64)
            self._erased.add_many(offsets)
            self._offsets += offsets.tolist()
            self._lsns.update(job.erasure.failures)
            self._copies.update(filter(None, [job.erasure.copies]))
            self.end_lsn = job.end_lsn
            if len(self._offsets) + len(self._copies) >= _PASS_EVENTS:
                break
        self._failures = frozenset(self._lsns)
        self._ordered: list[int] = []

    def locate(self) -> Iterator[None]:
        """Find the records of the erased events, for `changes`. Yields between steps."""
        stop = 0
        for n, offset in enumerate(sorted(self._offsets)):
            self._lsns.update(self._carried.find_all(offset))
            if offset >= stop:
                with suppress(OutOfRange):
                    record = self._log.at_offset(offset)
                    self._lsns.add(record.lsn)
                    stop = record.end.offset
            if n % _STEP_LOOKUPS == 0:
                yield
        self._ordered = sorted(self._lsns)

    def changes(self, segment: SegmentInfo) -> Iterator[Step]:
        """Yield the records of a segment that still hold erased bytes, with their new bodies."""
        assert self.end_lsn is not None
        start, stop = segment.start.lsn, min(segment.end.lsn, self.end_lsn)
        found: Iterable[Record] = ()
        if self._copies and start < stop:
            found = self._log.scan(start, stop)
            start = stop
        first, last = (bisect_left(self._ordered, lsn) for lsn in (start, segment.end.lsn))
        nbytes = 0
        for record in chain(found, map(self._log.read, self._ordered[first:last])):
            parts = [(part, self._blanked(part, record.lsn)) for part in records.parts(record)]
            if any(body is not None and body != part.body for part, body in parts):
                yield record, records.with_bodies(record, [body for _, body in parts])
            if (nbytes := nbytes + record.nbytes) >= _STEP_BYTES:
                nbytes = 0
                yield None

    def _blanked(self, part: Record, lsn: int) -> bytes | None:
        if self._copies and part.kind in {Kind.ENQUEUE, Kind.HOLD}:
            return self._blanked_copies(part, lsn)
        if lsn in self._failures and part.kind == Kind.FAILURE:
            return msgspec.msgpack.encode(_without_text(records.read_failure(part)))
        if lsn not in self._lsns:
            return None
        if part.kind == Kind.PUBLISH:
            offsets = np.arange(part.offset, part.offset + part.offsets)
            return records.read_batch(part).blanked(rows_among(self._erased, offsets))
        if part.kind == Kind.CARRY:
            carry = Carry(part)
            blob = carry.batch.blanked(rows_among(self._erased, carry.offsets))
            return bytes(part.body[: -len(blob)]) + blob
        return None

    def _blanked_copies(self, part: Record, lsn: int) -> bytes | None:
        if part.kind == Kind.ENQUEUE:
            numbered = relay_records.read_enqueue(part)
            return msgspec.msgpack.encode([self._entry(*one) for one in numbered])
        key, entries = producer_records.read_hold(part)
        if key in self._held and lsn >= self._held[key]:
            return None
        return msgspec.msgpack.encode((key, list(map(self._without_copies, entries))))

    def _entry(self, serial: Serial, entry: Entry) -> Entry:
        """Blank the erased keys' effects in an outbox entry, unless its target still needs them."""
        if entry.target in self._unrelayed and serial >= self._unrelayed[entry.target]:
            return entry
        return self._without_copies(entry)

    def _without_copies(self, entry: E) -> E:
        if not entry.verbs:
            return entry
        batch, topic = EventBatch(entry.batch), entry.target.topic
        keys = enumerate(batch.keys())
        rows = [i for i, key in keys if key and key_digest(topic, key) in self._copies]
        return replace(entry, batch=batch.blanked(rows)) if rows else entry


def _without_text(note: records.FailureNote) -> records.FailureNote:
    """Replace a failure's text, which may quote its event, with spaces of the same encoded size."""

    def spaces(text: str) -> str:
        return " " * len(text.encode())

    error = note.error and replace(note.error, traceback=spaces(note.error.traceback))
    return replace(note, reason=spaces(note.reason), error=error)
