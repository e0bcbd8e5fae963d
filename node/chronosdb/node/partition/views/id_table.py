"""An immutable hash table of message ids, packed into few rows of the key-value store.

An *entry* is an id's 128-bit XXH3 digest and its event's offset. The digest selects a *block* of
about 192 entries, which is one row, so the store handles 192 times fewer keys than there are ids.
It also selects a *line* of four words in a split block Bloom filter, and two bits in each word.
The filter rules out about 99.85% of absent ids without a read.
Tables are written and deleted in *pages*: up to 128 blocks, and one row with their filter lines.
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from operator import and_
from typing import Final, NamedTuple, TypeAlias, cast

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_128_digest

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.wal import KeyValue, ViewsCorrupt

#: Three columns: the two halves of the digest, and the offset.
Entries: TypeAlias = NDArray[np.uint64]
Words: TypeAlias = NDArray[np.uint64]

BLOCK_ENTRIES: Final = 192
PAGE_BLOCKS: Final = 128
#: 16 bits of filter per entry.
_BLOCK_LINES: Final = 12
_LINE_WORDS: Final = 4
#: Stands in for a filter that does not fit in memory. It admits every id.
NO_FILTER: Final = np.full((1, _LINE_WORDS), 2**64 - 1, np.uint64)
#: The 32 bits that select a block and a line, and 16 bits for each word of the line.
_DIGEST: Final = struct.Struct("<4xI4H")
_ENTRY: Final = struct.Struct("<16sQ")
#: Table number, row kind, and block or page number.
_KEY: Final = struct.Struct(">QcI")
#: Maps 12 bits of a digest to two bits of a filter word.
_BITS: Final = [1 << (n & 63) | 1 << (n >> 6) for n in range(4096)]
_BITS_ARRAY: Final = np.array(_BITS, np.uint64)
#: Up to this many ids, a loop in Python is faster than numpy's fixed cost per call.
_FEW: Final = 10


class Table(NamedTuple):
    """The description of a stored table."""

    number: int
    blocks: int
    entries: int = 0
    #: Every offset is in [start, stop).
    start: int = 0
    stop: int = 0

    @property
    def pages(self) -> int:
        return -(-self.blocks // PAGE_BLOCKS)

    @property
    def filter_bytes(self) -> int:
        return 8 * _LINE_WORDS * _BLOCK_LINES * self.blocks

    def including(self, entries: Entries) -> Table:
        """Return this description, extended to count `entries`."""
        if not len(entries):
            return self
        offsets = offsets_of(entries)
        start, stop = int(offsets.min()), int(offsets.max()) + 1
        if self.entries:
            start, stop = min(start, self.start), max(stop, self.stop)
        return self._replace(entries=self.entries + len(entries), start=start, stop=stop)

    def keys(self, page: int) -> list[bytes]:
        """Return the keys of a page: its blocks, then its filter."""
        return [*map(self._block_key, self._blocks_of(page)), self._filter_key(page)]

    def select(self, page: int, entries: Entries) -> Entries:
        """Return those of the sorted `entries` that belong to a page."""
        blocks = self._blocks_of(page)
        start, stop = _slots(entries, self.blocks).searchsorted([blocks.start, blocks.stop])
        return entries[start:stop]

    def encode(self, page: int, entries: Entries) -> Iterator[tuple[bytes, bytes]]:
        """Return the rows of a page, given its sorted entries. Empty blocks get a row too."""
        blocks = self._blocks_of(page)
        slots = _slots(entries, self.blocks * _BLOCK_LINES) - blocks.start * _BLOCK_LINES
        words = np.zeros((len(blocks) * _BLOCK_LINES, _LINE_WORDS), np.uint64)
        firsts = np.flatnonzero(np.diff(slots, prepend=-1))
        words[slots[firsts]] = np.bitwise_or.reduceat(_masks(entries), firsts)
        edges = slots.searchsorted(np.arange(len(blocks) + 1) * _BLOCK_LINES).tolist()
        values = [entries[start:stop].tobytes() for start, stop in pairwise(edges)]
        return zip(self.keys(page), [*values, words.tobytes()], strict=True)

    def read_overlap(self, store: KeyValue, other: Table, page: int) -> Entries:
        """Read the entries of this table that belong to a page of the table `other`."""
        theirs = other._blocks_of(page)
        start = theirs.start * self.blocks // other.blocks
        stop = -(-theirs.stop * self.blocks // other.blocks)
        raw = b"".join(_read(store, map(self._block_key, range(start, stop))))
        return other.select(page, np.frombuffer(raw, np.uint64).reshape(-1, 3))

    def read_filter(self, store: KeyValue) -> Words:
        """Read the table's Bloom filter."""
        words = np.empty((self.blocks * _BLOCK_LINES, _LINE_WORDS), np.uint64)
        for page in range(self.pages):
            [raw] = _read(store, [self._filter_key(page)])
            start = page * PAGE_BLOCKS * _BLOCK_LINES
            lines = np.frombuffer(raw, np.uint64).reshape(-1, _LINE_WORDS)
            words[start : start + PAGE_BLOCKS * _BLOCK_LINES] = lines
        return words

    def key_for(self, digest: bytes) -> bytes:
        """Return the key of the block that holds a digest, if this table does."""
        return self._block_key(_DIGEST.unpack(digest)[0] * self.blocks >> 32)

    def _blocks_of(self, page: int) -> range:
        return range(page * PAGE_BLOCKS, min(self.blocks, (page + 1) * PAGE_BLOCKS))

    def _block_key(self, block: int) -> bytes:
        return _KEY.pack(self.number, b"b", block)

    def _filter_key(self, page: int) -> bytes:
        return _KEY.pack(self.number, b"f", page)


def search(
    store: KeyValue, tables: Iterable[tuple[Table, Words]], ids: Sequence[bytes]
) -> dict[bytes, int]:
    """Return the highest offset of each id that is in any table, given with its filter."""
    digests = list(map(xxh3_128_digest, ids))
    probes = _probe_few(tables, digests) if len(ids) <= _FEW else list(_probe_many(tables, digests))
    found: dict[bytes, int] = {}
    if not probes:
        return found
    keys = [table.key_for(digests[i]) for table, i in probes]
    distinct = list(dict.fromkeys(keys))
    blocks = dict(zip(distinct, _read(store, distinct), strict=True))
    for key, (_, i) in zip(keys, probes, strict=True):
        if (offset := _offset_in(blocks[key], digests[i])) > found.get(ids[i], -1):
            found[ids[i]] = offset
    return found


def _offset_in(block: bytes, digest: bytes) -> int:
    """Return the offset that a block stores for a digest; -1 if there is none."""
    at = block.find(digest)
    while at > 0 and at % _ENTRY.size:
        at = block.find(digest, at + 1)
    return -1 if at < 0 else int(_ENTRY.unpack_from(block, at)[1])


def entries_of(ids: Collection[bytes], offsets: Iterable[int]) -> Entries:
    """Build unsorted entries from message ids and their offsets."""
    entries = np.empty((len(ids), 3), np.uint64)
    entries[:, :2] = _halves(map(xxh3_128_digest, ids))
    entries[:, 2] = np.fromiter(offsets, np.int64, len(ids))
    return entries


def offsets_of(entries: Entries) -> Int64s:
    """Return the offset column of `entries`."""
    return entries[:, 2].view(np.int64)


def sorted_unique(entries: Entries) -> Entries:
    """Sort entries by digest, keeping only the highest offset of each digest."""
    entries = entries.take(entries[:, 0].argsort(), axis=0)
    if (entries[1:, 0] != entries[:-1, 0]).all():
        return entries
    entries = entries.take(np.lexsort(entries.T[::-1]), axis=0)
    is_last = np.append((entries[1:, :2] != entries[:-1, :2]).any(axis=1), True)
    return entries.compress(is_last, axis=0)


def _probe_few(
    tables: Iterable[tuple[Table, Words]], digests: Sequence[bytes]
) -> list[tuple[Table, int]]:
    """List (table, index of a digest) wherever the table's filter admits the digest."""
    probes = []
    for i, digest in enumerate(digests):
        parts = _DIGEST.unpack(digest)
        first = _BITS[parts[1] & 4095]
        for table, words in tables:
            line = parts[0] * len(words) >> 32
            if words.item(line, 0) & first == first:
                masks = [_BITS[part & 4095] for part in parts[1:]]
                if list(map(and_, words[line].tolist(), masks)) == masks:
                    probes.append((table, i))
    return probes


def _probe_many(
    tables: Iterable[tuple[Table, Words]], digests: Sequence[bytes]
) -> Iterator[tuple[Table, int]]:
    """Do the work of `_probe_few` with array operations."""
    halves = _halves(digests)
    masks = _masks(halves)
    for table, words in tables:
        misses = words.take(_slots(halves, len(words)), axis=0) & masks != masks
        # The four booleans of a line are tested as one integer.
        for i in (misses.view(np.uint32) == 0).nonzero()[0].tolist():
            yield table, i


def _halves(digests: Iterable[bytes]) -> Words:
    return np.frombuffer(b"".join(digests), np.uint64).reshape(-1, 2)


def _slots(digests: Words, count: int) -> Int64s:
    """Map digests evenly onto `range(count)`, preserving their order."""
    return ((digests[:, 0] >> 32) * count >> 32).view(np.int64)


def _masks(digests: Words) -> Words:
    """Return the bits that each digest sets in its line of the filter."""
    return _BITS_ARRAY.take(digests.view(np.uint16)[:, 4:8] & 4095)


def _read(store: KeyValue, keys: Iterable[bytes]) -> list[bytes]:
    rows = store.get_many(keys)
    if None in rows:
        raise ViewsCorrupt(
            "a row of the dedup index is missing; stop the node and delete its `views` folder,"
            " which is then rebuilt from the logs"
        )
    return cast("list[bytes]", rows)
