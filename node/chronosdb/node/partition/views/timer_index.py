"""All timers of a partition in due order: the stored ones, and those since the last checkpoint.

The store holds them in sorted runs (`timer_runs.py`).

The timer of a cancelled or rescheduled event is *outdated*, and readers skip it. A distant timer that
is replaced every day would leave hundreds of those. They are therefore *pruned* when they exceed a
share of the pending ones, at a constant cost per cancel. Pruning advances in steps, each within a
checkpoint's atomic write.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import Due, Mark, joined
from chronosdb.node.partition.stored.view import Changes
from chronosdb.node.partition.views import timer_runs
from chronosdb.node.partition.views.timer_runs import Catalog
from chronosdb.sched import CorruptStateError, PendingSet
from chronosdb.wal import KeyValue

_CATALOG_KEY: Final = b"runs"
_OUTDATED_KEY: Final = b"outdated"
_OUTDATED_SHARE: Final = 0.5
_OUTDATED_MIN: Final = 64
#: More obsolete pages than this are worth a checkpoint of their own.
_OBSOLETE_MAX: Final = 256

_decode_catalog: Final = msgspec.msgpack.Decoder(Catalog).decode
_decode_outdated: Final = msgspec.msgpack.Decoder(tuple[int, None]).decode


class Live(NamedTuple):
    """The pending events, and the due times of the rescheduled ones. Other timers are outdated."""

    pending: PendingSet
    rescheduled: Mapping[int, int]

    def mask(self, due: Due) -> NDArray[np.bool_]:
        """Tell for each timer whether it is valid."""
        is_valid = self.pending.mask(due.offsets)
        if self.rescheduled:
            latest_ms = map(self.rescheduled.get, due.offsets.tolist(), due.due_ms.tolist())
            is_valid &= due.due_ms == np.fromiter(latest_ms, np.int64, due.size)
        return is_valid

    def valid(self, due: Due) -> Due:
        """Return the timers that are not outdated."""
        return due.where(self.mask(due))


class Portion(NamedTuple):
    """The timers in [start, stop), in order. Some may be outdated."""

    due: Due
    start: Mark
    stop: Mark


@dataclass(frozen=True, slots=True)
class TimerRange:
    """A snapshot of the timers from `start` until `stop_ms`. Any thread may read it."""

    store: KeyValue
    start: Mark
    stop_ms: int
    #: Those that are in memory, as ordered parts.
    recent: Sequence[Due]
    catalog: Catalog

    def first(self, wanted: float) -> Portion:
        """Read about the first `wanted` timers. Does blocking I/O, and may raise ViewsCorrupt."""
        runs = self.catalog.readable()
        stored, stop = timer_runs.read(self.store, runs, self.start, (self.stop_ms, 0), wanted)
        parts = [*self.recent, *stored]
        for part in parts:
            if part.size > wanted and (mark := part.mark(int(wanted))) > self.start:
                stop = min(stop, mark)
        due = joined([part.before(stop) for part in parts]).distinct()
        if due.size > wanted:
            stop = due.mark(int(wanted))
        return Portion(due.before(stop), self.start, stop)


class TimerIndex:
    """The timers of one partition, including outdated ones."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        #: Added since the last checkpoint began; bounded by about `checkpoint_bytes` of log.
        self._unsaved = _Unsaved()
        #: The timers that the running checkpoint writes.
        self._saving = _Unsaved()
        #: Readers use `_saved`, while the checkpoint's thread builds `_next`.
        self._saved = self._next = Catalog()
        #: The catalogs that open snapshots use, by the snapshot's id.
        self._in_use: dict[int, Catalog] = {}
        #: The cancels and reschedules since the last pruning began.
        self.outdated = 0

    def load(self) -> None:
        """Load the last checkpoint. Raises CorruptStateError if it must be rebuilt."""
        outdated, catalog = self._store.get_many([_OUTDATED_KEY, _CATALOG_KEY])
        if outdated is None or catalog is None:
            raise CorruptStateError("the checkpoint lacks its timers")
        self.outdated, _ = _decode_outdated(outdated)
        self._saved = self._next = _decode_catalog(catalog)
        if self._saved.converted is not None:
            raise CorruptStateError("an earlier version has not finished converting its timers")

    @property
    def has_work(self) -> bool:
        """Whether another checkpoint is needed even if nothing is written."""
        return self._saved.is_pruning or len(self._saved.obsolete) > _OBSOLETE_MAX

    def add(self, due: Due) -> None:
        self._unsaved.add(due)

    @contextmanager
    def reading(self, start: Mark, stop_ms: int) -> Iterator[TimerRange]:
        """Yield a snapshot of a range, whose rows stay stored until the block ends."""
        recent = self._recent(start, (stop_ms, 0))
        view = TimerRange(self._store, start, stop_ms, recent, self._saved)
        self._in_use[id(view)] = view.catalog
        try:
            yield view
        finally:
            del self._in_use[id(view)]

    def complete(self, portion: Portion) -> Due:
        """Return a portion's timers, with those that have arrived in memory since it was read."""
        recent = self._recent(portion.start, portion.stop)
        return joined([portion.due, *recent]).distinct() if recent else portion.due

    def begin_checkpoint(self, unfired_ms: int, live: Live) -> Changes:
        """Capture the new timers. All before `unfired_ms` have fired, and `live` must not change."""
        assert not self._saving
        self._saving, self._unsaved = self._unsaved, _Unsaved()
        new = self._saving.parts()
        has_many = self.outdated > max(_OUTDATED_MIN, _OUTDATED_SHARE * len(live.pending))
        deletes: list[bytes] = []
        self._next = self._saved.copy()
        if has_many and not self._next.is_pruning:
            self.outdated = 0
            self._next.prune()
        may_delete = all(catalog is self._saved for catalog in self._in_use.values())
        puts = self._run_rows(new, unfired_ms, live, self.outdated, deletes if may_delete else None)
        return Changes(puts, deletes)

    def end_checkpoint(self) -> None:
        """Switch to the checkpoint's catalog, and free the timers that it has saved."""
        self._saving = _Unsaved()
        self._saved = self._next

    def _recent(self, start: Mark, stop: Mark) -> list[Due]:
        runs = [*self._saving.ordered(), *self._unsaved.ordered()]
        return [part for run in runs if (part := run.between(start, stop)).size]

    def _run_rows(
        self,
        new: list[Due],
        unfired_ms: int,
        live: Live,
        outdated: int,
        deletes: list[bytes] | None,
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a checkpoint. This runs in the checkpoint's thread.

        The keys to delete are added to `deletes`, which is None while an earlier catalog is in use.
        """
        catalog = self._next
        if deletes is not None:
            deletes += catalog.take_garbage()
        due = live.valid(joined(new)).distinct()
        yield from catalog.advance(self._store, due, unfired_ms, live.valid)
        yield _CATALOG_KEY, msgspec.msgpack.encode(catalog)
        yield _OUTDATED_KEY, msgspec.msgpack.encode((outdated, None))


class _Unsaved:
    """In-memory timers, kept as a few sorted arrays (runs, as in merge sort). Sorting is lazy."""

    def __init__(self) -> None:
        self._added: list[Due] = []
        #: The newest due times and offsets. As arrays, single timers would take 50 times the memory.
        self._due_ms = bytearray()
        self._offsets = bytearray()
        # Invariant: each run is in order, and more than twice as long as the next.
        self._runs: list[Due] = []

    def __bool__(self) -> bool:
        return bool(self._offsets or self._added or self._runs)

    def add(self, due: Due) -> None:
        self._due_ms += due.due_ms.tobytes()
        self._offsets += due.offsets.tobytes()

    def _unpack(self) -> None:
        if self._offsets:
            columns = (self._due_ms, self._offsets)
            self._due_ms = bytearray()
            self._offsets = bytearray()
            self._added.append(Due(*(np.frombuffer(column, np.int64) for column in columns)))

    def parts(self) -> list[Due]:
        """Return all timers without sorting them."""
        self._unpack()
        return [*self._runs, *self._added]

    def ordered(self) -> list[Due]:
        """Return all timers as a few arrays, each in order."""
        self._unpack()
        if self._added:
            run = joined(self._added).ordered()
            self._added.clear()
            while self._runs and run.size * 2 >= self._runs[-1].size:
                run = joined([self._runs.pop(), run]).ordered()
            self._runs.append(run)
        return self._runs
