"""The oldest part of a log, read before it is deleted: what of it must be carried forward.

That is every event whose end, its FIRE or CANCEL, does not go too: pending ones, and those that fired
later, which groups and replays still reach. Reading goes in steps of about STEP_BYTES. Where it may be
more than there is room for, it is measured first: what was stored again in vain would make the log longer.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import BYTES_MAX, EVENTS_MAX, Bools, Carry, Load, Run
from chronosdb.node.partition.stored.carry_index import DeletedCarry
from chronosdb.node.partition.stored.due import Due, Int64s, joined
from chronosdb.node.partition.stored.records import Kind
from chronosdb.sched import PendingSet
from chronosdb.wal import CorruptRecord, Log, Record
from chronosdb.wire.errors import Conflict, Overloaded

#: Short enough that a thread which reads does not keep the event loop waiting.
STEP_BYTES: Final = 256 * 1024
#: MOVE records that are looked at together.
_MOVES: Final = 1024


class CarryBudget(NamedTuple):
    """How much may be stored again, in bytes."""

    #: In one load, about.
    load: int = BYTES_MAX
    #: In one load of a single event, which has as much as it needs.
    event: int = 2**63
    #: In all loads.
    total: int = 2**63


_ANY: Final = CarryBudget()


class Prefix:
    """The records below `stop_lsn`."""

    def __init__(
        self, log: Log, stop_lsn: int, cancelled: PendingSet, room: CarryBudget = _ANY
    ) -> None:
        """`cancelled` holds every event that is cancelled now."""
        self._log = log
        self._room = room
        self._stop_lsn = stop_lsn
        self._cancelled = cancelled
        #: Offsets that need no carrying: their end is in here or before, or they are in a load already.
        self._done = PendingSet()
        #: Not looked at yet. A record of one event takes half a kilobyte here: the log may be full of them.
        self._moves: list[Due] = []
        #: Where a rescheduled event that was not done by then has been moved to.
        self._moved: dict[int, int] = {}
        #: With so many of them it is time to see which are done since.
        self._many = _MOVES
        #: Size of the largest record with events.
        self._largest = 0
        #: CARRY records in here.
        self.carries: list[DeletedCarry] = []
        #: Offsets of which the CANCEL is in here.
        self.cancels = PendingSet()

    def loads(self) -> Iterator[Load | None]:
        """What to carry, in records; None: a step in which there was none. To be exhausted once.

        Raises:
            Conflict: an event has no room; said before the first load.
            Overloaded: all together have none; likewise.
        """
        yield from self._survey()
        is_much = self._stop_lsn - self._log.start_lsn > self._room.total
        if is_much or self._largest > self._room.event:
            yield from self._measure()
        yield from self._gather(self._done)

    def _survey(self) -> Iterator[None]:
        """Learn what is over, and what was moved."""
        for record in self._steps():
            if record is None:
                yield None
            else:
                self._note(record)
        self._follow_moves()

    def _measure(self) -> Iterator[None]:
        """Go through all loads to see whether there is room; raises as `loads`."""
        total = 0
        for load in self._gather(self._done.between(0, self._log.next_offset)):
            if load is not None:
                total += load.nbytes
                if load.nbytes > self._room.event:
                    raise Conflict(
                        f"an event of {load.nbytes} bytes is too large for segments of this size:"
                        " raise segment_bytes to what it was when that was stored"
                    )
                if total > self._room.total:
                    raise Overloaded("there is no disk space for storing again what is alive there")
            yield None

    def _gather(self, done: PendingSet) -> Iterator[Load | None]:
        """The loads; what is in them is added to `done`."""
        hold = _Hold(self._room.load)
        for record in self._steps():
            if record is None:
                yield None
                continue
            for run in self._kept(record, done):
                for load in hold.add(run):
                    yield self._rescheduled(load)
        if hold:
            yield self._rescheduled(hold.empty())

    def _note(self, record: Record) -> None:
        """What ends or changes in here."""
        if record.kind in {Kind.PUBLISH, Kind.CARRY}:
            self._largest = max(self._largest, record.nbytes)
        match record.kind:
            case Kind.FIRE:
                self._done.add_many(records.read_due(record).offsets)
            case Kind.CANCEL:
                self.cancels.add_many(records.read_cancel(record))
            case Kind.MOVE:
                self._moves.append(records.read_due(record))
                if len(self._moves) == _MOVES:
                    self._follow_moves()
            case Kind.CARRY:
                carry = Carry(record)
                self.carries.append(DeletedCarry.of(carry))
                # What was over by then ended before this record, perhaps in what is deleted already.
                self._done.add_many(carry.offsets[~carry.pending])

    def _follow_moves(self) -> None:
        due = joined(self._moves)
        self._moves.clear()
        kept = due.where(_outside(self._done, due.offsets) & _outside(self._cancelled, due.offsets))
        self._moved.update(zip(kept.offsets.tolist(), kept.due_ms.tolist(), strict=True))
        if len(self._moved) > self._many:
            self._moved = {o: at_ms for o, at_ms in self._moved.items() if o not in self._done}
            self._many = max(_MOVES, 2 * len(self._moved))

    def _steps(self) -> Iterator[Record | None]:
        """The records, and None after each step."""
        nbytes = 0
        for record in self._log.scan(self._log.start_lsn, self._stop_lsn):
            yield record
            nbytes += record.next_lsn - record.lsn
            if nbytes >= STEP_BYTES:
                nbytes = 0
                yield None

    def _kept(self, record: Record, done: PendingSet) -> Iterator[Run]:
        """The runs of a record's events that must be carried, and are not done."""
        if record.kind == Kind.PUBLISH:
            batch = records.read_batch(record)
            due_ms = np.frombuffer(batch.due, np.int64)
            runs = [Run(record.offset, record.ts_ms, batch, due_ms, 0, batch.count)]
        elif record.kind == Kind.CARRY:
            runs = Carry(record).runs()
        else:
            return
        for run in runs:
            offsets = np.arange(run.offset, run.offset + run.size)
            wanted = offsets[_outside(done, offsets)]
            wanted = wanted[_outside(self._cancelled, wanted)]
            if not len(wanted):
                continue
            # The same event may be published and carried in here.
            done.add_many(wanted)
            for part in np.split(wanted, np.flatnonzero(np.diff(wanted) != 1) + 1):
                first = run.first + int(part[0]) - run.offset
                yield run._replace(offset=int(part[0]), first=first, stop=first + len(part))

    def _rescheduled(self, load: Load) -> Load:
        if self._moved:
            due_ms = zip(load.offsets.tolist(), load.due_ms.tolist(), strict=True)
            load.due_ms = np.array([self._moved.get(o, due) for o, due in due_ms], np.int64)
        return load


class _Hold:
    """Runs gathered until they fill a record."""

    def __init__(self, nbytes: int) -> None:
        self._limit = nbytes
        self._runs: list[Run] = []
        self._events = EVENTS_MAX
        self._nbytes = nbytes

    def add(self, run: Run) -> Iterator[Load]:
        """Take in a run; gives every load that is full."""
        while run.size:
            fits = run.fitting(self._events, self._nbytes)
            if not fits and self._runs:
                yield self.empty()
                continue
            # An event that is larger than a record should be has one for itself.
            taken, run = run.split(max(1, fits))
            self._runs.append(taken.apart())
            self._events -= taken.size
            self._nbytes -= taken.nbytes

    def empty(self) -> Load:
        """What is in here, taken out."""
        load = Load(self._runs)
        self._runs, self._events, self._nbytes = [], EVENTS_MAX, self._limit
        return load

    def __bool__(self) -> bool:
        return bool(self._runs)


def _outside(some: PendingSet, offsets: Int64s) -> Bools:
    """Which of `offsets` are not in a set."""
    inside = some.filter(offsets)
    return np.zeros(len(offsets), np.bool_) if inside is None else ~inside


class ObsoleteEntries(NamedTuple):
    """What views need not remember any more when the oldest part of a log is deleted."""

    cancels: PendingSet
    carries: Sequence[DeletedCarry]


def find_obsolete_entries(log: Log, stop_lsn: int) -> ObsoleteEntries:
    """Read that part, for a copy whose leader has carried what is alive in it. Blocks."""
    cancels, carries = PendingSet(), []
    # What is damaged here is no concern of anybody any more: some rows then stay that mean nothing.
    with suppress(CorruptRecord):
        for record in log.scan(log.start_lsn, stop_lsn):
            if record.kind == Kind.CANCEL:
                cancels.add_many(records.read_cancel(record))
            elif record.kind == Kind.CARRY:
                carries.append(DeletedCarry.of(Carry(record)))
    return ObsoleteEntries(cancels, carries)
