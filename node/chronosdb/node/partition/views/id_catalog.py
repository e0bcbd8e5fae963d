"""The list of a partition's id tables, and the changes that one checkpoint makes to it.

Each checkpoint adds a table. Four tables of similar size are merged into one (size-tiered
compaction), and a table that has mostly expired is rewritten alone. A merge advances a few pages
per checkpoint, and its inputs serve lookups until it ends.

All rows, and the catalog that describes them, are part of the checkpoint's atomic write. A crash
therefore leaves nothing to repair, and merges resume where they were.
"""

from collections import defaultdict
from collections.abc import Iterator
from math import ceil
from typing import Final, NamedTuple

import msgspec
import numpy as np

from chronosdb.node.partition.views import id_table
from chronosdb.node.partition.views.id_table import Entries, Table, offsets_of, sorted_unique
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue

_FAN_IN: Final = 4
#: Pages that one checkpoint deletes from each obsolete table.
_DELETE_PAGES: Final = 64


class Retained(NamedTuple):
    """The events whose ids have not expired: all from offset `start` on, and those in `older`."""

    start: int
    older: PendingSet

    def has(self, offset: int) -> bool:
        return offset >= self.start or offset in self.older

    def select(self, entries: Entries) -> Entries:
        """Return the entries that have not expired."""
        offsets = offsets_of(entries)
        keep = offsets >= self.start
        if keep.all() or (pending := self.older.filter(offsets[~keep])) is None:
            return entries
        keep[~keep] = pending
        return entries.compress(keep, axis=0)

    def at_most(self, table: Table) -> int:
        """Return an upper bound on the number of a table's entries that have not expired."""
        recent = max(0, table.stop - max(table.start, self.start))
        older = self.older.count_below(table.stop) - self.older.count_below(table.start)
        return min(table.entries, recent + older)


class Merge(msgspec.Struct, array_like=True):
    """A merge in progress, which has written the pages of `output` below `page`."""

    inputs: list[Table]
    output: Table
    page: int = 0
    #: Whether it leaves out the ids of the events that a split has hidden.
    drops_hidden: bool = False


class Catalog(msgspec.Struct, array_like=True):
    """The saved state of a dedup index. A checkpoint changes a copy, in a worker thread."""

    #: Complete tables that are not being merged.
    tables: list[Table] = []
    merges: list[Merge] = []
    #: Replaced tables, each with its first undeleted page. Lookups use a table until the checkpoint
    #: that replaces it has ended, so only later checkpoints may delete it.
    obsolete: list[tuple[Table, int]] = []
    last_number: int = 0
    #: Ids of lower offsets have expired, except those of pending and recently ended events.
    retained_from: int = 0
    #: No saved id is above this one.
    highest_id: bytes = b""
    #: Set only in an old checkpoint, whose ids are not all in tables. It is rebuilt.
    legacy: tuple[bytes, bytes] | None = None
    #: How many events were hidden when the last merge began that leaves their ids out.
    hidden_count: int = 0

    def readable(self) -> list[Table]:
        """Return the tables that lookups must search."""
        return [*self.tables, *(table for merge in self.merges for table in merge.inputs)]

    def has_hidden(self, hidden: PendingSet) -> bool:
        """Tell whether further checkpoints are needed to delete the ids of `hidden` events."""
        is_dropping = any(merge.drops_hidden for merge in self.merges)
        return self.hidden_count != len(hidden) or is_dropping

    def garbage(self) -> Iterator[bytes]:
        """Yield the keys of obsolete tables that the next checkpoint must delete."""
        for table, start in self.obsolete:
            for page in range(start, min(table.pages, start + _DELETE_PAGES)):
                yield from table.keys(page)

    def advance(
        self, store: KeyValue, new: Entries, retained: Retained, hidden: PendingSet
    ) -> Iterator[tuple[bytes, bytes]]:
        """Continue the merges, add a table for `new`, and yield the rows to write."""
        self.retained_from = retained.start
        left = ((table, page + _DELETE_PAGES) for table, page in self.obsolete)
        self.obsolete = [(table, page) for table, page in left if page < table.pages]
        if self.hidden_count == len(hidden):
            self._plan(retained)
        elif not (self.merges or (offsets_of(new) <= (hidden.max() or 0)).any()):
            self._begin_without(hidden, retained)
        # Merge faster than ids arrive, so that a merge ends before the next of its size begins.
        pages = 2 + len(new) // (id_table.PAGE_BLOCKS * id_table.BLOCK_ENTRIES)
        for merge in list(self.merges):
            yield from self._continue(store, merge, pages, retained, hidden)
        if len(new := retained.select(sorted_unique(new))):
            table = self._new_table(_blocks_for(len(new))).including(new)
            self.tables.append(table)
            for page in range(table.pages):
                yield from table.encode(page, table.select(page, new))

    def _plan(self, retained: Retained) -> None:
        """Retire the tables that have expired, and begin the merges that are due."""
        tiers: defaultdict[int, list[Table]] = defaultdict(list)
        for table in self.tables:
            needed = _blocks_for(retained.at_most(table))
            if not needed:
                self.obsolete.append((table, 0))
            elif 2 * needed <= table.blocks:
                self._begin([table], retained)
            else:
                tier = table.blocks.bit_length() // 2
                tiers[tier].append(table)
                if len(tiers[tier]) == _FAN_IN:
                    self._begin(tiers.pop(tier), retained)
        self.tables = [table for tables in tiers.values() for table in tables]

    def _begin_without(self, hidden: PendingSet, retained: Retained) -> None:
        """Begin to merge all tables into one that lacks the ids of `hidden` events.

        Such an id may have had an earlier event, which must not be found in its place. So no other
        merge drops them, and this one waits until it can take every table that has such an entry.
        """
        self.hidden_count = len(hidden)
        start = min((table.start for table in self.tables), default=0)
        stop = max((table.stop for table in self.tables), default=0)
        if count := hidden.count_between(start, stop):
            self._begin(self.tables, retained, share=1 - count / (stop - start))
            self.merges[-1].drops_hidden = True
            self.tables = []

    def _begin(self, inputs: list[Table], retained: Retained, share: float = 1) -> None:
        """Begin to merge some tables into a new one, sized for a `share` of their unexpired ids."""
        needed = _blocks_for(ceil(share * sum(map(retained.at_most, inputs))))
        # Shrinking in steps limits the input that is read for one page of output.
        blocks = max(1, needed, sum(table.blocks for table in inputs) // _FAN_IN)
        self.merges.append(Merge(inputs, self._new_table(blocks)))

    def _continue(
        self, store: KeyValue, merge: Merge, pages: int, retained: Retained, hidden: PendingSet
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a merge's next `pages` pages. After the last, retire its inputs."""
        start, merge.page = merge.page, min(merge.output.pages, merge.page + pages)
        for page in range(start, merge.page):
            parts = [table.read_overlap(store, merge.output, page) for table in merge.inputs]
            entries = retained.select(sorted_unique(np.concatenate(parts)))
            if merge.drops_hidden:
                entries = entries.compress(~hidden.mask(offsets_of(entries)), axis=0)
            merge.output = merge.output.including(entries)
            yield from merge.output.encode(page, entries)
        if merge.page == merge.output.pages:
            self.merges.remove(merge)
            self.tables.append(merge.output)
            self.obsolete += [(table, 0) for table in merge.inputs]

    def _new_table(self, blocks: int) -> Table:
        self.last_number += 1
        return Table(self.last_number, blocks)


def _blocks_for(entries: int) -> int:
    return -(-entries // id_table.BLOCK_ENTRIES)
