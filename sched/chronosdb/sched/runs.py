"""Sets and maps of integers, stored as runs: sorted, disjoint, half-open `(start, stop)` pairs.

Events are mostly delivered and acknowledged in order, so millions of sequence numbers usually form
a few runs. The cost of an operation depends on the number of runs it touches.
"""

from array import array
from bisect import bisect_left, bisect_right
from itertools import islice, pairwise
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from numpy.typing import NDArray


Run: TypeAlias = tuple[int, int]


def count(runs: Iterable[Run]) -> int:
    """Count the integers covered by the given half-open ranges."""
    total = 0
    for start, stop in runs:
        total += stop - start
    return total


class _Runs:
    """The sorted, disjoint integer ranges underlying `RunSet` and `RunMap`."""

    __slots__ = ("_starts", "_stops")

    def __init__(self) -> None:
        # Invariant: starts[i] < stops[i] <= starts[i + 1].
        self._starts = array("q")
        self._stops = array("q")

    def _index(self, item: int) -> int | None:
        """Return the index of the stored range that contains the integer `item`, if any."""
        i = bisect_right(self._starts, item) - 1
        return i if i >= 0 and item < self._stops[i] else None

    def _overlapping(self, start: int, stop: int) -> tuple[int, int]:
        """Return the start and end indices of the stored ranges that overlap `[start, stop)`."""
        first = bisect_right(self._stops, start)
        last = bisect_left(self._starts, stop, first) if start < stop else first
        return first, last

    def _pop_exact(self, start: int, stop: int) -> int | None:
        """Remove `[start, stop)` if it is exactly one stored range, and return its former index."""
        i = bisect_left(self._starts, start)
        if i == len(self._starts) or self._starts[i] != start or self._stops[i] != stop:
            return None
        del self._starts[i], self._stops[i]
        return i

    def _clipped(self, first: int, last: int, start: int, stop: int) -> list[Run]:
        """Return the stored ranges at indices `first` … `last` - 1, clipped to `[start, stop)`."""
        if last - first == 1:  # Fast path for single acks: no array copies.
            return [(max(start, self._starts[first]), min(stop, self._stops[first]))]
        runs = zip(self._starts[first:last], self._stops[first:last], strict=True)
        return [(max(left, start), min(right, stop)) for left, right in runs]

    def _excise(self, first: int, last: int, start: int, stop: int) -> tuple[bool, bool]:
        """Remove the integers in `[start, stop)`, given the slice of stored ranges they overlap.

        Return two flags: whether part of the first range remains on the left, and whether part of
        the last range remains on the right.
        """
        left = self._starts[first]
        right = self._stops[last - 1]
        starts, stops = array("q"), array("q")
        if left < start:
            starts.append(left)
            stops.append(start)
        if stop < right:
            starts.append(stop)
            stops.append(right)
        self._starts[first:last] = starts
        self._stops[first:last] = stops
        return left < start, stop < right


class RunSet(_Runs):
    """A set of integers, stored and iterated as half-open ranges. Adjacent ranges are merged."""

    __slots__ = ("count",)

    def __init__(self, runs: Iterable[Run] = ()) -> None:
        super().__init__()
        #: The number of integers in the set.
        self.count = 0
        for start, stop in runs:
            self.add(start, stop)

    def __len__(self) -> int:
        """Count the integers in the set, not the ranges that store them."""
        return self.count

    def __iter__(self) -> Iterator[Run]:
        return zip(self._starts, self._stops, strict=True)

    def __contains__(self, item: int) -> bool:
        return self._index(item) is not None

    def __repr__(self) -> str:
        return f"RunSet({list(self)})"

    def copy(self) -> RunSet:
        """Return an independent copy."""
        other = RunSet()
        other._starts = self._starts[:]
        other._stops = self._stops[:]
        other.count = self.count
        return other

    def edges(self) -> NDArray[np.int64]:
        """Return the start and the stop of every stored range, in one ascending array."""
        return np.column_stack((self._starts, self._stops)).ravel()

    def holds(self, items: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return one boolean per item, true if that integer is in the set."""
        return (self.edges().searchsorted(items, "right") & 1).astype(np.bool_)

    def add_many(self, items: NDArray[np.int64]) -> None:
        """Add integers to the set. They must be distinct and not in the set yet."""
        if not len(items):
            return
        starts = np.sort(np.concatenate((self._starts, items)), kind="stable")
        stops = np.sort(np.concatenate((self._stops, items + 1)), kind="stable")
        is_gap = stops[:-1] < starts[1:]
        self._starts = array("q", starts[np.append(True, is_gap)].tobytes())
        self._stops = array("q", stops[np.append(is_gap, True)].tobytes())
        self.count += len(items)

    def first(self) -> Run | None:
        """Return the lowest range of consecutive integers in the set, if any."""
        return (self._starts[0], self._stops[0]) if self._starts else None

    def last(self) -> Run | None:
        """Return the highest range of consecutive integers in the set, if any."""
        return (self._starts[-1], self._stops[-1]) if self._starts else None

    def add(self, start: int, stop: int) -> list[Run]:
        """Add the integers in `[start, stop)`; return the subranges that were not in the set."""
        assert start < stop
        # The runs that overlap or touch it are first..last - 1.
        first = bisect_left(self._stops, start)
        last = bisect_right(self._starts, stop, first)
        if first == last:
            self._starts.insert(first, start)
            self._stops.insert(first, stop)
            self.count += stop - start
            return [(start, stop)]
        if first + 1 == last and self._stops[first] == start:
            self._stops[first] = stop
            self.count += stop - start
            return [(start, stop)]
        added = self._gaps(first, last, start, stop)
        self._starts[first] = min(start, self._starts[first])
        self._stops[first] = max(stop, self._stops[last - 1])
        del self._starts[first + 1 : last], self._stops[first + 1 : last]
        self.count += count(added)
        return added

    def remove(self, start: int, stop: int) -> list[Run]:
        """Remove the integers in `[start, stop)`; return the subranges that were in the set."""
        if not self.count:
            return []
        if start == self._starts[0] < stop < self._stops[0]:
            self._starts[0] = stop
            self.count -= stop - start
            return [(start, stop)]
        if self._pop_exact(start, stop) is not None:
            self.count -= stop - start
            return [(start, stop)]
        first, last = self._overlapping(start, stop)
        removed = self._clipped(first, last, start, stop)
        if removed:
            self._excise(first, last, start, stop)
            self.count -= count(removed)
        return removed

    def overlaps(self, start: int, stop: int) -> list[Run]:
        """Return the subranges of `[start, stop)` that are in the set."""
        return self._clipped(*self._overlapping(start, stop), start, stop)

    def gaps(self, start: int, stop: int) -> list[Run]:
        """Return the subranges of `[start, stop)` that are not in the set."""
        return self._gaps(*self._overlapping(start, stop), start, stop)

    def next_gap(self, start: int, stop: int) -> Run | None:
        """Return the first subrange of `[start, stop)` that is not in the set, if any."""
        i = bisect_right(self._starts, start)
        if i and self._stops[i - 1] > start:
            start = self._stops[i - 1]
        if i < len(self._starts):
            stop = min(stop, self._starts[i])
        return (start, stop) if start < stop else None

    def _gaps(self, first: int, last: int, start: int, stop: int) -> list[Run]:
        """Return the parts of `[start, stop)` outside the stored ranges `first` … `last` - 1."""
        found = []
        for i in range(first, last):
            if start < self._starts[i]:
                found.append((start, self._starts[i]))
            start = self._stops[i]
        if start < stop:
            found.append((start, stop))
        return found


class _NoRuns(RunSet):
    """An empty `RunSet` that refuses additions, so that it can be shared."""

    __slots__ = ()

    def add(self, start: int, stop: int) -> list[Run]:
        raise AssertionError(f"cannot add [{start}, {stop}) to the shared empty set")

    def add_many(self, items: NDArray[np.int64]) -> None:
        raise AssertionError(f"cannot add {len(items)} items to the shared empty set")


#: A shared placeholder for sets that are nearly always empty, because even an empty `RunSet` takes
#: 200 bytes. Replace it with a new `RunSet` before adding anything.
NO_RUNS: Final[RunSet] = _NoRuns()


class RunMap[V](_Runs):
    """A map from disjoint integer ranges to values; iterating yields `(start, stop, value)`."""

    __slots__ = ("_values",)

    def __init__(self) -> None:
        super().__init__()
        # Invariant: one for each run; neighbours of equal value are not merged.
        self._values: list[V] = []

    def __len__(self) -> int:
        """Count the ranges in the map, not the integers that they cover."""
        return len(self._starts)

    def __iter__(self) -> Iterator[tuple[int, int, V]]:
        return zip(self._starts, self._stops, self._values, strict=True)

    def get(self, item: int) -> V | None:
        """Return the value of the range that contains the integer `item`, if any."""
        i = self._index(item)
        return None if i is None else self._values[i]

    def put(self, start: int, stop: int, value: V) -> None:
        """Map `[start, stop)` to `value`. The range must not overlap one already in the map."""
        assert start < stop
        i = bisect_left(self._starts, start)
        assert i == 0 or self._stops[i - 1] <= start, "overlaps the run before"
        assert i == len(self._starts) or stop <= self._starts[i], "overlaps the run after"
        self._starts.insert(i, start)
        self._stops.insert(i, stop)
        self._values.insert(i, value)

    def overlaps(self, start: int, stop: int) -> list[tuple[int, int, V]]:
        """Return the stored ranges, clipped to `[start, stop)`, with their values."""
        first, last = self._overlapping(start, stop)
        return self._valued(first, last, start, stop)

    def following(self, start: int, limit: int) -> list[tuple[int, int, V]]:
        """Return the first `limit` stored ranges from `start` on, with their values."""
        first = bisect_right(self._stops, start)
        last = min(first + limit, len(self._values))
        return self._valued(first, last, start, self._stops[-1]) if first < last else []

    def cut(self, start: int, stop: int) -> list[tuple[int, int, V]]:
        """Remove and return the parts of stored ranges in `[start, stop)`, with their values."""
        if (i := self._pop_exact(start, stop)) is not None:
            return [(start, stop, self._values.pop(i))]
        first, last = self._overlapping(start, stop)
        removed = self._valued(first, last, start, stop)
        if removed:
            keep_left, keep_right = self._excise(first, last, start, stop)
            kept = [self._values[first]] if keep_left else []
            if keep_right:
                kept.append(self._values[last - 1])
            self._values[first:last] = kept
        return removed

    def extract(
        self, start: int, limit: int, wanted: Callable[[V], bool]
    ) -> list[tuple[int, int, V]]:
        """Remove and return the first `limit` ranges that end after `start` and have a wanted value."""
        starts = self._starts
        stops = self._stops
        values = self._values
        later = range(bisect_right(stops, start), len(values))
        found = list(islice((i for i in later if wanted(values[i])), limit))
        removed = [(starts[i], stops[i], values[i]) for i in found]
        if found:
            # Use one slice assignment, because each deletion would shift all later ranges.
            kept = [i for left, right in pairwise(found) for i in range(left + 1, right)]
            span = slice(found[0], found[-1] + 1)
            starts[span] = array("q", [starts[i] for i in kept])
            stops[span] = array("q", [stops[i] for i in kept])
            values[span] = [values[i] for i in kept]
        return removed

    def _valued(self, first: int, last: int, start: int, stop: int) -> list[tuple[int, int, V]]:
        """Like `_clipped`, with each range's value."""
        runs = self._clipped(first, last, start, stop)
        if len(runs) == 1:
            return [(*runs[0], self._values[first])]
        return [(*run, value) for run, value in zip(runs, self._values[first:last], strict=True)]
