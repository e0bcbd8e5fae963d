"""Finds by id the *old* events: those that fired before the dedup window, and are still unfinished.

The dedup index forgets their ids, so that a publish can use them again. Lookups and cancels must
find them for as long as some group has not settled them (guarantee I38).

Shortly before such an event leaves the window, a checkpoint reads it and stores an *entry*: the
digest of its id, its position and its offset. An entry stays true for ever, and lookups skip those
of events that ended before the window. Because entries come from the log, they also cover the events that a reset has
made unfinished again. While all groups keep up, nothing is read or stored.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from typing import Final, NamedTuple

import msgspec
import numpy as np
from xxhash import xxh3_128_digest

from chronosdb.node.partition.index.event_index import EventIndex
from chronosdb.node.partition.index.lookup import Lookup
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.reader import EventReader
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.groups import Groups
from chronosdb.node.partition.views.outcomes import Outcomes
from chronosdb.node.partition.views.recent_ends import RecentEnds
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.sched import PendingSet, RunSet
from chronosdb.wal import CorruptRecord, KeyValue, OutOfFiles, OutOfRange

#: The position is inverted, so that an id's newest event comes first.
_ENTRY: Final = struct.Struct(">16sqq")
_ENTRIES: Final = b"id:"
_STATE_KEY: Final = b"state"
#: The events that lookups may read between two checkpoints. A checkpoint reads as many, but only
#: about `_CHECKPOINT_BYTES` of them, and one more for each event that has fired since the last.
_STEP: Final = 16_384
_CHECKPOINT_BYTES: Final = 4 * STEP_BYTES
_READ_EVENTS: Final = 1024
#: A lookup considers this many stored entries of one id.
_PER_ID_MAX: Final = 4096

_decode_state: Final = msgspec.msgpack.Decoder(tuple[bytes, bytes | None]).decode


class OldEvent(NamedTuple):
    """The place of an old event."""

    position: int
    offset: int


class OldEvents(View):
    """The entries of one partition."""

    def __init__(
        self,
        store: KeyValue,
        groups: Groups,
        index: EventIndex,
        carried: CarryIndex,
        ends: RecentEnds,
        *,
        outcomes: Outcomes,
    ) -> None:
        self._store = store
        self._entries = store.namespaced(_ENTRIES)
        self._groups = groups
        self._index = index
        self._carried = carried
        #: Asks for a checkpoint.
        self.on_unsaved: Callable[[], None] = lambda: None
        self._ends = ends
        self._outcomes = outcomes
        #: Where the dedup window has last begun. A follower, or a node that has just started, lags.
        self.window_lsn = 0
        self.clear()

    @property
    def ended_from(self) -> int | None:
        """The position from which on settled jobs may run on, or have ended inside the window."""
        ended = self._ends.since(self.window_lsn).values()
        return min((*ended, *self._outcomes.early.lowest()), default=None)

    def clear(self) -> None:
        #: The positions whose entries are stored, and those that the next checkpoint adds.
        self._saved = PendingSet()
        self._planned = PendingSet()
        #: The entries that lookups have read since the last checkpoint, and their positions.
        self._recent = b""
        self._recent_positions = PendingSet()
        #: Those that the running checkpoint stores, and then frees.
        self._dropped = PendingSet()
        self._dropped_bytes = 0
        #: The jobs that were run again. Their ids may be forgotten, so they need entries even if they
        #: have ended since. And those that the running checkpoint covers.
        self._reruns = PendingSet()
        self._covered_reruns = PendingSet()
        #: By a group's name and incarnation: the position below which it needs no further entry.
        self._complete: dict[tuple[str, int], int] = {}
        #: While the entries of finished events are being deleted: the next one to look at.
        self._sweep_from: bytes | None = None
        self._seen_position = self._index.log.next_position
        #: Whether entries will still be missing after the planned checkpoint.
        self.is_behind = False

    def load(self, _lsn: int, /) -> None:
        if (raw := self._store.get(_STATE_KEY)) is not None:
            saved, self._sweep_from = _decode_state(raw)
            self._saved = PendingSet.from_bytes(saved)

    def note_reruns(self, positions: Iterable[int]) -> None:
        """Look at all unfinished events again, because some finished ones have joined them."""
        self._complete = {}
        self._reruns.add_many(np.fromiter(positions, np.int64))

    @property
    def has_work(self) -> bool:
        """Whether another checkpoint is needed even if nothing is written."""
        return self.is_behind or self._sweep_from is not None

    def may_precede(self, lsn: int) -> bool:
        """Tell without a read whether an unfinished event may have fired before `lsn`."""
        log = self._index.log
        lows = (group.cursor.low for group in self._groups.values())
        return lsn > log.start_lsn and (
            bool(self._reruns) or any(low < log.next_position for low in lows)
        )

    def position_at(self, lsn: int) -> int:
        """Return the position of the first event that fired from `lsn` on. Does blocking I/O."""
        with suppress(OutOfRange):
            return self._index.log.point(lsn).position
        return 0

    @property
    def has_entries(self) -> bool:
        """Whether `look_up` can find anything."""
        return bool(self._saved or self._recent)

    def look_up(self, ids: Sequence[bytes]) -> Callable[[], dict[bytes, set[bytes]]]:
        """Return a function that reads the entries of each id. Any thread may call it."""
        recent = self._recent
        has_saved = bool(self._saved)

        def entries_of(digest: bytes) -> set[bytes]:
            rows = self._entries.scan(digest, digest + b"\xff" * 16) if has_saved else ()
            entries = {key for key, _ in islice(rows, _PER_ID_MAX)}
            at = -1
            while (at := recent.find(digest, at + 1)) >= 0:
                entries.add(recent[at : at + _ENTRY.size])
            return entries

        if not self.has_entries:
            return lambda: {one: set() for one in ids}
        return lambda: {one: entries_of(xxh3_128_digest(one)) for one in ids}

    def unfinished(self, entries: set[bytes]) -> list[OldEvent]:
        """Return the unfinished or lately ended events among an id's entries, the latest first."""
        if not entries:
            return []
        first = self._first_position()
        late = inf if self.ended_from is None else self.ended_from
        cursors = [group.cursor for group in self._groups.values()]
        return [
            one
            for one in map(_event_of, sorted(entries))
            if one.position >= first
            if one.position >= late or not all(c.is_settled(one.position) for c in cursors)
        ]

    def unread(self, stop: int) -> tuple[PendingSet, bool]:
        """Return the positions below `stop` that a lookup must `read`, and whether more are left."""
        known = self._recent_positions
        return self._missing(stop, max(0, _STEP - len(known)), known)

    def remember(self, positions: PendingSet, entries: list[bytes]) -> None:
        """Keep what a lookup has read until the next checkpoint."""
        self._recent += b"".join(entries)
        self._recent_positions.add_all(positions)
        self.on_unsaved()

    def read(self, positions: PendingSet) -> Iterator[tuple[PendingSet, list[bytes]]]:
        """Yield some events' positions and entries, in steps. Does blocking I/O, in any thread.

        Events that cannot be read are left out. Their delivery and the scrubber report that.
        """
        reader = EventReader(self._index.log, self._carried)
        lookup = Lookup(self._index)
        start = 0
        while some := positions.following(start, _READ_EVENTS):
            entries: list[bytes] = []
            runs = RunSet()
            runs.add_many(np.array(some, np.int64))
            start = some[0] + 1
            with suppress(OutOfRange, CorruptRecord):
                offsets = reader.fired(runs).offsets
                pages = lookup.read(reader, offsets, STEP_BYTES)
                ids = [one for page in pages for one in page.batch.ids()]
                inverted = (~position for position in some)
                entries += map(_ENTRY.pack, map(xxh3_128_digest, ids), inverted, offsets.tolist())
                start = some[len(ids) - 1] + 1
            yield positions.between(some[0], start), entries

    def plan(self, stop: int) -> None:
        """Choose the events below position `stop` whose entries the next checkpoint stores."""
        log = self._index.log
        fired = max(0, log.next_position - self._seen_position)
        # Carried events count towards the log's size, but not towards its offsets.
        events = max(log.next_offset - log.start_offset, log.next_position - self._first_position())
        fitting = 1 + _CHECKPOINT_BYTES * events // max(1, log.end_lsn - log.start_lsn)
        limit = min(_STEP, fitting) + fired
        self._planned, self.is_behind = self._missing(stop, limit, self._recent_positions)

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        """Store the planned and recent entries. Once most are of finished events, delete those."""
        self._seen_position = self._index.log.next_position
        self._dropped = self._recent_positions.copy()
        self._dropped_bytes = len(self._recent)
        self._covered_reruns = self._reruns.copy()
        if self._sweep_from is None and (last := self._saved.max()) is not None:
            cursors = [group.cursor for group in self._groups.values()]
            first = self._first_position()
            late = (
                last + 1 if self.ended_from is None else min(last + 1, max(first, self.ended_from))
            )
            needed = sum(one.lag(late) - one.lag(min(first, late)) for one in cursors)
            if self._saved.count_below(late) > 2 * needed:
                spans = [span for one in cursors for span in one.unsettled_spans(first, late)]
                self._saved.keep_all(_set_of([*spans, (late, last + 1)]))
                self._sweep_from = b""
        if not (self._planned or self._dropped) and self._sweep_from is None:
            return Changes()
        finished: list[bytes] = []
        return Changes(self._rows(self._saved.copy(), self._recent, finished), finished)

    def end_checkpoint(self) -> None:
        self._saved.add_all(self._planned)
        self._saved.add_all(self._dropped)
        self._planned = PendingSet()
        self._reruns.discard_all(self._saved if self.is_behind else self._covered_reruns)
        self._recent_positions.discard_all(self._dropped)
        # Lookups can read further events during a checkpoint, and those are kept until the next.
        self._recent = self._recent[self._dropped_bytes :]

    def _rows(
        self, kept: PendingSet, recent: bytes, finished: list[bytes]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield a checkpoint's rows, and fill `finished` with the keys to delete. Blocking I/O."""
        for at in range(0, len(recent), _ENTRY.size):
            yield _ENTRIES + recent[at : at + _ENTRY.size], b""
        kept.add_all(self._dropped)
        try:
            for _, entries in self.read(self._planned):
                yield from ((_ENTRIES + entry, b"") for entry in entries)
        except OutOfFiles:
            self._planned = PendingSet()
            self.is_behind = True
        kept.add_all(self._planned)
        if self._sweep_from is not None:
            limit = 4 * max(_STEP, len(self._planned))
            keys = [key for key, _ in islice(self._entries.scan(self._sweep_from), limit)]
            finished += (_ENTRIES + key for key in keys if _event_of(key).position not in kept)
            self._sweep_from = keys[-1] if len(keys) == limit else None
        yield _STATE_KEY, msgspec.msgpack.encode((kept.to_bytes(), self._sweep_from))

    def _missing(self, stop: int, limit: int, known: PendingSet) -> tuple[PendingSet, bool]:
        """Return up to `limit` unfinished positions without an entry, and whether more are left.

        The group that lacks the fewest comes first, so that an abandoned one delays no other.
        """
        lacking = []
        complete = {}
        for name, group in self._groups.items():
            key = name, group.since_ms
            start = self._complete.get(key, 0)
            if max(start, group.cursor.low) < stop:
                first = max(start, self._first_position())
                positions = _set_of(group.cursor.unsettled_spans(first, max(first, stop)))
                positions.discard_all(self._saved)
                start = stop if (lowest := positions.min()) is None else lowest
                positions.discard_all(known)
                lacking.append(positions)
            if start:
                complete[key] = start
        self._complete = complete
        if self._reruns:
            lacking.append(self._reruns.between(min(self._first_position(), stop), stop))
            lacking[-1].discard_all(self._saved)
            lacking[-1].discard_all(known)
        chosen = PendingSet()
        for positions in sorted(lacking, key=len):
            positions.discard_all(chosen)
            if len(positions) > (room := limit - len(chosen)):
                chosen.add_all(positions.between(0, positions.nth(room)))
                return chosen, True
            chosen.add_all(positions)
        return chosen, False

    def _first_position(self) -> int:
        return self._index.log.segments()[0].start.position


def _event_of(entry: bytes) -> OldEvent:
    _, inverted, offset = _ENTRY.unpack(entry)
    return OldEvent(~inverted, offset)


def _set_of(runs: list[tuple[int, int]]) -> PendingSet:
    positions = PendingSet()
    for run in runs:
        positions.add_range(*run)
    return positions
