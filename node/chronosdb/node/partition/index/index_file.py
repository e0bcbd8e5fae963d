"""An index file: the events of one range of the log, sorted by due time (node/FORMAT.md).

Events that fire together are neighbours in the file, so a thousand cost at most four reads. A lone
event costs three small reads: its entry number, its index entry and its body.

The file is immutable, and any thread may read it. Every entry and body is verified when it is read.
"""

import hashlib
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.index.rows import (
    WORD_BYTES,
    Bodies,
    Entries,
    Rows,
    as_bodies,
    body_of,
    body_sizes,
    fields,
    split,
)
from chronosdb.node.partition.stored.due import NOTHING, Due, Int64s
from chronosdb.sched import CorruptStateError, PendingSet
from chronosdb.wal import CorruptRecord, File, Log, crc32c
from chronosdb.wal.crc import crc32c_each
from chronosdb.wal.record import HEADER_BYTES as RECORD_HEADER_BYTES

#: Files of another version are deleted and built again.
_MAGIC: Final = b"CHREVX01"
_SPARSE_MAGIC: Final = b"CHREVS01"
_HEADER: Final = struct.Struct("<8s15q")
HEADER_BYTES: Final = _HEADER.size + WORD_BYTES
RANK_BYTES: Final = 4
MOVE_BYTES: Final = 16
#: Two reads are joined when at most this many unwanted bytes lie between them.
_GAP_BYTES: Final = 512
#: The same for the log of a sparse file, whose events lie among hidden ones.
_SPARSE_GAP_BYTES: Final = 32 * 1024
#: A joined read ends at a multiple of this, which bounds the unwanted bytes in memory.
_READ_BYTES: Final = 1024 * 1024
#: A range of entries is read whole if at least one entry in this many is wanted.
_SPARSEST: Final = 16
#: A read that continues the previous one may begin this many entries before its end.
_OVERLAP: Final = 4
#: Odd, so that any change within one word changes an entry's checksum.
_MULTIPLIERS: Final = np.frombuffer(hashlib.shake_128(_MAGIC).digest(512), "<u8") | np.uint64(1)

_WRONG_EVENT: Final = "the index file's offset table points to the wrong event"
_WRONG_BODY: Final = "the checksum of an event's body does not match"

#: (size, position) → bytes
_Read = Callable[[int, int], bytes]


class UnusableIndex(Exception):
    """An index file is missing, corrupt or outdated, so its events must be read from the log."""


class Header(NamedTuple):
    """The header of an index file: the log range that it covers and the sizes of its sections."""

    start_lsn: int
    stop_lsn: int
    #: The range's last record and the CRC of that record's header, which tie the file to the log.
    last_lsn: int
    last_crc: int
    #: The events of PUBLISH records. Carried events have lower offsets.
    first_offset: int
    stop_offset: int
    #: Events, carried ones included, and the records that hold them.
    events: int
    records: int
    #: The width of an entry.
    words: int
    #: The sort keys of the first and last entry.
    first_ms: int
    last_ms: int
    carried_bytes: int
    moves: int
    moves_crc: int
    copied_bytes: int
    #: Whether the events that a split has hidden are left out. The file then lists all its offsets.
    is_sparse: bool = False

    @property
    def moves_at(self) -> int:
        """The byte offset in the file of the section that lists rescheduled events."""
        return HEADER_BYTES + self.carried_bytes

    @property
    def ranks_at(self) -> int:
        """The byte offset in the file of the table that maps event offsets to entry numbers."""
        return self.moves_at + MOVE_BYTES * self.moves

    @property
    def entries_at(self) -> int:
        """The byte offset in the file of the fixed-width index entries, one per event."""
        return self.ranks_at + RANK_BYTES * self.events

    @property
    def bodies_at(self) -> int:
        """The byte offset in the file of the event bodies that were copied from the log."""
        return self.entries_at + WORD_BYTES * self.words * self.events

    def encode(self) -> bytes:
        """Return the header with its checksum."""
        packed = _HEADER.pack(_SPARSE_MAGIC if self.is_sparse else _MAGIC, *self[:-1])
        return packed + crc32c(packed).to_bytes(WORD_BYTES, "little")

    def checksums(self, entries: Entries) -> NDArray[np.uint64]:
        """Compute each index entry's checksum, salted so that an all-zero entry is invalid."""
        salt = np.uint64(2 * self.last_crc + 1)
        sums: NDArray[np.uint64] = entries[:, 1:] @ _MULTIPLIERS[1 : self.words]
        return sums + salt


def record_crc(log: Log, lsn: int) -> int:
    """Return a fingerprint of the log record at `lsn`: the CRC of the record's header."""
    return crc32c(log.unchecked(RECORD_HEADER_BYTES, lsn))


class IndexFile:
    """A reader of one index file. It keeps no file descriptor open between calls.

    Reads raise UnusableIndex for a bad file, and OutOfRange if retention has deleted its log range.
    """

    def __init__(self, log: Log, path: str) -> None:
        """Read an index file's header, and check that the file matches the partition's log."""
        self._log = log
        self.path = path
        with self._opened() as file:
            raw = _exactly(file, HEADER_BYTES, 0)
            magic, *values = _HEADER.unpack_from(raw)
            self.header = header = Header._make([*values, magic == _SPARSE_MAGIC])
            self.nbytes = header.bodies_at + header.copied_bytes
            if header.encode() != raw or file.size() != self.nbytes:
                raise UnusableIndex(
                    "the index file's header is corrupt or does not match the file's size"
                )
            if record_crc(log, header.last_lsn) != header.last_crc:
                raise UnusableIndex(
                    "the index file was built from other records than the log now holds"
                )
            #: The offsets of the events that came from CARRY records; in a sparse file, of all.
            self.carried = PendingSet.from_bytes(_exactly(file, header.carried_bytes, HEADER_BYTES))
        self._ranks_at = header.ranks_at
        self._entries_at = header.entries_at
        #: A hint: the number of the entry after the last gapless read, or 0.
        self._next_rank = 0

    def read(self, offsets: Int64s, charge: Callable[[int, int], None]) -> Rows:
        """Read events that this file holds, in the order of `offsets`.

        Before the bodies are read, the `charge` callback gets the event count and their size in
        bytes. It may raise to abort the read.
        """
        with self._opened() as file:
            if len(offsets) == 1:
                return self._lone(file, offsets.item(), charge)
            entries = self._entries_of(file, offsets)
            named = fields(entries)
            sizes = body_sizes(named)
            charge(len(sizes), int(sizes.sum()) + entries.nbytes)
            bodies = self._bodies(file, named["body_at"], sizes)
        if crc32c_each(bodies.tolist()) != named["body_crc"].tolist():
            raise UnusableIndex(_WRONG_BODY)
        return Rows(entries, bodies)

    def timetable(self, after: tuple[int, int], last: tuple[int, int]) -> Due:
        """Return the (due time, offset) pairs of this file's events within a range, sorted.

        The bounds are such pairs too. `after` is exclusive. `last` is inclusive.
        """
        with self._opened() as file:

            def key(rank: int) -> tuple[int, int]:
                entry = fields(self._entry_range(file, rank, rank + 1))[0]
                return int(entry["sort_ms"]), int(entry["offset"])

            ranks = range(self.header.events)
            start = bisect_right(ranks, after, key=key)
            stop = bisect_right(ranks, last, start, key=key)
            named = fields(self._entry_range(file, start, stop))
        return Due(named["sort_ms"].copy(), named["offset"].copy())

    def moves(self) -> Due:
        """Return the offsets and new due times of the reschedules in this file, in log order."""
        if not self.header.moves:
            return NOTHING
        with self._opened() as file:
            raw = _exactly(file, MOVE_BYTES * self.header.moves, self.header.moves_at)
        if crc32c(raw) != self.header.moves_crc:
            raise UnusableIndex("the index file's list of rescheduled events fails its checksum")
        return Due(*np.frombuffer(raw, np.int64).reshape(2, -1))

    @contextmanager
    def _opened(self) -> Iterator[File]:
        try:
            file = self._log.disk.open(self.path, create=False, writable=False)
            try:
                yield file
            finally:
                file.close()
        except (OSError, CorruptRecord, CorruptStateError) as error:
            raise UnusableIndex(str(error)) from error

    def _lone(self, file: File, offset: int, charge: Callable[[int, int], None]) -> Rows:
        """Read one event, without the fixed cost of arrays. In a long log most are read this way."""
        rank = self._rank(file, offset)
        entries = self._entry_range(file, rank, rank + 1)
        held, body_at, size, body_crc = body_of(entries)
        if held != offset:
            raise UnusableIndex(_WRONG_EVENT)
        charge(1, size + entries.nbytes)
        body = _exactly(file, size, -body_at) if body_at < 0 else self._log.unchecked(size, body_at)
        if crc32c(body) != body_crc:
            raise UnusableIndex(_WRONG_BODY)
        return Rows(entries, as_bodies([body]))

    def _entries_of(self, file: File, offsets: Int64s) -> Entries:
        """Read the index entries of the events at `offsets`, in one read if they lie close."""
        if len(offsets) <= 2:
            return self._single_entries(file, offsets)
        if (entries := self._following_entries(file, offsets)) is not None:
            return entries
        start, stop = self._rank(file, int(offsets[0])), self._rank(file, int(offsets[-1])) + 1
        if not 0 < stop - start <= _SPARSEST * len(offsets):
            return self._single_entries(file, offsets)
        entries = self._entry_range(file, start, stop)
        held = fields(entries)["offset"]
        if held.tobytes() == offsets.tobytes():
            self._next_rank = stop
            return entries
        order = held.argsort()
        rows = order.take(held.searchsorted(offsets, sorter=order), mode="clip")
        entries = entries.take(rows, axis=0)
        if (elsewhere := held[rows] != offsets).any():
            entries[elsewhere] = self._single_entries(file, offsets[elsewhere])
        return entries

    def _following_entries(self, file: File, offsets: Int64s) -> Entries | None:
        """Return the wanted index entries if they directly follow those of the previous read.

        That is the usual case during delivery, and it saves two random disk reads.
        """
        next_rank, self._next_rank = self._next_rank, 0
        if not next_rank:
            return None
        start = max(0, next_rank - _OVERLAP)
        entries = self._entry_range(file, start, min(self.header.events, next_rank + len(offsets)))
        held = fields(entries)["offset"]
        first = int((held[: _OVERLAP + 1] == offsets[0]).argmax())
        wanted = slice(first, first + len(offsets))
        if held[wanted].tobytes() != offsets.tobytes():
            return None
        self._next_rank = start + wanted.stop
        return entries[wanted]

    def _single_entries(self, file: File, offsets: Int64s) -> Entries:
        """Read the index entries of the events at `offsets`, looking up each one's rank."""
        slots = np.array([self._slot(offset) for offset in offsets.tolist()])
        ranks = np.frombuffer(_cells(file, self._ranks_at, RANK_BYTES, slots), "<u4")
        width = WORD_BYTES * self.header.words
        entries = self._verified(_cells(file, self._entries_at, width, ranks.astype(np.int64)))
        # Ranks have no checksum, because a wrong one leads to an entry with another offset.
        if fields(entries)["offset"].tobytes() != offsets.tobytes():
            raise UnusableIndex(_WRONG_EVENT)
        return entries

    def _slot(self, offset: int) -> int:
        """Count the events in this index file whose offset is lower than `offset`."""
        if offset < self.header.first_offset or self.header.is_sparse:
            return self.carried.count_below(offset)
        return self.header.events - (self.header.stop_offset - offset)

    def _rank(self, file: File, offset: int) -> int:
        """Read an event's *rank*: the number of its entry, in the file's order of due times."""
        position = self._ranks_at + RANK_BYTES * self._slot(offset)
        return int.from_bytes(_exactly(file, RANK_BYTES, position), "little")

    def _entry_range(self, file: File, start: int, stop: int) -> Entries:
        width = WORD_BYTES * self.header.words
        position = self._entries_at + width * start
        return self._verified(_exactly(file, width * (stop - start), position))

    def _verified(self, raw: bytes) -> Entries:
        entries = np.frombuffer(raw, np.uint64).reshape(-1, self.header.words)
        if self.header.checksums(entries).tobytes() != entries[:, 0].tobytes():
            raise UnusableIndex("an event's entry in the index file fails its checksum")
        return entries

    def _bodies(self, file: File, body_at: Int64s, sizes: Int64s) -> Bodies:
        """Read bodies: from this file where `body_at` is negative, and otherwise from the log."""
        read_copy = partial(_exactly, file)
        copied = body_at < 0
        if copied.all():
            return _pieces(read_copy, -body_at, sizes)
        bodies = np.empty(len(sizes), np.object_)
        gap = _SPARSE_GAP_BYTES if self.header.is_sparse else _GAP_BYTES
        bodies[~copied] = _pieces(self._log.unchecked, body_at[~copied], sizes[~copied], gap)
        if copied.any():
            bodies[copied] = _pieces(read_copy, -body_at[copied], sizes[copied])
        return bodies


def _exactly(file: File, size: int, position: int) -> bytes:
    data = file.pread(size, position)
    if len(data) != size:
        raise UnusableIndex("the index file is truncated: a read went past its end")
    return data


def _cells(file: File, table_at: int, width: int, indices: Int64s) -> bytes:
    """Read the entries at `indices` from an on-disk array of fixed-width entries."""
    sizes = np.full(len(indices), width)
    return b"".join(_pieces(partial(_exactly, file), table_at + width * indices, sizes).tolist())


def _pieces(read: _Read, starts: Int64s, sizes: Int64s, gap: int = _GAP_BYTES) -> Bodies:
    """Read several byte ranges, merging those at most `gap` bytes apart into one read.

    Any two ranges must be either identical or disjoint.
    """
    stops = starts + sizes
    if starts[1:].tobytes() == stops[:-1].tobytes():
        return as_bodies(split(read(int(stops[-1] - starts[0]), int(starts[0])), sizes.tolist()))
    order = np.lexsort((stops, starts))
    starts, stops = starts[order], stops[order]
    is_break = (starts[1:] - stops[:-1] > gap) | (np.diff(starts // _READ_BYTES) != 0)
    breaks = (np.flatnonzero(is_break) + 1).tolist()
    firsts = [0, *breaks]
    afters = [*breaks, len(starts)]
    bases = starts[firsts]
    shifts = bases.repeat(np.subtract(afters, firsts))
    lows = (starts - shifts).tolist()
    highs = (stops - shifts).tolist()
    found: list[bytes] = []
    for first, after, base in zip(firsts, afters, bases.tolist(), strict=True):
        data = read(highs[after - 1], base)
        found += map(data.__getitem__, map(slice, lows[first:after], highs[first:after]))
    pieces = np.empty(len(found), np.object_)
    pieces[order] = as_bodies(found)
    return pieces
