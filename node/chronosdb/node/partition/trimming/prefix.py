"""Finds the events that must be copied to the end of the log before old segments are deleted.

Pending events are copied. A fired event is copied if the record of its firing is in a segment that
stays, because consumers and replays can still read that event. An event that was cancelled inside
the dedup window is copied too, because its id is still known.

If disk space may be too short, the total size is checked before anything is copied. A copy that
stopped halfway would use space and free none.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import (
    BYTES_MAX,
    EVENTS_MAX,
    Bools,
    Carry,
    EventRun,
    Load,
)
from chronosdb.node.partition.stored.carry_index import DeletedCarry
from chronosdb.node.partition.stored.due import Due, Int64s, joined
from chronosdb.node.partition.stored.records import Kind
from chronosdb.sched import PendingSet
from chronosdb.wal import CorruptRecord, Log, Record
from chronosdb.wire.errors import Conflict, Overloaded

#: Bytes read per step; small enough that the reading thread does not stall the event loop.
STEP_BYTES: Final = 256 * 1024
#: Each step waits for a turn of the event loop, and a compaction must keep up with publishers.
_COMPACTION_STEP_BYTES: Final = 4 * 1024 * 1024
#: MOVE records processed per batch.
_MOVES: Final = 1024


class CarryBudget(NamedTuple):
    """Byte limits on the live events that one retention pass rewrites at the end of the log."""

    #: Target size of a CARRY record.
    load: int = BYTES_MAX
    #: Maximum size of a CARRY record that holds one large event.
    event: int = 2**63
    #: Maximum size of all CARRY records together.
    total: int = 2**63


_UNLIMITED: Final = CarryBudget()


class Shortage(NamedTuple):
    """A deletion that waits for disk space."""

    copy_bytes: int
    segment_bytes: int


class Prefix:
    """The oldest part of a log, scanned for events to keep before retention deletes it."""

    def __init__(
        self, log: Log, stop_lsn: int, cancelled: PendingSet, budget: CarryBudget = _UNLIMITED
    ) -> None:
        """Prepare to scan the log below `stop_lsn`, given the cancelled events not to copy."""
        self._log = log
        self._budget = budget
        self._stop_lsn = stop_lsn
        self._step_bytes = STEP_BYTES
        self._cancelled = cancelled
        #: Offsets that need no carrying: they ended before `stop_lsn` or are already in a load.
        self._done = PendingSet()
        #: Unprocessed MOVE records. Bounded, because each takes about 500 bytes.
        self._moves: list[Due] = []
        #: New due times of the rescheduled events that may need carrying.
        self._moved: dict[int, int] = {}
        #: `_moved` is pruned when it exceeds this size.
        self._prune_at = _MOVES
        #: Fired events that are copied all the same.
        self._survivors = PendingSet()
        #: Size of the largest record with events.
        self._largest = 0
        #: How much is to be copied. Unless space may be short, the size of the prefix stands in.
        self.copy_bytes = stop_lsn - log.start_lsn
        #: Set if that exceeds the budget.
        self.shortage: Shortage | None = None
        #: The CARRY records in the prefix.
        self.carries: list[DeletedCarry] = []
        #: Offsets whose CANCEL record is in the prefix.
        self.cancels = PendingSet()

    def keep(self, offsets: Int64s) -> None:
        """Have `loads` include these events, although they have fired, and take larger steps."""
        self._survivors.add_many(offsets)
        self._step_bytes = _COMPACTION_STEP_BYTES

    def loads(self) -> Iterator[Load | None]:
        """Yield batches of the events to copy out of the expired segments. Call only once.

        None is yielded now and then to give the caller a chance to pause.

        Raises:
            Conflict: one event exceeds its byte limit. Raised before the first batch.
            Overloaded: the total exceeds its byte limit. Raised before the first batch.
        """
        yield from self._scan_changes()
        self._done.discard_all(self._survivors)
        may_exceed = 2 * self.copy_bytes > self._budget.total  # Small events grow in a copy.
        if may_exceed or self._largest > self._budget.event:
            yield from self._measure()
        yield from self._gather(self._done)

    def _scan_changes(self) -> Iterator[None]:
        """Scan the segments to be deleted for fired, cancelled and rescheduled events."""
        for record in self._steps():
            if record is None:
                yield None
            else:
                self._note(record)
        self._follow_moves()

    def _measure(self) -> Iterator[None]:
        """Add up the sizes of the events to copy, and raise if a byte limit would be exceeded."""
        total = 0
        for load in self._gather(self._done.between(0, self._log.next_offset)):
            if load is not None:
                total += load.nbytes
                if load.nbytes > self._budget.event:
                    raise Conflict(
                        f"an event of {load.nbytes} bytes is too large for segments of this size:"
                        " raise segment_bytes to the value it had when the event was published"
                    )
            yield None
        if total > self._budget.total:
            self.shortage = Shortage(total, self.copy_bytes)
            raise Overloaded("there is no disk space to rewrite the live events of old segments")
        self.copy_bytes = total

    def _gather(self, done: PendingSet) -> Iterator[Load | None]:
        """Yield batches of live events to rewrite, adding their offsets to the set `done`."""
        builder = _LoadBuilder(self._budget.load)
        for record in self._steps():
            if record is None:
                yield None
                continue
            for run in self._kept(record, done):
                for load in builder.add(run):
                    yield self._rescheduled(load)
        if builder:
            yield self._rescheduled(builder.empty())

    def _note(self, record: Record) -> None:
        """Track the events that a record fires, cancels or reschedules."""
        if record.kind in {Kind.PUBLISH, Kind.CARRY}:
            self._largest = max(self._largest, record.nbytes)
        match record.kind:
            case Kind.FIRE:
                self._done.add_many(records.read_due(record).offsets)
            case Kind.CANCEL:
                offsets = records.read_cancel(record)
                self.cancels.add_many(offsets)
                self._done.add_many(offsets)
            case Kind.MOVE:
                self._moves.append(records.read_due(record))
                if len(self._moves) == _MOVES:
                    self._follow_moves()
            case Kind.CARRY:
                carry = Carry(record)
                self.carries.append(DeletedCarry.of(carry))
                # These events ended before this record, possibly in a deleted segment.
                self._done.add_many(carry.offsets[~carry.pending])

    def _follow_moves(self) -> None:
        due = joined(self._moves)
        self._moves.clear()
        kept = due.where(_outside(self._done, due.offsets) & _outside(self._cancelled, due.offsets))
        self._moved.update(zip(kept.offsets.tolist(), kept.due_ms.tolist(), strict=True))
        if len(self._moved) > self._prune_at:
            self._moved = {o: at_ms for o, at_ms in self._moved.items() if o not in self._done}
            self._prune_at = max(_MOVES, 2 * len(self._moved))

    def _steps(self) -> Iterator[Record | None]:
        """Yield the records of the expired segments.

        After every step, also yield None to give the caller a chance to pause.
        """
        nbytes = 0
        for record in records.flatten(self._log.scan(self._log.start_lsn, self._stop_lsn)):
            yield record
            nbytes += record.next_lsn - record.lsn
            if nbytes >= self._step_bytes:
                nbytes = 0
                yield None

    def _kept(self, record: Record, done: PendingSet) -> Iterator[EventRun]:
        """Yield the ranges of a record's events that must be rewritten before it is deleted."""
        if record.kind == Kind.PUBLISH:
            batch = records.read_batch(record)
            due_ms = np.frombuffer(batch.due, np.int64)
            runs = [EventRun(record.offset, record.ts_ms, batch, due_ms, 0, batch.count)]
        elif record.kind == Kind.CARRY:
            carry = Carry(record)
            runs = carry.runs() if _outside(done, carry.offsets).any() else []
        else:
            return
        for run in runs:
            offsets = np.arange(run.offset, run.offset + run.size)
            wanted = offsets[_outside(done, offsets)]
            wanted = wanted[_outside(self._cancelled, wanted)]
            if not len(wanted):
                continue
            # The prefix may hold both the PUBLISH and a CARRY of the same event.
            done.add_many(wanted)
            for part in np.split(wanted, np.flatnonzero(np.diff(wanted) != 1) + 1):
                first = run.first + int(part[0]) - run.offset
                yield run._replace(offset=int(part[0]), first=first, stop=first + len(part))

    def _rescheduled(self, load: Load) -> Load:
        if self._moved:
            due_ms = zip(load.offsets.tolist(), load.due_ms.tolist(), strict=True)
            load.due_ms = np.array([self._moved.get(o, due) for o, due in due_ms], np.int64)
        return load


class _LoadBuilder:
    """Batches the events to copy out of expired segments, one batch per log record."""

    def __init__(self, nbytes: int) -> None:
        self._limit = nbytes
        self._runs: list[EventRun] = []
        self._events = EVENTS_MAX
        self._nbytes = nbytes

    def add(self, run: EventRun) -> Iterator[Load]:
        """Add events to the current batch, and yield each batch that fills a log record."""
        while run.size:
            fits = run.fitting(self._events, self._nbytes)
            if not fits and self._runs:
                yield self.empty()
                continue
            # An oversized event gets a record of its own.
            taken, run = run.split(max(1, fits))
            self._runs.append(taken.detached())
            self._events -= taken.size
            self._nbytes -= taken.nbytes

    def empty(self) -> Load:
        """Remove all collected events from this builder and return them as one batch."""
        load = Load(self._runs)
        self._runs = []
        self._events = EVENTS_MAX
        self._nbytes = self._limit
        return load

    def __bool__(self) -> bool:
        return bool(self._runs)


def _outside(members: PendingSet, offsets: Int64s) -> Bools:
    """Return a mask of the `offsets` that are not in `members`."""
    inside = members.filter(offsets)
    return np.zeros(len(offsets), np.bool_) if inside is None else ~inside


class ObsoleteEntries(NamedTuple):
    """The cancelled offsets and index entries to forget once old segments are deleted."""

    cancels: PendingSet
    carries: Sequence[DeletedCarry]


def find_obsolete_entries(log: Log, stop_lsn: int) -> ObsoleteEntries:
    """Find the derived state that only the log below `stop_lsn` needs. Does blocking I/O."""
    cancels = PendingSet()
    carries = []
    # Corruption in segments that are about to be deleted only leaves harmless stale rows.
    with suppress(CorruptRecord):
        for record in records.flatten(log.scan(log.start_lsn, stop_lsn)):
            if record.kind == Kind.CANCEL:
                cancels.add_many(records.read_cancel(record))
            elif record.kind == Kind.CARRY:
                carries.append(DeletedCarry.of(Carry(record)))
    return ObsoleteEntries(cancels, carries)
