"""The positions that belong to a partition: all but those that a split has hidden.

After a split, a partition's own positions are scattered among hidden ones. As exact runs, a batch of
a thousand events would take a thousand entries in every cursor, lease table and record. So these use
*spans* instead. A span is a run that begins at a visible position and stops at the next one after
its last event. Each visible position thus stands for the hidden ones that follow it, spans of
successive events touch, and a span is empty exactly if it has no event.

From `end` on nothing is hidden, and a span is a plain run.
"""

from itertools import chain
from typing import TYPE_CHECKING, Final, final

import numpy as np

from chronosdb.sched.pending import PendingSet

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from numpy.typing import NDArray

    from chronosdb.sched.runs import Run


#: Up to this many runs are handled one by one.
_FEW: Final = 16


@final
class Visible:
    """An immutable set of positions, which includes all from `end` on."""

    __slots__ = ("_known", "_last_rank", "_start", "end")

    def __init__(self, hidden: PendingSet) -> None:
        last = hidden.max()
        #: The position after the last hidden one, or 0. Hot paths skip this class from there on.
        self.end = 0 if last is None else last + 1
        self._start = hidden.min() or 0
        # The visible positions from the first hidden one up to and including `end`.
        self._known = PendingSet()
        self._known.add_range(self._start, self.end + 1)
        self._known.discard_all(hidden)
        self._last_rank = len(self._known) - 1

    def __contains__(self, position: int) -> bool:
        return not self._start <= position < self.end or position in self._known

    def mask(self, positions: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Tell for each of `positions` whether it is visible."""
        return (positions < self._start) | (positions >= self.end) | self._known.mask(positions)

    def first(self, start: int) -> int:
        """Return the first visible position from `start` on."""
        return self._known.first_from(start) if self._start <= start < self.end else start

    def after(self, start: int, count: int) -> int:
        """Return where the span of the first `count` visible positions from `start` on stops."""
        if start >= self.end or start + count < self._start:
            return start + count
        rank = self._known.count_below(start) + count - max(0, self._start - start)
        beyond = rank - self._last_rank
        return self.end + beyond if beyond >= 0 else self._known.nth(rank)

    def span(self, start: int, stop: int) -> Run:
        """Return the span of the visible positions in `[start, stop)`."""
        return self.first(start), self.first(stop)

    def spans(self, runs: Iterable[Run]) -> list[Run]:
        """Return the spans of some runs. Those that follow each other are joined."""
        runs = list(iter(runs))
        if len(runs) > _FEW and runs[0][0] < self.end and (joined := self._close_spans(runs)):
            return joined
        spans: list[Run] = []
        low = high = self.first(0)
        for start, stop in runs:
            if start != high:
                spans.append((low, high))
                low = self.first(start)
            high = self.first(stop)
        spans.append((low, high))
        return [span for span in spans if span[0] < span[1]]

    def _close_spans(self, runs: Sequence[Run]) -> list[Run]:
        """Do what `spans` does with arrays, or return nothing if the runs lie too far apart."""
        edges = np.fromiter(chain.from_iterable(runs), np.int64, 2 * len(runs))
        start = int(edges.min())
        stop = self.first(int(edges.max()))
        if self.count(start, stop) > _FEW * len(runs):
            return []
        positions = np.append(self.positions(start, stop), stop)
        starts, stops = positions[positions.searchsorted(edges)].reshape(-1, 2).T
        is_apart = starts[1:] != stops[:-1]
        lows = starts[np.append(True, is_apart)].tolist()
        highs = stops[np.append(is_apart, True)].tolist()
        return [span for span in zip(lows, highs, strict=True) if span[0] < span[1]]

    def count(self, start: int, stop: int) -> int:
        """Count the visible positions in `[start, stop)`."""
        if start >= self.end:
            return stop - start
        low = max(start, self._start)
        high = min(stop, self.end)
        hidden = high - low - self._known.count_between(low, high) if low < high else 0
        return stop - start - hidden

    def total(self, runs: Iterable[Sequence[int]]) -> int:
        """Count the visible positions of some runs."""
        return sum(self.count(run[0], run[1]) for run in runs)

    def each(self, start: int, stop: int) -> Sequence[int]:
        """Return the visible positions in `[start, stop)`, for a loop."""
        return range(start, stop) if start >= self.end else self.positions(start, stop).tolist()

    def rows(self, runs: Iterable[Run], size: int) -> NDArray[np.int64]:
        """Return the indices of the visible ones among the first `size` positions of `runs`."""
        rows = [np.empty(0, np.int64)]
        at = 0
        for start, stop in runs:
            if at >= size:
                break
            rows.append(self.positions(start, min(stop, start + size - at)) + (at - start))
            at += stop - start
        return np.concatenate(rows)

    def positions(self, start: int, stop: int) -> NDArray[np.int64]:
        """Return the visible positions in `[start, stop)`."""
        low = max(start, self._start)
        high = min(stop, self.end)
        if low >= high:
            return np.arange(start, stop, dtype=np.int64)
        known = self._known.between(low, high).to_array()
        return np.concatenate((np.arange(start, low), known, np.arange(high, stop)))

    def runs(self, start: int, stop: int) -> list[Run]:
        """Return the visible positions in `[start, stop)` as exact runs."""
        low = max(start, self._start)
        high = min(stop, self.end)
        if low >= high:
            return [(start, stop)] if start < stop else []
        runs = [(start, low)] if start < low else []
        for position in self._known.following(low, self._known.count_between(low, high)):
            if runs and runs[-1][1] == position:
                runs[-1] = runs[-1][0], position + 1
            else:
                runs.append((position, position + 1))
        if high < stop:  # The position before `end` is hidden.
            runs.append((high, stop))
        return runs

    def exact(self, spans: Iterable[Run]) -> list[Run]:
        """Return the visible positions of some spans as exact runs."""
        return [run for span in spans for run in self.runs(*span)]


#: The positions of a partition that was never split.
ALL_VISIBLE: Final = Visible(PendingSet())
