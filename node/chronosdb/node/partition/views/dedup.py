"""The dedup index, which maps message ids to offsets.

An id is *reserved* for the dedup window after its publish, measured in log time, and for as long as
its event is pending. It stays *known* for the window after the event fired or was cancelled
(`endings.py`). `Staging.is_duplicate` says what either means for a publish.

Ids applied since the last checkpoint are in memory; older ones are in tables (`id_table.py`,
`id_catalog.py`). If an id was reused, its highest offset counts.
Client-generated ids ascend, so ids above the highest saved one skip the tables.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Final, NamedTuple

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.endings import Endings
from chronosdb.node.partition.views.id_catalog import Catalog, Retained
from chronosdb.node.partition.views.id_table import (
    NO_FILTER,
    Table,
    Words,
    entries_of,
    search,
)
from chronosdb.node.runtime.disk.loop_reads import once
from chronosdb.sched import CorruptStateError, PendingSet
from chronosdb.wal import KeyValue, Record

#: The key of the catalog, and the prefix of the tables' keys.
_TABLES: Final = b"ids:"
_ENDINGS: Final = b"ended:"
_LINGERING: Final = b"lingers:"
#: Ids hashed per call, which holds the GIL for about half a millisecond.
_HASH_BATCH: Final = 4096
#: Ids searched at a time. Each that is found may hold a block of 4.5 KiB in memory meanwhile.
_SEARCH_BATCH: Final = 4096

_decode_catalog: Final = msgspec.msgpack.Decoder(Catalog).decode


class _Saved(NamedTuple):
    """The dedup index as of one checkpoint."""

    catalog: Catalog
    retained: Retained
    filters: dict[Table, Words]


class DedupIndex(View):
    """The message ids of one partition."""

    def __init__(
        self,
        store: KeyValue,
        pending: Callable[[], PendingSet],
        reserve: Callable[[Sequence[int]], int] = len,
        is_stored: Callable[[int], bool] = lambda _: True,
        moved: Callable[[], PendingSet] = PendingSet,
    ) -> None:
        """Create an empty index.

        `pending` returns the offsets of the pending events. `reserve` takes the sizes of the Bloom
        filters, and returns how many of them may be in memory. `is_stored` tells whether the log
        still holds the event at an offset. `moved` returns the offsets that a split has moved away.
        """
        self.endings = Endings(store.namespaced(_ENDINGS))
        #: The firings of a longer window, which only lookups use; see `PartitionState.known_from`.
        self.lingering = Endings(store.namespaced(_LINGERING))
        self._is_stored = is_stored
        self._tables = store.namespaced(_TABLES)
        self._pending = pending
        self._moved = moved
        self._reserve = reserve
        self.clear()

    def clear(self) -> None:
        self.endings.clear()
        self.lingering.clear()
        #: Applied since the last checkpoint began.
        self._fresh: dict[bytes, int] = {}
        #: Being written by the running checkpoint; dropped once they are in the store.
        self._writing: dict[bytes, int] = {}
        #: Invariant: no id in `_fresh` or `_writing` is above it.
        self._highest_unsaved = b""
        #: Lookups use `_saved`, while the checkpoint thread builds `_next`.
        self._saved = self._next = _Saved(Catalog(), Retained(0, PendingSet()), {})
        #: Events below this offset are outside the window.
        self.floor = 0
        #: The keys of the endings that the running checkpoint deletes.
        self._passed_spans: list[bytes] = []

    def load(self, _lsn: int, /) -> None:
        """Load the last checkpoint, whose pending events must be loaded already."""
        self.endings.load()
        self.lingering.load()
        catalog = _decode_catalog(self._tables.get(b"") or b"")
        if catalog.legacy is not None:
            raise CorruptStateError("an earlier version has not finished converting its ids")
        self._next = _Saved(catalog, self._retained(catalog.retained_from), {})
        self.load_filters()
        self._saved = self._next

    @property
    def unsaved(self) -> int:
        """The number of message ids that no finished checkpoint has saved yet."""
        return len(self._fresh) + len(self._writing)

    @property
    def has_hidden(self) -> bool:
        """Whether the tables may hold ids that a split has hidden. Each checkpoint drops some."""
        return self._saved.catalog.has_hidden(self._moved())

    @property
    def has_garbage(self) -> bool:
        """Whether the store holds replaced tables. Each checkpoint deletes some."""
        return bool(self._saved.catalog.obsolete)

    def compact(self) -> None:
        """Have the store free the space of deleted tables now. Does blocking I/O."""
        self._tables.compact(b"\0", b"\xff")

    def add(self, offsets: Mapping[bytes, int]) -> None:
        """Add new events to the dedup index, given a map from message id to offset."""
        self._fresh.update(offsets)
        if offsets and (highest := max(offsets)) > self._highest_unsaved:
            self._highest_unsaved = highest

    def add_fired(self, offsets: Int64s, record: Record) -> None:
        """Note the events that a record fires."""
        self.endings.add(offsets, record)
        self.lingering.add(offsets, record)

    @property
    def span_end_ms(self) -> int:
        """FIRE records before this time may be added as one, with the last of them."""
        return min(self.endings.span_end_ms, self.lingering.span_end_ms)

    def find_lingering(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Look up ids that `find` no longer knows, but whose jobs may have ended lately."""
        if not ids or self.lingering.window_lsn >= self.endings.window_lsn:
            return {}
        found = self._newest(ids).items()
        return {i: at for i, at in found if at in self.lingering and self._is_stored(at)}

    def find(self, ids: Sequence[bytes]) -> list[int | None] | None:
        """Look up the offset of each known id. Return None instead of a list if all are new."""
        found = self._newest(ids)
        return [self._inside(found.get(i)) for i in ids] if found else None

    def last(self, message_id: bytes) -> int | None:
        """Return the offset of the last event with this id, even outside the dedup window.

        An expired id can still be found until a checkpoint drops it.
        """
        offset = self._newest([message_id]).get(message_id)
        if offset is None or offset in self._moved():
            return None
        return offset if self._is_stored(offset) else None

    def is_reserved(self, offset: int) -> bool:
        """Tell whether the event at `offset` is pending, or was published inside the window."""
        return offset >= self.floor or offset in self._pending()

    def is_known(self, offset: int) -> bool:
        """Tell whether the event at `offset` is reserved, or has ended inside the window."""
        return self._inside(offset) is not None

    def restore(self, offsets: Mapping[bytes, int]) -> None:
        """Add the ids of carried events that have ended, except those that were reused since."""
        newest = self._newest(list(offsets))
        self.add({i: offset for i, offset in offsets.items() if offset > newest.get(i, -1)})

    def begin_checkpoint(self, cut: Cut) -> Changes:
        """Capture the new ids, and drop the expired ones.

        Iterating does blocking I/O. Call `load_filters` after the write, before `end_checkpoint`.
        """
        assert not self._writing
        self._writing, self._fresh = self._fresh, {}
        catalog = _decode_catalog(msgspec.msgpack.encode(self._saved.catalog))
        catalog.highest_id = max(catalog.highest_id, self._highest_unsaved)
        spans: list[tuple[bytes, bytes]] = []
        self._passed_spans = []
        # An old event that has no entry yet may end before it gets one.
        lingering_lsn = 0 if cut.keeps_ids else min(cut.window_lsn, self.lingering.window_lsn)
        for prefix, (rows, passed) in (
            (_ENDINGS, self.endings.begin_checkpoint(cut.window_lsn)),
            (_LINGERING, self.lingering.begin_checkpoint(lingering_lsn)),
        ):
            spans += ((prefix + key, value) for key, value in rows)
            self._passed_spans += map(prefix.__add__, passed)
        start = max(cut.expired_offset, catalog.retained_from)
        retained = self._retained(catalog.retained_from if cut.keeps_ids else start)
        if cut.keeps_ids:
            retained.older.add_all(self._saved.retained.older)
        self._next = _Saved(catalog, retained, {})
        puts = chain(self._rows(self._moved()), spans)
        return Changes(puts, self._garbage())

    def _garbage(self) -> Iterator[bytes]:
        """Yield the keys that earlier checkpoints have replaced. Does blocking I/O."""
        catalog = self._saved.catalog
        yield from map(_TABLES.__add__, catalog.garbage())
        yield from self._passed_spans

    def load_filters(self) -> None:
        """Read the filters that the written checkpoint needs. Does blocking I/O, in any thread."""
        # Every filter saves one read per lookup, so the smallest are worth the most.
        tables = sorted(self._next.catalog.readable(), key=lambda table: table.blocks)
        filters = self._next.filters
        filters.update(dict.fromkeys(tables, NO_FILTER))
        for table in tables[: self._reserve([table.filter_bytes for table in tables])]:
            words = self._saved.filters.get(table, NO_FILTER)
            filters[table] = table.read_filter(self._tables) if words is NO_FILTER else words

    def end_checkpoint(self) -> None:
        """Switch to the checkpoint's tables, and free the ids that it has saved."""
        self._saved = self._next
        self._writing = {}

    def _retained(self, start: int) -> Retained:
        """Return the events whose ids are kept: all from `start` on, and pending or recent ones."""
        older = self.endings.below(start)
        older.add_all(self.lingering.below(start))
        older.add_all(self._pending().between(0, start))
        return Retained(start, older)

    def _rows(self, hidden: PendingSet) -> Iterator[tuple[bytes, bytes]]:
        """Yield the running checkpoint's rows: new and merged tables, then the catalog.

        This runs in the checkpoint's thread.
        """
        catalog, retained, _ = self._next
        parts = [entries_of((), ())]
        ids = iter(self._writing)
        offsets = iter(self._writing.values())
        while some := list(islice(ids, _HASH_BATCH)):
            parts.append(entries_of(some, islice(offsets, len(some))))
        for key, value in catalog.advance(self._tables, np.concatenate(parts), retained, hidden):
            yield _TABLES + key, value
        yield _TABLES, msgspec.msgpack.encode(catalog)

    def _newest(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return the latest offset of each id that the index holds, in memory or in its tables."""
        lowest = min(ids) if ids else b""
        found = self._find_saved(ids) if lowest <= self._saved.catalog.highest_id else {}
        if lowest <= self._highest_unsaved:
            for unsaved in (self._writing, self._fresh):
                if unsaved and not unsaved.keys().isdisjoint(ids):
                    found.update({i: unsaved[i] for i in ids if i in unsaved})
        return found

    def _find_saved(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Look up ids in the saved tables, and leave out those that have expired."""
        _, retained, filters = self._saved
        if len(ids) <= _SEARCH_BATCH:
            found = search(self._tables, filters.items(), ids)
        else:
            found = {}
            for at in range(0, len(ids), _SEARCH_BATCH):
                some = tuple(ids[at : at + _SEARCH_BATCH])
                find = partial(search, self._tables, filters.items(), some)
                found |= once((self, tuple(filters), some), find)
        return found and {i: offset for i, offset in found.items() if retained.has(offset)}

    def _inside(self, offset: int | None) -> int | None:
        """Return `offset` if the id of its event is still known, and otherwise None."""
        if offset is None or offset in self._moved():
            return None
        if self.is_reserved(offset):
            return offset
        return offset if offset in self.endings and self._is_stored(offset) else None
