"""The queue of due timers, ordered by due time and then by key.

Timers are kept in a few sorted arrays, called *runs*. A run is merged into the previous run once it
reaches half that run's length, so adding a timer costs O(log n) amortised. A million timers that
are due together are sorted only once, even if they are taken out in small batches. A handful of
timers is kept in a list instead, because each numpy call costs as much as several timers.
"""

from bisect import bisect_left
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

Timers: TypeAlias = tuple[NDArray[np.int64], NDArray[np.int64]]

EMPTY: Final = np.empty(0, dtype=np.int64)
#: The most timers that are kept in a list.
_FEW: Final = 32


def in_order(due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> Timers:
    """Sort timers by `(due_ms, key)`. Input that is already sorted by both is not copied."""
    if (due_ms[1:] >= due_ms[:-1]).all() and (keys[1:] >= keys[:-1]).all():
        return due_ms, keys
    order = np.lexsort((keys, due_ms))
    return due_ms[order], keys[order]


def _columns(timers: list[tuple[int, int]]) -> Timers:
    """Convert `(due_ms, key)` pairs to an array of due times and an array of keys."""
    if len(timers) == 1:
        pair = np.array(timers[0], EMPTY.dtype)
        return pair[:1], pair[1:]
    due_ms, keys = zip(*timers)  # noqa: B905 - all are pairs
    return np.array(due_ms, np.int64), np.array(keys, np.int64)


class _SortedRun:
    """Sorted timers, of which the first `taken` have been consumed."""

    __slots__ = ("due_ms", "keys", "taken")

    def __init__(self, due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> None:
        self.due_ms = due_ms
        self.keys = keys
        self.taken = 0

    def __len__(self) -> int:
        return len(self.due_ms) - self.taken

    def count_due(self, now_ms: int) -> int:
        if self.due_ms[-1] <= now_ms:
            return len(self)
        # Search only the remaining timers: after the clock stepped back, taken ones may not be due.
        return int(np.searchsorted(self.due_ms[self.taken :], now_ms, side="right"))

    def head(self, count: int) -> Timers:
        upto = self.taken + count
        return self.due_ms[self.taken : upto], self.keys[self.taken : upto]

    def merged(self, other: _SortedRun) -> _SortedRun:
        ours = self.head(len(self))
        theirs = other.head(len(other))
        due_ms, keys = (np.concatenate(pair) for pair in zip(ours, theirs, strict=True))
        return _SortedRun(*in_order(due_ms, keys))


class ReadyQueue:
    """A priority queue of packed timers that is filled and emptied in batches."""

    __slots__ = ("_few", "_runs", "count")

    def __init__(self) -> None:
        # Invariant: none is empty, and each was more than twice as long as the next when that
        # one was pushed; runs only shrink after that, so there are at most log2 of the longest.
        self._runs: list[_SortedRun] = []
        # Invariant: sorted, and empty while there are runs.
        self._few: list[tuple[int, int]] = []
        #: The number of timers.
        self.count = 0

    def __len__(self) -> int:
        return self.count

    @property
    def is_small(self) -> bool:
        """Whether `push_few` is cheaper than `push`."""
        return not self._runs

    @property
    def nbytes(self) -> int:
        """The bytes of memory in use, including timers already popped but not yet freed."""
        return 16 * len(self._few) + sum(run.due_ms.nbytes + run.keys.nbytes for run in self._runs)

    def push_few(self, timers: list[tuple[int, int]]) -> None:
        """Add `(due_ms, key)` pairs in any order."""
        self._few += timers
        self.count += len(timers)
        if self._runs or len(self._few) > _FEW:
            self._spill()
        else:
            self._few.sort()

    def push(self, due_ms: NDArray[np.int64], keys: NDArray[np.int64]) -> None:
        """Add timers in any order."""
        if not len(due_ms):
            return
        if self._few:
            self._spill()
        run = _SortedRun(*in_order(due_ms, keys))
        while self._runs and len(run) * 2 >= len(self._runs[-1]):
            run = self._runs.pop().merged(run)
        self._runs.append(run)
        self.count = sum(map(len, self._runs))

    def next_due_ms(self) -> int | None:
        """Return the earliest due time, if any."""
        if not self._runs:
            return self._few[0][0] if self._few else None
        return min((int(run.due_ms[run.taken]) for run in self._runs), default=None)

    def pop(self, now_ms: int, limit: int) -> Timers:
        """Take the first `limit` timers with `due_ms <= now_ms`, in order."""
        if not self._runs:
            count = min(limit, bisect_left(self._few, (now_ms + 1,)))
            if not count:
                return EMPTY, EMPTY
            taken = _columns(self._few[:count])
            del self._few[:count]
            self.count -= count
            return taken
        counts = [min(run.count_due(now_ms), limit) for run in self._runs]
        if not any(counts):
            return EMPTY, EMPTY
        if len(counts) == 1:
            # Copy, because a view would keep the whole run in memory.
            due_ms, keys = (column.copy() for column in self._runs[0].head(counts[0]))
        else:
            due_ms, keys, counts = self._first_of_all(counts, limit)
        self._drop(counts)
        return due_ms, keys

    def _spill(self) -> None:
        """Turn the short list of timers into a sorted run."""
        few, self._few = self._few, []
        self.push(*_columns(few))

    def _first_of_all(
        self, counts: list[int], limit: int
    ) -> tuple[NDArray[np.int64], NDArray[np.int64], list[int]]:
        """Return the earliest `limit` timers across all of the queue's sorted arrays.

        The result holds their due times, their keys, and the number that came from each array.
        """
        heads = [run.head(count) for run, count in zip(self._runs, counts, strict=True)]
        due_ms = np.concatenate([head[0] for head in heads])
        keys = np.concatenate([head[1] for head in heads])
        owner = np.repeat(np.arange(len(heads)), counts)
        order = np.lexsort((keys, due_ms))[:limit]
        given = np.bincount(owner[order], minlength=len(heads))
        return due_ms[order], keys[order], given.tolist()

    def _drop(self, counts: list[int]) -> None:
        """Mark the first `counts[i]` remaining timers of run i as taken, and drop empty runs."""
        for run, count in zip(self._runs, counts, strict=True):
            run.taken += count
        self._runs = [run for run in self._runs if len(run)]
        self.count -= sum(counts)
