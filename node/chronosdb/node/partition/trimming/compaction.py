"""Compaction: retention that keeps the last fired event of each key.

A *pass* deletes old segments as retention does, and adds the *survivors*, each key's last event, to
the events that are carried. Their positions are restated in KEEP records. A pass always deletes the
previous pass's copies, so the log holds no stale ones.

A *tombstone* is an event that deletes its key. It is kept for `tombstone_ms` from the first pass
that meets it, which is the pass that removes the key's earlier values. A reader that saw one of
those values therefore has that long to reach the tombstone.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.reading.fetcher import READ_BYTES, Fetcher
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.keep import ROW_BYTES, ROWS_MAX, Keep, Rows
from chronosdb.node.partition.stored.kept_index import KeptIndex
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.wal import Log, Point, SegmentInfo
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.kafka_headers import NULL_VALUE, TIMESTAMP

_HOUR_MS: Final = 3_600_000
#: A pass is due when the old segments exceed what the last one wrote by half, and by this much.
_DIRTY_BYTES_MIN: Final = 4 * 1024 * 1024
#: Any new event is compacted after this long.
_LAG_MS: Final = 24 * _HOUR_MS
#: The open segment is sealed at this fraction of the log, and at least at this size.
_SEGMENTS: Final = 16
_SEGMENT_BYTES_MIN: Final = 1024 * 1024
#: The events that are read at a time, and the log that is searched for them.
_STEP_EVENTS: Final = 32_768
_STEP_BYTES: Final = 4 * 1024 * 1024
#: Keys are compared as they are until there are this many events or bytes; then by their digests.
_PLAIN_EVENTS: Final = 4 * _STEP_EVENTS
_PLAIN_BYTES: Final = 8 * 1024 * 1024
#: The most passes whose times are remembered for their tombstones. Beyond that, passes are merged,
#: and some tombstones are kept a little longer.
_DATES_MAX: Final = 64
#: The bytes of a survivor besides its id and body: its rows in a CARRY and a KEEP record.
_OVERHEAD: Final = 49 + ROW_BYTES

_ROW: Final = np.dtype(
    [
        *((name, "<i8") for name in Rows._fields),
        ("high", "<u8"),
        ("low", "<u8"),
        ("nbytes", "<u4"),
        ("is_tombstone", "?"),
    ]
)
_Table: TypeAlias = NDArray[Any]
#: See `Keep.met`.
_Met: TypeAlias = list[tuple[int, int]]


def is_due(
    kept: KeptIndex, old: Sequence[SegmentInfo], limits: RetentionLimits, now_ms: int
) -> bool:
    """Tell whether a pass over the `old` segments, which nothing needs any more, is worth its cost."""
    if not old or old[-1].end.lsn < kept.last.end_lsn:
        return False
    nbytes = old[-1].end.lsn - old[0].start.lsn
    is_large = nbytes >= kept.last.nbytes * 3 // 2 + _DIRTY_BYTES_MIN
    return is_large or _is_overdue(kept, old[-1].end, limits, now_ms)


def must_seal(kept: KeptIndex, log: Log, limits: RetentionLimits, now_ms: int) -> bool:
    """Tell whether the open segment must end, so that a pass can take it."""
    last = log.segments()[-1]
    if last.nbytes >= max(_SEGMENT_BYTES_MIN, (log.end_lsn - log.start_lsn) // _SEGMENTS):
        return True
    is_sealed = last.start.lsn >= kept.last.end_lsn and _is_overdue(
        kept, last.start, limits, now_ms
    )
    return not is_sealed and _is_overdue(kept, last.end, limits, now_ms)


def _is_overdue(kept: KeptIndex, end: Point, limits: RetentionLimits, now_ms: int) -> bool:
    """Tell whether time alone makes a pass over the log up to `end` due.

    It does if new events have waited for a day, or if a kept tombstone or event has expired.
    """
    last = kept.last
    if end.position > kept.end and last.ts_ms <= now_ms - _LAG_MS:
        return True
    ages = [(last.tombstone_ms, limits.tombstone_ms)]
    if limits.ms and last.first is not None:
        ages.append((last.first[1], limits.ms))
    return any(
        since_ms is not None and max(since_ms + ms, last.ts_ms + min(ms, _HOUR_MS)) <= now_ms
        for since_ms, ms in ages
    )


class Survivors:
    """The events below position `end` that a compaction keeps."""

    def __init__(self, table: _Table, end: int, met: _Met) -> None:
        self._table = table
        self._met = met
        self._end = end
        self.offsets = table["offsets"].copy()

    @classmethod
    async def find(
        cls,
        state: PartitionState,
        events: Fetcher,
        cut: Point,
        limits: RetentionLimits,
        now_ms: int,
        *,
        stamp_ms: int,
        check: Callable[[], None],
    ) -> Survivors:
        """Read the keys of all events that fired before `cut`. `check` may raise between steps."""
        steps = _fired(state.index.log, state.kept, cut)
        reader = events.reader(skip_lost=True)
        newest = _Newest()
        while (rows := await events.in_thread(partial(next, steps, None))) is not None:
            check()
            at = 0
            span = rows.positions[[0, -1]].tolist() if len(rows.positions) else [0, 0]
            for start, stop in state.outcomes.withdrawn.overlaps(span[0], span[1] + 1):
                is_left = (rows.positions < start) | (rows.positions >= stop)
                rows = Rows(*(column[is_left] for column in rows))
            if state.hidden.offsets:
                is_left = ~state.hidden.offsets.mask(rows.offsets)
                rows = Rows(*(column[is_left] for column in rows))
            while at < len(rows.offsets):
                pages = await events.pages(rows.offsets[at:], READ_BYTES, reader)
                stop = at + sum(page.batch.count for page in pages)
                await events.in_thread(partial(newest.add, rows.part(at, stop), pages))
                at = stop
        end = max(cut.position, state.kept.end)
        met = [*await events.in_thread(state.kept.tombstones_met), (end, stamp_ms)]
        table = await events.in_thread(
            lambda: _within(newest.table(), limits, met, now_ms, state.times)
        )
        return cls(table, end, _thinned(met, table["positions"][table["is_tombstone"]]))

    def records(self, carried_bytes: int, record_bytes: int) -> Iterator[Keep]:
        """Yield the bodies of the KEEP records, given the size of the pass's CARRY records.

        The first record lists when each pass met its tombstones. If an old record lacks that list,
        the next pass assumes that its pass was the first to meet them all.
        """
        table = self._table
        start = 0
        since_ms = min((time_ms for _, time_ms in self._met), default=None)
        details = self._end, carried_bytes + ROW_BYTES * len(table), since_ms
        size = max(1, min(ROWS_MAX, record_bytes // 2 // ROW_BYTES))
        for at in range(0, max(1, len(table)), size):
            some = table[at : at + size]
            stop = table["positions"].item(at + size) if at + size < len(table) else self._end
            columns = b"".join([some[name].tobytes() for name in Rows._fields])
            yield Keep(start, stop, *details, columns, [] if at else self._met)
            start = stop


def _fired(log: Log, kept: KeptIndex, cut: Point) -> Iterator[Rows]:
    """Yield the events that the last pass kept, and those that fired since, up to `cut`."""
    position = 0
    while (found := kept.read(position)) is not None:
        rows, position = found
        yield rows
    parts: list[Rows] = []
    pause_lsn = log.start_lsn + _STEP_BYTES
    count = 0
    for record in log.scan(log.start_lsn, cut.lsn):
        if record.positions and record.position >= position:
            due = records.read_due(record)
            places = np.arange(record.position, record.end.position)
            parts.append(Rows(places, due.offsets, due.due_ms, np.full(due.size, record.ts_ms)))
            count += due.size
        if count >= _STEP_EVENTS or record.next_lsn >= min(pause_lsn, cut.lsn):
            yield Rows(*np.concatenate([np.empty((4, 0), np.int64), *parts], axis=1))
            parts = []
            pause_lsn = record.next_lsn + _STEP_BYTES
            count = 0


class _Newest:
    """Collects the last event of each key, and all events that have no key.

    Keys are held as digests to limit memory. Computing one costs more than all other work per
    event, so recent keys are first compared as they are, and only each key's last event gets a
    digest.
    """

    def __init__(self) -> None:
        #: Rows with digests. The first table has no key twice.
        self._tables = [np.empty(0, _ROW)]
        #: The newer rows, and the number of each key's last one among them.
        self._plain = [np.empty(0, _ROW)]
        self._last: dict[bytes, int] = {}
        self._count = self._key_bytes = 0

    def add(self, rows: Rows, pages: Sequence[Page]) -> None:
        """Add the events that fired next."""
        at = 0
        for batch, published_ms in pages:
            table = _table(rows.part(at, at + batch.count), batch)
            at = at + batch.count
            key_len = np.asarray(batch.key_len)
            # Leave out erased events, copies of dead letters for one group, and events that were
            # lost.
            is_wanted = (np.asarray(batch.flags) & TARGETED == 0) & (published_ms != 0)
            if len(keyless := table[is_wanted & (key_len == 0)]):
                self._tables.append(keyless)
            is_keyed = is_wanted & (key_len > 0)
            self._plain.append(keyed := table[is_keyed])
            numbers = range(self._count, self._count + len(keyed))
            self._last.update(zip(compress(batch.keys(), is_keyed.tolist()), numbers, strict=True))
            self._count = numbers.stop
            self._key_bytes = self._key_bytes + int(key_len.sum())
        if self._count >= _PLAIN_EVENTS or self._key_bytes >= _PLAIN_BYTES:
            self._digest()
        if sum(map(len, self._tables)) > 2 * len(self._tables[0]) + _PLAIN_EVENTS:
            self._tables = [_latest(self._tables)]

    def table(self) -> _Table:
        """Return the rows of the collected events, in any order."""
        self._digest()
        return _latest(self._tables)

    def _digest(self) -> None:
        """Replace the recent rows with one row per key, identified by the key's digest."""
        table = np.concatenate(self._plain)[np.fromiter(self._last.values(), np.int64)]
        digests = b"".join([hashlib.blake2b(key, digest_size=16).digest() for key in self._last])
        table["high"], table["low"] = np.frombuffer(digests, "<u8").reshape(-1, 2).T
        self._tables.append(table)
        self._plain = [np.empty(0, _ROW)]
        self._last = {}
        self._count = 0
        self._key_bytes = 0


def _table(rows: Rows, batch: EventBatch) -> _Table:
    """Return a row for each event, with its position in place of the digest of its key."""
    table = np.zeros(batch.count, _ROW)
    for name, column in zip(Rows._fields, rows, strict=True):
        table[name] = column
    table["low"] = rows.positions
    columns = batch.id_len, batch.expiry_len or b"\0", batch.key_len, batch.meta_len
    lengths = (np.asarray(memoryview(one), np.uint32) for one in (*columns, batch.payload_len))
    table["nbytes"] = _OVERHEAD + sum(lengths)
    for i in np.flatnonzero(np.asarray(batch.payload_len) == 0).tolist():
        table["is_tombstone"][i] = _is_tombstone(batch, i)
    return table


def _is_tombstone(batch: EventBatch, i: int) -> bool:
    """Tell whether an event without a payload deletes a key. From Kafka, only a null value does."""
    meta = batch.meta(i)
    is_null = TIMESTAMP.encode() not in meta or NULL_VALUE.encode() in meta
    return is_null and batch.key_len[i] > 0


def _latest(tables: Sequence[_Table]) -> _Table:
    """Merge tables into one that has the last row of each key."""
    table: _Table = np.concatenate(tables)
    table = table[np.lexsort((table["positions"], table["low"], table["high"]))]
    is_last = np.ones(len(table), np.bool_)
    is_last[:-1] = (np.diff(table["high"]) != 0) | (np.diff(table["low"]) != 0)
    return table[is_last]


def _within(
    table: _Table, limits: RetentionLimits, met: _Met, now_ms: int, times: LogTime
) -> _Table:
    """Drop expired tombstones and what retention deletes; return the rest in position order."""
    expired = [stop for stop, time_ms in met if time_ms <= now_ms - limits.tombstone_ms]
    table = table[~table["is_tombstone"] | (table["positions"] >= max(expired, default=0))]
    if limits.ms:
        table = table[times.all_to_clock(table["fired_ms"]) > now_ms - limits.ms]
    table = table[table["positions"].argsort()]
    if limits.nbytes:
        table = table[table["nbytes"][::-1].cumsum()[::-1] <= limits.nbytes]
    return table


def _thinned(met: _Met, tombstones: NDArray[np.int64]) -> _Met:
    """Keep the passes that first met some of the `tombstones`, and at most `_DATES_MAX` of them."""
    counts = np.diff(tombstones.searchsorted([stop for stop, _ in met]), prepend=0)
    met = list(compress(met, counts.tolist()))
    while len(met) > _DATES_MAX:
        # The next pass takes over the tombstones of the one that is dropped.
        del met[min(range(1, len(met) - 1), key=lambda i: met[i + 1][1] - met[i - 1][1])]
    return met
