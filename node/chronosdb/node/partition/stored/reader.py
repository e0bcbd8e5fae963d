"""Reading log records: PUBLISH records by event offset, FIRE records by delivery position.

One cache per node keeps the records that were written or read last. The event loop looks only there
(`CachedRecords`); worker threads also read the log (`EventReader`).
"""

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from math import inf
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.carry_index import CarryIndex
from chronosdb.node.partition.stored.due import FEW, Due, Int64s, joined
from chronosdb.node.partition.stored.keep import Rows
from chronosdb.node.partition.stored.kept_index import KeptIndex
from chronosdb.node.partition.stored.page import Page, streaks
from chronosdb.node.partition.stored.records import Kind, Run
from chronosdb.wal import CorruptRecord, Log, OutOfRange, Record
from chronosdb.wire import BatchBuilder, EventBatch, Row, encode_batch


class Stored(Struct, frozen=True):
    """A decoded log record that stores one batch of published events."""

    batch: EventBatch
    #: The offset of its first event.
    start: int
    published_ms: int

    @property
    def stop(self) -> int:
        """The offset after the record's last event."""
        return self.start + self.batch.count

    def published_column(self, start: int, stop: int) -> bytes:
        """Return the publish times of the events in `[start, stop)` as packed 64-bit integers."""
        return self.published_ms.to_bytes(8, "little", signed=True) * (stop - start)

    def published_at(self, _i: int) -> int:
        """Return an event's publish time. All events in this log record have the same one."""
        return self.published_ms

    def ids(self) -> dict[bytes, int]:
        """Map each message id to its offset. If an id repeats, the last event wins."""
        return dict(zip(self.batch.ids(), range(self.start, self.stop), strict=True))


class Fired(Struct, frozen=True):
    """A decoded FIRE record: fired events, at consecutive delivery positions from `start`."""

    due: Due
    start: int
    #: When they fired; 0 for the events that a compaction has kept.
    fired_ms: int = 0

    @property
    def stop(self) -> int:
        """The sequence number, in delivery order, that follows this record's last event."""
        return self.start + len(self.due.offsets)


class Slice(NamedTuple):
    """A range of adjacent events in one batch, from index `start` up to but excluding `stop`."""

    stored: Stored | Page
    start: int
    stop: int


def count_of(slices: Iterable[Slice]) -> int:
    """Return the total number of events in the given event ranges."""
    return sum(piece.stop - piece.start for piece in slices)


def page_of(slices: Sequence[Slice]) -> Page:
    """Concatenate ranges of events into one batch, paired with their publish times."""
    published = b"".join([stored.published_column(start, stop) for stored, start, stop in slices])
    batch = slices[0].stored.batch
    if len(slices) > 1 or count_of(slices) < batch.count:
        builder = BatchBuilder()
        for stored, start, stop in slices:
            builder.add(stored.batch, start, stop)
        batch = EventBatch(builder.build())
    return Page(batch, np.frombuffer(published, np.int64))


#: The records of one kind in one log.
CacheKey = tuple[bytes, Kind]

#: The most memory that a cached record takes besides its body.
_STORED_BYTES: Final = 2048
_FIRED_BYTES: Final = 768
#: A reader offers this much of the records that it read last to the cache.
_RECENT_BYTES: Final = 1024 * 1024
#: After a smaller record than this, scanning for the next of its kind is cheaper than a lookup.
_SMALL_BYTES: Final = 4096
#: Stands in for an event that fired but is not stored, as when an incomplete replica was forced to
#: lead. It has expired, so deliveries skip it.
_LOST: Final = EventBatch(encode_batch([Row(b"?", 0, b"", b"", b"", expires_ms=1)]))
#: `_NO_OFFSET` stands in for the offset of an event that compaction has removed; no log reaches it.
#: One made-up FIRE record holds at most `_REMOVED_MAX` of those.
_NO_OFFSET: Final = 2**62
_REMOVED_MAX: Final = 1024


class _Entry(Struct, frozen=True, gc=False):
    """A cached record. It can be part of no reference cycle, so the collector need not track it.

    Small records also add no other tracked object. A full cache frees as many objects as it
    creates, so those would pile up without triggering a collection, and then take tens of
    milliseconds to scan.
    """

    cache_key: CacheKey
    start: int
    stop: int
    time_ms: int
    nbytes: int
    #: A PUBLISH record, or only its encoded events if they are few; or a FIRE record's offsets.
    content: Stored | bytes | Int64s
    due_ms: Int64s | None = None


class RecordCache:
    """Decoded records of all partitions of a node, at most `limit_bytes`; the oldest leaves first.

    Only the event loop changes the cache. Any thread may call `find` and `entry`.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit = limit_bytes
        self._size = 0
        #: The part of the limit that holds pages instead of records.
        self.lent = 0
        #: By identity, oldest first. Invariant: these are the entries on the shelves.
        self._entries: OrderedDict[int, _Entry] = OrderedDict()
        #: The first offsets (or positions) of a log's records, in order, and the record of each.
        self._shelves: dict[CacheKey, tuple[list[int], dict[int, _Entry]]] = {}

    def entry(self, cache_key: CacheKey, at: int) -> _Entry | None:
        """Return the entry that holds event offset or delivery position `at`, if any."""
        try:
            starts, entries = self._shelves[cache_key]
            entry = entries.get(at) or entries[starts[bisect_right(starts, at) - 1]]
        except LookupError:  # the shelf is empty, or the event loop has just changed it
            return None
        return entry if entry.start <= at < entry.stop else None

    def find(self, cache_key: CacheKey, at: int) -> Stored | Fired | None:
        """Return the decoded record that holds the offset or position `at`, if it is cached."""
        if (entry := self.entry(cache_key, at)) is None:
            return None
        if isinstance(content := entry.content, Stored):
            return content
        if isinstance(content, bytes):
            return Stored(EventBatch(content), entry.start, entry.time_ms)
        assert entry.due_ms is not None
        return Fired(Due(entry.due_ms, content), entry.start, entry.time_ms)

    def put(self, cache_key: CacheKey, value: Stored | Fired, nbytes: int) -> None:
        """Add a record to the cache, evicting the oldest ones if the cache is full."""
        starts, entries = self._shelves.get(cache_key) or self._shelves.setdefault(
            cache_key, ([], {})
        )
        if (start := value.start) in entries:
            return
        if isinstance(value, Fired):
            due_ms = value.due.due_ms
            offsets = value.due.offsets
            stop = start + len(offsets)
            entry = _Entry(cache_key, start, stop, value.fired_ms, nbytes, offsets, due_ms)
        else:
            batch = value.batch
            is_small = batch.count <= FEW and len(batch.blob) < _SMALL_BYTES
            content = bytes(batch.blob) if is_small else value
            entry = _Entry(
                cache_key, start, start + batch.count, value.published_ms, nbytes, content
            )
        self._entries[id(entry)] = entries[start] = entry
        # Records mostly come and go in order, and a search would touch a dozen cold objects.
        if starts and start < starts[-1]:
            insort(starts, start)
        else:
            starts.append(start)
        self._size += nbytes
        if self._size + self.lent > self._limit:
            self._evict()

    def lend(self, nbytes: int) -> None:
        """Shrink the cache's capacity by `nbytes`, so that read buffers can use that memory.

        A negative value gives the capacity back.
        """
        self.lent += nbytes
        self._evict()

    def forget(self, log_id: bytes) -> None:
        """Drop all cached records of one log, because that log may have been replaced."""
        for kind in Kind:
            for entry in self._shelves.pop((log_id, kind), ([], {}))[1].values():
                del self._entries[id(entry)]
                self._size -= entry.nbytes

    def _evict(self) -> None:
        while self._size + self.lent > self._limit and len(self._entries) > 1:
            _, entry = self._entries.popitem(last=False)
            starts, entries = self._shelves[entry.cache_key]
            del starts[0 if starts[0] == entry.start else bisect_left(starts, entry.start)]
            del entries[entry.start]
            self._size -= entry.nbytes


class CachedRecords:
    """Access to one partition's log records in the node-wide cache. Never reads the disk."""

    def __init__(self, cache: RecordCache, log_id: bytes) -> None:
        self._cache = cache
        self._events: CacheKey = (log_id, Kind.PUBLISH)
        self._fires: CacheKey = (log_id, Kind.FIRE)

    def remember(self, value: Stored | Fired, nbytes: int) -> None:
        """Cache a decoded record whose body is `nbytes` bytes long."""
        if isinstance(value, Stored):
            self._cache.put(self._events, value, nbytes + _STORED_BYTES)
        else:
            self._cache.put(self._fires, value, nbytes + _FIRED_BYTES)

    def stored(self, offset: int) -> Stored | None:
        """Return the PUBLISH record that holds `offset`."""
        found = self._cache.find(self._events, offset)
        assert not isinstance(found, Fired)
        return found

    def has_all(self, offsets: list[int]) -> bool:
        """Tell whether the events at `offsets` are all cached."""
        return all(map(self._cache.entry, repeat(self._events), offsets))

    def fire(self, position: int) -> Fired | None:
        """Return the cached log record that fired an event (made it deliverable), or None.

        `position` is the event's sequence number in delivery order.
        """
        found = self._cache.find(self._fires, position)
        assert not isinstance(found, Stored)
        return found

    def event(self, offset: int) -> Slice | None:
        """Return the event at `offset`, or None if its record is not cached."""
        if (stored := self.stored(offset)) is None:
            return None
        return Slice(stored, offset - stored.start, offset - stored.start + 1)

    def slices(self, offsets: list[int]) -> list[Slice]:
        """Return the events at `offsets`, up to the first that is not cached."""
        if len(offsets) == 1:
            return [one] if (one := self.event(offsets[0])) else []
        return list(_slices(self.stored, offsets))

    def fired(self, runs: Sequence[Run]) -> Due:
        """Look up the offsets and due times of fired (deliverable) events in the cache.

        `runs` gives ranges of sequence numbers in delivery order. Stop at the first cache miss.
        """
        one = self._cache.entry(self._fires, runs[0][0]) if len(runs) == 1 else None
        if one is not None and (one.start, one.stop) == runs[0]:
            assert one.due_ms is not None and isinstance(one.content, np.ndarray)  # noqa: PT018
            return Due(one.due_ms, one.content)
        return joined(list(_dues(self.fire, runs)))


class EventReader:
    """Reads records from the cache or the log. Does blocking I/O, and is not thread-safe.

    Its methods raise OutOfRange for missing data, and CorruptRecord for corrupt data.
    """

    def __init__(
        self,
        log: Log,
        carried: CarryIndex,
        cached: CachedRecords | None = None,
        *,
        skip_lost: bool = False,
        kept: KeptIndex | None = None,
    ) -> None:
        """Create a reader of the events in a partition's log.

        If `skip_lost` is set, events missing from the log are treated as expired instead of raising
        an error.
        """
        self._log = log
        self._carried = carried
        self._cached = cached or CachedRecords(RecordCache(0), b"")
        self._skip_lost = skip_lost
        self._kept = kept
        #: The last KEEP record's rows, and the positions that they are known to cover.
        self._keep: tuple[Rows, range] | None = None
        self._stored: Stored | None = None
        self._fired: Fired | None = None
        self._carry: Carry | None = None
        #: The last record, if it was small, and the scan that found it.
        self._small: Record | None = None
        self._scan: Iterator[Record] | None = None
        self._may_scan = True
        self._recent_bytes = 0
        #: The large records that were read last, with their sizes.
        self.recent: deque[tuple[Stored | Fired, int]] = deque()
        #: How many records of events were not cached.
        self.misses = 0

    def stored(self, offset: int) -> Stored:
        """Return the batch that holds the event at `offset`, even if retention has rewritten it."""
        last = self._stored
        if last is None or not last.start <= offset < last.stop:
            self._stored = last = self._cached.stored(offset) or self._read_stored(offset)
        return last

    def slices(self, offsets: list[int]) -> Iterator[Slice]:
        """Yield the events at `offsets` in that order, grouping those adjacent in one record."""
        return _slices(self.stored, offsets)

    def fired(self, runs: Iterable[Run], enough: float = inf) -> Due:
        """Look up the offsets and due times of events that have fired (become deliverable).

        `runs` gives ranges of sequence numbers in delivery order. Reading stops after `enough`
        events, or at an unreadable log record. If the first record is unreadable, raise its error.
        """
        parts: list[Due] = []
        try:
            for part in _dues(self._fire, runs):
                parts.append(part)
                enough -= part.size
                if enough <= 0:
                    break
        except OutOfRange, CorruptRecord:
            if not parts:
                raise
        return joined(parts)

    def fires(self, start: int, stop: int) -> Iterator[Fired]:
        """Yield the FIRE records of a range of positions, up to the first that is unreadable."""
        with suppress(OutOfRange, CorruptRecord):
            while start < stop:
                yield (fired := self._fire(start))
                start = fired.stop

    def fire_times(self, start: int, stop: int) -> list[tuple[int, int]]:
        """List each position in a range at which the fire time changes, with that time."""
        return fire_times(self._fire, start, stop) or []

    def _fire(self, position: int) -> Fired:
        last = self._fired
        if last is None or not last.start <= position < last.stop:
            found = (
                self._cached.fire(position)
                or self._read_kept(position)
                or self._read(Kind.FIRE, position)
            )
            assert isinstance(found, Fired)
            self._fired = last = found
        return last

    def _read_kept(self, position: int) -> Fired | None:
        """Make up a FIRE record from `position` on, out of KEEP records; None if not compacted.

        If compaction has removed that position, the record holds placeholders up to the next kept
        one.
        """
        if self._keep is None or position not in self._keep[1]:
            if not self._kept or (found := self._kept.read(position)) is None:
                return None
            self._keep = found[0], range(position, found[1])
        rows, covered = self._keep
        rows = rows.between(position, covered.stop)
        gap = (rows.positions.item(0) if len(rows.positions) else covered.stop) - position
        if gap:
            size = min(gap, _REMOVED_MAX)
            due_ms = rows.due_ms.item(0) if len(rows.positions) else self._log.last_ts_ms
            return Fired(Due(np.full(size, due_ms), np.full(size, _NO_OFFSET)), position)
        shifts = rows.positions - np.arange(len(rows.positions))
        return Fired(rows.part(0, int(shifts.searchsorted(position, side="right"))).due, position)

    def _read_stored(self, offset: int) -> Stored:
        """Read the event at `offset` from its PUBLISH record or, if that is deleted, its copy."""
        self.misses += 1
        try:
            found = self._read(Kind.PUBLISH, offset)
        except OutOfRange:
            if (carried := self._read_carried(offset)) is not None:
                return carried
            if self._skip_lost:
                return Stored(_LOST, offset, 0)
            raise
        assert isinstance(found, Stored)
        return found

    def _read_carried(self, offset: int) -> Stored | None:
        while (lsn := self._carried.find(offset)) is not None:
            try:
                if self._carry is None or self._carry.start != lsn:
                    self._carry = Carry(self._log.read(lsn))
                run = self._carry.run_with(offset).detached()
                return Stored(run.batch, run.offset, run.published_ms)
            except OutOfRange:
                # If that record has just been deleted, a later one holds the event.
                if lsn >= self._log.start_lsn:
                    raise
        return None

    def _read(self, kind: Kind, at: int) -> Stored | Fired:
        """Read and decode the record of `kind` that holds the offset or position `at`."""
        record = self._scan_for(kind, at)
        if record is None:
            self._small = self._scan = None
            record = self._log.at_position(at) if kind == Kind.FIRE else self._log.at_offset(at)
        value = decode(record)
        nbytes = len(record.body)
        self._small = record if nbytes < _SMALL_BYTES else None
        if self._small is None:
            while self._recent_bytes >= _RECENT_BYTES:
                self._recent_bytes -= self.recent.popleft()[1]
            self.recent.append((value, nbytes))
            self._recent_bytes += nbytes
        return value

    def _scan_for(self, kind: Kind, at: int) -> Record | None:
        """Look for the wanted log record just after the last one read; return None on a miss.

        For sequential reads, this is cheaper than searching the whole log.
        """
        last = self._small
        if last is None or not _holds(last, kind) or not self._may_scan:
            return None
        if at != (last.end.position if kind == Kind.FIRE else last.end.offset):
            return None
        with suppress(OutOfRange, CorruptRecord):  # the lookup may not have to pass there
            self._scan = self._scan or self._log.scan(last.next_lsn, read_bytes=_SMALL_BYTES)
            for record in self._scan:
                if _holds(record, kind):
                    return record
                if record.next_lsn - last.next_lsn > _SMALL_BYTES:
                    self._may_scan = False
                    break
        return None


def _holds(record: Record, kind: Kind) -> bool:
    """Tell whether a record is of the given kind, FIRE or PUBLISH, or has a part that is."""
    return bool(record.positions if kind == Kind.FIRE else record.offsets)


def _slices(find: Callable[[int], Stored | None], offsets: list[int]) -> Iterator[Slice]:
    """Yield the events at `offsets` as ranges of their records, until `find` returns None."""
    stored = None
    start = 0
    limit = 0
    for first, after in streaks(offsets):
        offset = offsets[first]
        end = offset + after - first
        while offset < end:
            if stored is None or not start <= offset < limit:
                if (stored := find(offset)) is None:
                    return
                start = stored.start
                limit = stored.start + stored.batch.count
            stop = min(end, limit)
            yield Slice(stored, offset - start, stop - start)
            offset = stop


def _dues(find: Callable[[int], Fired | None], runs: Iterable[Run]) -> Iterator[Due]:
    """Yield the offsets and due times of the positions in `runs`, until `find` returns None."""
    for start, stop in runs:
        position = start
        while position < stop:
            if (fired := find(position)) is None:
                return
            span = slice(position - fired.start, stop - fired.start)
            yield Due(fired.due.due_ms[span], fired.due.offsets[span])
            position = fired.stop


def fire_times(
    find: Callable[[int], Fired | None], start: int, stop: int
) -> list[tuple[int, int]] | None:
    """List each position in a range at which the fire time changes, with that time; None on a miss."""
    times: list[tuple[int, int]] = []
    while start < stop:
        if (fired := find(start)) is None:
            return None
        if not times or times[-1][1] != fired.fired_ms:
            times.append((start, fired.fired_ms))
        start = fired.stop
    return times


def decode(record: Record) -> Stored | Fired:
    """Decode a log record that stores new events (PUBLISH) or marks events as due (FIRE)."""
    if record.offsets:
        return Stored(records.read_batch(record), record.offset, record.ts_ms)
    assert record.kind == Kind.FIRE, f"a record of kind {record.kind} holds no events"
    return Fired(records.read_due(record), record.position, record.ts_ms)


def first_since(log: Log, ms: int) -> Record | None:
    """Return the first record written at `ms` or later, or None if there is none."""
    while True:
        start_lsn = log.start_lsn
        try:
            return log.at_time(ms)
        except OutOfRange:
            # Retry if retention deleted segments during the lookup.
            if log.start_lsn == start_lsn:
                return None
