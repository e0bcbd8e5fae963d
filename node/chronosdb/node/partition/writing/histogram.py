"""A histogram with fixed bucket bounds."""

from bisect import bisect_left
from collections.abc import Sequence

import numpy as np

from chronosdb.node.partition.stored.due import Int64s


class Histogram:
    """A count of values per bucket, and the sum of all values.

    There is one writer. A concurrent reader may see a value in `counts` before `total`.
    """

    __slots__ = ("_edges", "bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        assert list(bounds) == sorted(set(bounds))
        self.bounds = bounds
        self._edges = np.array(bounds)
        #: Counts for (previous bound, bound]. The last bucket holds values above all bounds.
        self.counts = [0] * (len(bounds) + 1)
        #: The sum of all values.
        self.total: float = 0

    def add(self, value: float) -> None:
        """Count one value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def add_many(self, values: Int64s) -> None:
        """Count all of `values`."""
        slots = self._edges.searchsorted(values)
        for slot, count in enumerate(np.bincount(slots).tolist()):
            self.counts[slot] += count
        self.total += int(values.sum())

    def merge(self, other: Histogram) -> None:
        """Add the counts of a histogram with the same bounds."""
        assert self.bounds == other.bounds
        self.counts = [
            ours + theirs for ours, theirs in zip(self.counts, other.counts, strict=True)
        ]
        self.total += other.total
