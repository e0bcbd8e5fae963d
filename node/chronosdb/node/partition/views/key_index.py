"""The key index: finds the offsets of a key's events without reading the others.

It is filled from the log some time after the records were applied, so a publish only notes that
there is something to read. Each *run* of entries is split into buckets by the key's hash, and stored
as one row per bucket. A *generation* holds the runs of a stretch of the log, with the rows of each
bucket side by side. A search therefore costs one seek per generation, the store's compactions stay
inside the newest one, and retention deletes whole generations.

An entry is only a hint. Its event may be deleted, or have another key with the same hash.

A leader that was searched in vain also keeps a filter of its hashes in memory. That gets new keys as
they are applied.
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import compress, pairwise
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import trio
from numpy.typing import NDArray
from xxhash import xxh32_intdigest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.due import Due, Int64s
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views import checkpoint_chain
from chronosdb.node.partition.views.key_filter import KeyFilter
from chronosdb.sched import CorruptStateError
from chronosdb.wal import KeyValue, Log
from chronosdb.wire import EventBatch

#: The key's hash, the event's offset, and the due time that it was published with.
_ENTRY: Final = np.dtype([("hash", "<u4"), ("offset", "<i8"), ("due_ms", "<i8")])
Entries = NDArray[Any]

_BUCKET_SHIFT: Final = 32 - 12
_GENERATION_ENTRIES: Final = 2 * 1024 * 1024
#: What one step reads for the filter, at most.
_STEP_ROWS: Final = 1024
_STEP_BYTES: Final = 512 * 1024

_CATALOG: Final = b"catalog"
_PROGRESS: Final = b"progress"
_ROWS: Final = b"row:"
#: The number of the generation's first run, the bucket, and the number of the row's run.
_ROW_KEY: Final = struct.Struct(">IHI")


class _Generation(msgspec.Struct, frozen=True, array_like=True):
    first_run: int
    start_lsn: int
    stop_lsn: int
    entries: int


class Catalog(msgspec.Struct, frozen=True, array_like=True):
    """The saved part of the index: `runs` runs, which cover the records below `saved_lsn`."""

    runs: int = 0
    saved_lsn: int = 0
    generations: tuple[_Generation, ...] = ()


class _Progress(msgspec.Struct, frozen=True, array_like=True):
    """The index as of a checkpoint. Without it, a start would have to search the log for keys."""

    applied_lsn: int
    runs: int
    saved_lsn: int
    keyed_lsn: int


_decode_catalog: Final = msgspec.msgpack.Decoder(Catalog).decode
_decode_progress: Final = msgspec.msgpack.Decoder(_Progress).decode


class Stretch(NamedTuple):
    """The entries of the newly read part of the log, which ends at `stop_lsn`."""

    entries: Entries
    stop_lsn: int


class KeyIndex(View):
    """The key index of one replica. The holder of `lock` may call the blocking methods."""

    def __init__(self, store: KeyValue, log: Log) -> None:
        self._store = store
        self._log = log
        self.lock = trio.Lock()
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        self._catalog = Catalog()
        #: The store has the entries below `saved_lsn`, and `_unsaved` those up to `read_lsn`.
        self.saved_lsn = self.read_lsn = 0
        self._unsaved: list[Entries] = []
        #: The end of the last applied record that may hold a key.
        self.keyed_lsn = 0
        self.drop_filter()

    def drop_filter(self) -> None:
        """Do without a filter. A follower must, because it applies records in threads."""
        self.filter: KeyFilter | None = None
        self.wants_filter = False

    def begin_filter(self) -> KeyFilter:
        """Replace the filter by one that gets the keys applied from now on."""
        stored = sum(generation.entries for generation in self._catalog.generations)
        self.filter = KeyFilter(stored + self.unsaved)
        return self.filter

    def lacks(self, key: bytes) -> bool:
        """Tell whether the filter shows that no applied record holds a key."""
        return self.filter is not None and self.filter.lacks(xxh32_intdigest(key))

    def unsaved_hashes(self) -> Iterator[NDArray[np.uint32]]:
        """Return the hashes of the entries that are only in memory now, in steps."""
        step = _STEP_BYTES // _ENTRY.itemsize
        parts = [entries["hash"] for entries in self._unsaved]
        return (part[at : at + step] for part in parts for at in range(0, len(part), step))

    def stored_hashes(self, after: bytes) -> tuple[NDArray[np.uint32], bytes | None]:
        """Read the hashes of the rows after one, and where to continue. Does blocking I/O."""
        found = bytearray()
        rows = self._store.scan(max(_ROWS, after + b"\0"), _ROWS + b"\xff")
        for count, (row, raw) in enumerate(rows, 1):
            found += raw
            if count == _STEP_ROWS or len(found) >= _STEP_BYTES:
                return np.frombuffer(found, _ENTRY)["hash"], row
        return np.frombuffer(found, _ENTRY)["hash"], None

    @property
    def backlog_bytes(self) -> int:
        """The size of the part of the log whose keys are not in the store yet."""
        return max(0, self.keyed_lsn - max(self.saved_lsn, self._log.start_lsn))

    @property
    def unsaved(self) -> int:
        """The number of entries that are only in memory."""
        return sum(map(len, self._unsaved))

    @property
    def has_garbage(self) -> bool:
        """Whether retention has deleted all records of a generation."""
        return any(
            generation.stop_lsn <= self._log.start_lsn
            for generation in self._catalog.generations[:1]
        )

    def note(self, start_lsn: int, stop_lsn: int, batch: EventBatch) -> None:
        """Note that the record between these LSNs, which is being applied, holds keys."""
        if self.keyed_lsn <= self.saved_lsn < start_lsn:
            self.saved_lsn = self.read_lsn = start_lsn
        self.keyed_lsn = stop_lsn
        if self.filter is not None:
            self.filter.add(list(map(xxh32_intdigest, set(batch.keys()))))
            if self.filter.room < 0 and self.filter.is_complete:
                self.drop_filter()  # The next search asks for a larger one.

    def load(self, lsn: int) -> None:
        """Continue from the checkpoint at `lsn`. Start over if the rows are doubtful."""
        try:
            catalog, progress = self._saved()
        except CorruptStateError, msgspec.MsgspecError:
            self._store.write((), [_CATALOG, _PROGRESS])
            self._store.delete_range(b"", b"\xff")
            catalog = Catalog()
            progress = None
        if progress is None or progress.applied_lsn != lsn:
            progress = _Progress(lsn, 0, 0, lsn)
        self._catalog = catalog
        self.keyed_lsn = progress.keyed_lsn
        self.saved_lsn = self.read_lsn = max(catalog.saved_lsn, progress.saved_lsn)

    def begin_checkpoint(self, cut: Cut) -> Changes:
        """Capture how far the index has come. Its entries are saved apart from checkpoints."""
        progress = _Progress(cut.lsn, self._catalog.runs, self.saved_lsn, self.keyed_lsn)
        return Changes([(_PROGRESS, msgspec.msgpack.encode(progress))])

    def read(self, nbytes: int) -> Stretch:
        """Read the keys of the next `nbytes` of the log, for `add`. Does blocking I/O.

        Raises:
            WalError: the log cannot be read there.
        """
        stop_lsn = self.keyed_lsn
        start_lsn = reached_lsn = max(self.read_lsn, self._log.start_lsn)
        found = _Found()
        for record in self._log.scan(start_lsn, max(start_lsn, stop_lsn)):
            if record.offsets:
                batch = records.read_batch(record)
                found.add(batch, range(record.offset, record.offset + batch.count))
            elif record.kind == Kind.CARRY:
                carry = Carry(record)
                found.add(carry.batch, carry.offsets.tolist())
            if (reached_lsn := record.next_lsn) - start_lsn >= nbytes:
                break
        return Stretch(found.entries(), reached_lsn)

    def add(self, stretch: Stretch) -> None:
        """Keep the result of `read` in memory, where it can be searched until it is written."""
        self._unsaved.append(stretch.entries)
        self.read_lsn = stretch.stop_lsn

    def write(self) -> Catalog:
        """Store the entries that are in memory as a new run. Does blocking I/O.

        Generations whose records retention has deleted are removed. Pass the result to `written`.
        """
        before = self._catalog
        start_lsn = self._log.start_lsn
        entries = np.concatenate([np.empty(0, _ENTRY), *self._unsaved])
        kept = [generation for generation in before.generations if generation.stop_lsn > start_lsn]
        last = _Generation(before.runs, max(self.saved_lsn, start_lsn), 0, 0)
        if kept and kept[-1].entries < _GENERATION_ENTRIES and kept[-1].start_lsn >= start_lsn:
            last = kept.pop()
        if total := last.entries + len(entries):
            kept.append(_Generation(last.first_run, last.start_lsn, self.read_lsn, total))
        catalog = Catalog(before.runs + 1, self.read_lsn, tuple(kept))
        rows = [
            (_row_key(last.first_run, bucket, before.runs), raw)
            for bucket, raw in _buckets(entries)
        ]
        checkpoint_chain.write(
            self._store, [*rows, (_CATALOG, msgspec.msgpack.encode(catalog))], ()
        )
        if self.has_garbage:
            first_run = kept[0].first_run if kept else catalog.runs
            self._store.delete_range(_ROWS, _row_key(first_run, 0, 0))
        return catalog

    def written(self, catalog: Catalog) -> None:
        """Free the entries that `write` has stored."""
        self._catalog = catalog
        self._unsaved = []
        self.saved_lsn = max(self.saved_lsn, catalog.saved_lsn)

    def find(self, key: bytes, first_offset: int, limit: int) -> Due:
        """Return a key's first `limit` entries from `first_offset` on. Does blocking I/O.

        They are in offset order, each with the due time that its event was published with.
        """
        hashed = xxh32_intdigest(key)
        offsets, due_ms = np.empty((2, 0), np.int64)
        for entries in self._near(hashed):
            own = entries[np.flatnonzero(entries["hash"] == hashed)]
            offsets = np.concatenate([offsets, own["offset"]])
            due_ms = np.concatenate([due_ms, own["due_ms"]])
            if len(offsets) > limit:
                due_ms, offsets = _first(Due(due_ms, offsets), first_offset, limit)
        return _first(Due(due_ms, offsets), first_offset, limit)

    def _near(self, hashed: int) -> Iterator[Entries]:
        """Yield the stored entries of a hash's bucket by generation, and then all unsaved ones."""
        bucket = hashed >> _BUCKET_SHIFT
        for generation in self._catalog.generations:
            ends = (_row_key(generation.first_run, at, 0) for at in (bucket, bucket + 1))
            yield np.frombuffer(b"".join([raw for _, raw in self._store.scan(*ends)]), _ENTRY)
        if len(self._unsaved) > 1:
            self._unsaved = [np.concatenate(self._unsaved)]
        yield from self._unsaved

    def _saved(self) -> tuple[Catalog, _Progress | None]:
        """Read the catalog and the last checkpoint's row. Raises CorruptStateError."""
        checkpoint_chain.verify(self._store)
        rows = self._store.get_many([_CATALOG, _PROGRESS])
        catalog = Catalog() if rows[0] is None else _decode_catalog(rows[0])
        progress = None if rows[1] is None else _decode_progress(rows[1])
        if catalog.saved_lsn > self._log.end_lsn or (progress and progress.runs > catalog.runs):
            raise CorruptStateError("the key index does not match the log")
        return catalog, progress


class _Found:
    """Collects the entries of batches."""

    def __init__(self) -> None:
        self._keys: list[bytes] = []
        self._offsets: list[int] = []
        self._due_ms: list[int] = []

    def add(self, batch: EventBatch, offsets: Iterable[int]) -> None:
        if any(batch.key_len):
            self._keys += filter(None, batch.keys())
            self._offsets += compress(offsets, batch.key_len)
            self._due_ms += compress(batch.due, batch.key_len)

    def entries(self) -> Entries:
        entries = np.empty(len(self._keys), _ENTRY)
        entries["hash"] = np.fromiter(map(xxh32_intdigest, self._keys), np.uint32, len(entries))
        entries["offset"] = self._offsets
        entries["due_ms"] = self._due_ms
        return entries


def _first(found: Due, first_offset: int, limit: int) -> Due:
    """Return the first events from `first_offset` on. A carried one has an entry for each copy."""
    offsets, rows = np.unique(found.offsets, return_index=True)
    rows = rows[offsets.searchsorted(first_offset) :][:limit]
    return Due(found.due_ms[rows], found.offsets[rows])


def _buckets(entries: Entries) -> Iterator[tuple[int, bytes]]:
    """Group entries by bucket, and encode each group."""
    buckets = (entries["hash"] >> _BUCKET_SHIFT).astype(np.uint16)
    raw = entries.take(buckets.argsort(kind="stable")).tobytes()
    ends: Int64s = np.bincount(buckets).cumsum() * _ENTRY.itemsize
    for bucket, (start, stop) in enumerate(pairwise([0, *ends.tolist()])):
        if start < stop:
            yield bucket, raw[start:stop]


def _row_key(generation: int, bucket: int, run: int) -> bytes:
    return _ROWS + _ROW_KEY.pack(generation, bucket, run)
