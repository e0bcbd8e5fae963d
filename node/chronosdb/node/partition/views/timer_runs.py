"""Stored timers: sorted runs, cut into pages of equal size.

Each checkpoint adds its new timers as one *run*, in (due time, offset) order. The number of rows thus
follows the number of timers, however their due times are spread. Eight runs of similar size are
merged into one (size-tiered compaction), so a reader visits only a few. A merge advances some pages
per checkpoint, and leaves out the timers that are outdated.

Pages never change. They are written atomically with the catalog that lists them, so a crash leaves
nothing to repair. A timer can be in two runs at once; readers drop the duplicate.
"""

import heapq
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, TypeAlias

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import BEGINNING, NEVER, Due, Mark, after, joined
from chronosdb.node.partition.views import timer_row
from chronosdb.wal import KeyValue, ViewsCorrupt

_PAGES: Final = b"run:"
PAGE_TIMERS: Final = 2048
#: Each tier holds runs that are 2**`_TIER_BITS` times as long as those of the last, and that many
#: runs of one tier are merged.
_TIER_BITS: Final = 3
#: The pages that a merge sorts at a time, and the least number of such steps per checkpoint.
_STEP_PAGES: Final = 8
_STEPS: Final = 4


class Page(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The description of one stored row of timers."""

    number: int
    size: int
    first: Mark
    last: Mark


SortedRun: TypeAlias = list[Page]
_first: Final = attrgetter("first")
_last: Final = attrgetter("last")


class Merge(msgspec.Struct, array_like=True):
    """A merge in progress. `output` has the valid timers that its inputs had before `reached`."""

    inputs: list[SortedRun]
    #: Whether it was begun in order to remove outdated timers.
    is_pruning: bool = False
    output: SortedRun = []
    reached: Mark = BEGINNING


class Catalog(msgspec.Struct, array_like=True):
    """A partition's stored timers. A checkpoint changes a copy, in a worker thread."""

    #: The runs that are not being merged.
    runs: list[SortedRun] = []
    merges: list[Merge] = []
    #: Pages that no run has any more. They stay stored while readers use an earlier catalog.
    obsolete: list[int] = []
    last_number: int = 0
    #: Set only in an old checkpoint, whose timers are not all in runs. It is rebuilt.
    converted: tuple[bytes, bytes] | None = None

    def copy(self) -> Catalog:
        """Return a catalog that can be changed without affecting this one."""
        merges = [
            Merge(list(map(list, one.inputs)), one.is_pruning, list(one.output), one.reached)
            for one in self.merges
        ]
        runs = list(map(list, self.runs))
        return Catalog(runs, merges, list(self.obsolete), self.last_number)

    def readable(self) -> list[SortedRun]:
        """Return the runs that readers must search."""
        return [*self.runs, *(run for one in self.merges for run in (one.output, *one.inputs))]

    @property
    def is_pruning(self) -> bool:
        """Whether the merge that `prune` began is unfinished."""
        return any(merge.is_pruning for merge in self.merges)

    def prune(self) -> None:
        """Begin to merge all runs into one, which removes every outdated timer."""
        self.merges = [Merge(self.readable(), is_pruning=True)]
        self.runs = []

    def take_garbage(self) -> list[bytes]:
        """Forget the obsolete pages, and return their keys."""
        keys = list(map(_key, self.obsolete))
        self.obsolete = []
        return keys

    def advance(
        self, store: KeyValue, new: Due, unfired_ms: int, valid: Callable[[Due], Due]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Continue the merges, add a run of the ordered `new` timers, and yield the rows to write.

        All timers before `unfired_ms` have fired. `valid` filters out those that are outdated.
        """
        self._retire(self.readable(), (unfired_ms, 0))
        self._plan()
        # Merge faster than timers arrive, so that a merge ends before the next of its tier begins.
        steps = _STEPS + 2 * new.size // (_STEP_PAGES * PAGE_TIMERS)
        for merge in self.merges:
            yield from self._continue(store, merge, steps, valid)
        self.runs += (merge.output for merge in self.merges if merge.reached == NEVER)
        self.merges = [merge for merge in self.merges if merge.reached != NEVER]
        if new.size:
            self.runs.append([])
            yield from self._append(self.runs[-1], new)

    def _plan(self) -> None:
        """Forget empty runs, and begin the merges that are due."""
        tiers: defaultdict[int, list[SortedRun]] = defaultdict(list)
        for run in filter(None, self.runs):
            full_pages = sum(page.size for page in run) // PAGE_TIMERS
            tier = (full_pages.bit_length() - 1) // _TIER_BITS
            tiers[tier].append(run)
            if len(tiers[tier]) == 1 << _TIER_BITS:
                self.merges.append(Merge(tiers.pop(tier)))
        self.runs = [run for runs in tiers.values() for run in runs]

    def _continue(
        self, store: KeyValue, merge: Merge, steps: int, valid: Callable[[Due], Due]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a merge's next steps, and retire the pages that those have used up."""
        merged: list[Due] = []
        while len(merged) < steps and merge.reached != NEVER:
            wanted = _STEP_PAGES * PAGE_TIMERS
            parts, merge.reached = read(store, merge.inputs, merge.reached, NEVER, wanted)
            merged.append(valid(joined(parts)).distinct())
        self._retire(merge.inputs, merge.reached)
        if (due := joined(merged)).size:
            yield from self._append(merge.output, due)

    def _append(self, run: SortedRun, due: Due) -> Iterator[tuple[bytes, bytes]]:
        """Add pages with ordered timers to the end of a run, and yield their rows."""
        edges = [*range(0, due.size, PAGE_TIMERS), due.size]
        for start, row in zip(edges, timer_row.packed_each(due, np.array(edges)), strict=False):
            self.last_number += 1
            run.append(_describe(self.last_number, due.where(slice(start, start + PAGE_TIMERS))))
            yield _key(self.last_number), row

    def _retire(self, runs: Iterable[SortedRun], stop: Mark) -> None:
        """Make the pages obsolete that hold only timers before `stop`."""
        for run in runs:
            count = bisect_left(run, stop, key=_last)
            self.obsolete += (page.number for page in run[:count])
            del run[:count]


def read(
    store: KeyValue, runs: Sequence[SortedRun], start: Mark, stop: Mark, wanted: float
) -> tuple[list[Due], Mark]:
    """Read at least the first `wanted` timers of [start, stop). Does blocking I/O.

    Return them in ordered parts, and the mark before which none is missing.

    Raises:
        ViewsCorrupt: a page is missing, or is not what the catalog describes.
    """
    count = 0
    for page in heapq.merge(*(_overlapping(run, start, stop) for run in runs), key=_last):
        if page.first >= start and (count := count + page.size) > wanted:
            stop = min(stop, after(page.last))
            break
    pages = [page for run in runs for page in _overlapping(run, start, stop)]
    rows = store.get_many([_key(page.number) for page in pages])
    return [due.between(start, stop) for due in map(_decoded, pages, rows)], stop


def _overlapping(run: SortedRun, start: Mark, stop: Mark) -> SortedRun:
    return run[bisect_left(run, start, key=_last) : bisect_left(run, stop, key=_first)]


def _decoded(page: Page, row: bytes | None) -> Due:
    try:
        if row is not None and _describe(page.number, due := timer_row.unpacked(row)) == page:
            return due
    except timer_row.MALFORMED as error:
        raise ViewsCorrupt(f"a row of timers cannot be decoded: {error}") from error
    raise ViewsCorrupt(f"the timer index is corrupt: a page of {page.size} timers is missing")


def _describe(number: int, due: Due) -> Page:
    return Page(number, due.size, due.mark(0), due.mark(-1))


def _key(number: int) -> bytes:
    return _PAGES + number.to_bytes(8)
