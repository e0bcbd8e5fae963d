"""Immutable snapshots of a log's segments, published by the writer for readers."""

from bisect import bisect_right
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from chronosdb.wal.index import SparseIndex
    from chronosdb.wal.record import Point


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of a log: where it starts, and its index if that is kept in memory."""

    start: Point
    index: SparseIndex | None
    """Set only for the last segment. A sealed segment's index is loaded on demand."""


class View(Struct, frozen=True):
    """An immutable snapshot of a log's list of segments and its end."""

    # Invariant: not empty; in LSN order; the last one ends at the tail.
    segments: tuple[Segment, ...]
    # Invariant: every record before it is written.
    tail: Point
    cuts: int = 0
    """The number of truncations and resets, which lets readers detect a stale view."""

    def at(self, lsn: int) -> int:
        """Return the index of the segment that holds `lsn`, or -1 if `lsn` precedes the log."""
        return bisect_right(self.segments, lsn, key=lambda segment: segment.start.lsn) - 1

    def end(self, i: int) -> Point:
        """Return the end of segment `i`."""
        return self.segments[i + 1].start if i + 1 < len(self.segments) else self.tail
