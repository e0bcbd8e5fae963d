"""Finds the log records that hold erased bytes, and builds their bodies without those bytes.

Events are located by their offsets. Failure texts and transactions' effects are found by reading the
log, because no view remembers them all.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import astuple, replace

from chronosdb.node.partition.stored import producer_records, records, relay_records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.erased import (
    rows_among,
    rows_of_keys,
    squeezed,
    without_keys,
    without_publishes,
)
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.relay_records import Serial
from chronosdb.node.partition.views.erasures import Job
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.sched import PendingSet, RunSet, Visible
from chronosdb.wal import Change, Log, OutOfRange, Record, SegmentInfo
from chronosdb.wire import EventBatch
from chronosdb.wire.messages import ErrorTrace, LogName

#: One pass takes further erasures until it has this many events.
_PASS_EVENTS: Final = 100_000
#: A step ends after this many look-ups, or this much of a scan.
_STEP_LOOKUPS: Final = 32
_STEP_BYTES: Final = 256 * 1024


class Effects(NamedTuple):
    """The transactions' effects in a log that other partitions still need."""

    #: The first entry of each target.
    unrelayed: Mapping[LogName, Serial]
    #: See `Producers.unfinished`.
    held: list[tuple[bytes, int, float]]

    @classmethod
    def of(cls, state: PartitionState) -> Effects | None:
        """Return a partition's unfinished effects, or None if its log has never held any."""
        unrelayed = {target: queue[0][0] for target, queue in state.outbox.queues.items()}
        return cls(unrelayed, state.producers.unfinished()) if state.outbox.is_used else None


class Blanking:
    """The changes that some erasures make to one log. All methods do blocking I/O."""

    def __init__(
        self,
        log: Log,
        carried: CarryIndex,
        jobs: Iterable[Job],
        effects: Effects | None,
        applied_lsn: int,
    ) -> None:
        """Take the first `jobs`. The records from `applied_lsn` on are left alone."""
        self._log = log
        self._carried = carried
        self._effects = effects
        self._applied_lsn = applied_lsn
        self._erased = PendingSet()
        self._offsets: list[int] = []
        #: The end of the last ERASE record of each key digest, and of the last that is `waiting`.
        self.digests: dict[bytes, int] = {}
        self._dropped: dict[bytes, int] = {}
        #: The end of the last ERASE record that was taken; None if there was none.
        self.end_lsn: int | None = None
        for job in jobs:
            offsets = np.frombuffer(job.erasure.offsets, np.int64)
            self._erased.add_many(offsets)
            self._offsets += offsets.tolist()
            if job.erasure.copies:
                self.digests[job.erasure.copies] = job.end_lsn
            if job.erasure.waiting:
                self._dropped[job.erasure.copies] = job.end_lsn
            self.end_lsn = job.end_lsn
            if len(self._offsets) + len(self.digests) >= _PASS_EVENTS:
                break
        self._lsns: set[int] = set()
        #: Where the erased events fired, as far as the log has been read, and the deleted events.
        self._positions = RunSet()
        self._is_trimmed: bool | None = None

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

    def changes(self, segment: SegmentInfo) -> Iterator[Change]:
        """Yield the records that still hold erased bytes. Call it for each segment in order."""
        if self._is_trimmed is None:
            self._is_trimmed = segment.start.position > 0
            if self._is_trimmed:  # The failures of deleted events may belong to any key.
                self._positions.add(0, segment.start.position)
        is_whole = self._is_trimmed or (self._effects is not None and bool(self.digests))
        start = max(segment.start.lsn, 0 if is_whole else min(self._lsns, default=2**63))
        stop = min(segment.end.lsn, self._applied_lsn)
        return _rewritten(self._log.scan(start, stop) if start < stop else (), self._blanked)

    def _blanked(self, part: Record, lsn: int) -> bytes | None:
        """Return the new body of one part of the record at `lsn`, or None to leave it as it is.

        A FIRE record is not changed, but shows the erased events' positions, by which their later
        FAILURE records are recognized.
        """
        if part.kind == Kind.FIRE:
            rows = rows_among(self._erased, records.read_due(part).offsets)
            self._positions.add_many(np.array(rows, np.int64) + part.position)
        elif part.kind == Kind.FAILURE:
            note = records.read_failure(part)
            if any(self._positions.overlaps(*run) for run in records.unpack_runs(note.runs)):
                return _without_text(note)
        elif part.kind in {Kind.ENQUEUE, Kind.HOLD} and self._effects is not None:
            return self._blanked_effects(part, lsn, self._effects)
        elif lsn in self._lsns:
            return _with_batch(part, lambda batch, at: batch.blanked(rows_among(self._erased, at)))
        return None

    def _blanked_effects(self, part: Record, lsn: int, effects: Effects) -> bytes:
        """Return the body of an ENQUEUE or HOLD record with the erased keys' effects blanked.

        An effect that its target still needs is blanked only if the erasure also dropped waiting
        events.
        """
        if part.kind == Kind.HOLD:
            key, held = producer_records.read_hold(part)
            commits = [at for own, first, at in effects.held if own == key and first <= lsn]
            digests = _After(self._dropped, max(commits)) if commits else _After(self.digests, lsn)
            return msgspec.msgpack.encode((key, [without_keys(one, digests) for one in held]))
        entries = []
        for serial, entry in relay_records.read_enqueue(part):
            first = effects.unrelayed.get(entry.target)
            is_needed = first is not None and serial >= first
            digests = _After(self._dropped if is_needed else self.digests, lsn)
            entries.append(without_keys(entry, digests))
        return msgspec.msgpack.encode(entries)


@dataclass(frozen=True, slots=True)
class _After:
    """The digests whose ERASE record follows `lsn`."""

    ends: Mapping[bytes, int]
    lsn: float

    def __contains__(self, digest: object) -> bool:
        return isinstance(digest, bytes) and self.ends.get(digest, 0) > self.lsn


def tail_changes(
    log: Log, segment: SegmentInfo, topic: str, digests: Mapping[bytes, int], from_lsn: int
) -> Iterator[Change]:
    """Yield the changes to a segment of a saved tail, which diverged from its log at `from_lsn`.

    The tail's offsets and positions no longer match the log's. Events are therefore chosen by their
    key, and the failure texts of all events are blanked.
    """
    erased = _After(digests, from_lsn)

    def blanked(part: Record, _lsn: int) -> bytes | None:
        if part.kind == Kind.FAILURE:
            return _without_text(records.read_failure(part))
        if part.kind == Kind.ENQUEUE:
            numbered = relay_records.read_enqueue(part)
            return msgspec.msgpack.encode([without_keys(one, erased) for _, one in numbered])
        if part.kind == Kind.HOLD:
            key, held = producer_records.read_hold(part)
            return msgspec.msgpack.encode((key, [without_keys(one, erased) for one in held]))
        return _with_batch(part, lambda batch, _: batch.blanked(rows_of_keys(batch, topic, erased)))

    return _rewritten(log.scan(segment.start.lsn, segment.end.lsn), blanked)


def hidden_changes(
    log: Log, segment: SegmentInfo, offsets: PendingSet, visible: Visible, copied_lsn: int
) -> Iterator[Change]:
    """Yield the changes that blank the hidden events at `offsets`, and the texts of their failures.

    The outbox's publishes from before `copied_lsn` are blanked too. A log is copied only once all of
    them have been relayed.
    """

    def without_hidden(batch: EventBatch, held: Int64s) -> bytes:
        if batch.count == 1:  # The usual record, for which arrays would be slow.
            return batch.blanked([0] if held.item() in offsets else [])
        is_hidden = offsets.mask(held)
        return squeezed(batch, is_hidden) if is_hidden.any() else bytes(batch.blob)

    def blanked(part: Record, lsn: int) -> bytes | None:
        if part.kind == Kind.ENQUEUE and lsn < copied_lsn:
            numbered = relay_records.read_enqueue(part)
            return msgspec.msgpack.encode([without_publishes(one) for _, one in numbered])
        if part.kind == Kind.FAILURE:
            note = records.read_failure(part)
            return None if visible.total(records.unpack_runs(note.runs)) else _without_text(note)
        return _with_batch(part, without_hidden)

    return _rewritten(log.scan(segment.start.lsn, segment.end.lsn), blanked)


def _rewritten(
    scan: Iterable[Record], blanked: Callable[[Record, int], bytes | None]
) -> Iterator[Change]:
    """Yield the records that change, given the new body of each part and its record's LSN."""
    nbytes = 0
    for record in scan:
        parts = [(part, blanked(part, record.lsn)) for part in records.parts(record)]
        if any(body is not None and body != part.body for part, body in parts):
            yield record, records.with_bodies(record, [body for _, body in parts])
        if (nbytes := nbytes + record.nbytes) >= _STEP_BYTES:
            nbytes = 0
            yield None


def _with_batch(part: Record, changed: Callable[[EventBatch, Int64s], bytes]) -> bytes | None:
    """Return the body of a record that holds events, with its batch `changed` given their offsets."""
    if part.kind == Kind.PUBLISH:
        return changed(records.read_batch(part), np.arange(part.offset, part.offset + part.offsets))
    if part.kind == Kind.CARRY:
        carry = Carry(part)
        blob = changed(carry.batch, carry.offsets)
        return bytes(part.body[: -len(blob)]) + blob
    return None


def _without_text(note: records.FailureNote) -> bytes | None:
    """Encode a failure with spaces in place of its texts and result, which may quote its event.

    Return None for a failure that covers several events, because only the node writes such a text.
    """
    runs = records.unpack_runs(note.runs)
    if sum(stop - start for start, stop in runs) > 1:
        return None

    def spaces(text: str) -> str:
        return " " * len(text.encode())

    error = note.error and ErrorTrace(*map(spaces, astuple(note.error)))
    blanked = replace(note, reason=spaces(note.reason), error=error, result=spaces(note.result))
    return msgspec.msgpack.encode(blanked.stored_fields)
