"""The event loop's access to stored events: from the cache at once, from disk in a worker thread."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from copy import copy
from functools import cached_property, partial
from itertools import chain, islice
from typing import Final

import numpy as np
import trio

from chronosdb.node.partition.index.lookup import EVENTS_MAX, Lookup
from chronosdb.node.partition.reading.key_search import find_key
from chronosdb.node.partition.reading.old_search import OldSearch
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.stored.due import Due, Int64s
from chronosdb.node.partition.stored.erased import hide_in_pages, hide_in_slices
from chronosdb.node.partition.stored.firing import Firing, search, take_nearby
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import CachedRecords, EventReader, Slice
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.runtime.disk.loop_reads import read_retrying
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.sched import ALL_VISIBLE, Visible

#: The size of one read on behalf of a request.
READ_BYTES: Final = 4 * 1024 * 1024
#: A delivery's read of this many events belongs to a backlog.
_BACKLOG_EVENTS: Final = 256
#: Such a read is a *scan* if it picks this many scattered events from the log, without the index.
_SCAN_EVENTS: Final = 64
#: One step of heavy work picks at most this many runs of events from the log's unindexed end.
_STEP_RUNS: Final = 1024


class Fetcher:
    """Reads one partition's events, and hides the contents of erased ones.

    Only `cached`, `reader` and `read_pages` do not hide them. The async methods raise OutOfRange if the first
    event is not stored, CorruptRecord if it is corrupt, and LogClosed after the partition has
    stopped.
    """

    def __init__(
        self, env: Environment, log_id: bytes, state: PartitionState, resources: ReadResources
    ) -> None:
        self._threads = env.threads
        self._heavy = env.heavy
        self._state = state
        self._lookup = Lookup(state.index)
        self._old = OldSearch(state)
        self._closed = False
        self._is_bulk = False
        #: False if the last read of a backlog was no scan.
        self._may_scan = True
        self.resources = resources
        self.cached = CachedRecords(resources.cache, log_id)

    @cached_property
    def bulk(self) -> Fetcher:
        """The same events for heavy work: each read is one of its steps, and is not cached."""
        bulk = copy(self)
        bulk._is_bulk = True  # noqa: SLF001 - of this class
        return bulk

    @property
    def event_bytes(self) -> int:
        """The estimated size of one event in bytes, based on the last read."""
        return self._lookup.event_bytes

    @property
    def index_files(self) -> int:
        """The number of index files; a read of scattered offsets may have to open all of them."""
        return len(self._state.index.files)

    @property
    def compacted_end(self) -> int:
        """The position below which compaction has left gaps."""
        return self._state.kept.end

    @property
    def visible(self) -> Visible:
        """The positions that no split has hidden."""
        return self._state.hidden.visible

    def close(self) -> None:
        """Stop caching log records and keys, because this node no longer leads the partition."""
        self._closed = True
        self._state.keys.drop_filter()

    def reader(self, *, skip_lost: bool = False) -> EventReader:
        """Return a new blocking reader of the log's records."""
        state = self._state
        log = state.index.log
        carried = state.carried
        return EventReader(log, carried, self.cached, skip_lost=skip_lost, kept=state.kept)

    async def in_thread[T](self, read: Callable[[], T]) -> T:
        """Run a blocking read in one of the threads that reads may use."""
        try:
            async with (
                self._heavy.step() if self._is_bulk else nullcontext(),
                self.resources.threads,
            ):
                return await self._threads.run(read)
        finally:
            if self._state.index.missed:
                self._state.index.on_change()

    async def pages(
        self, offsets: Int64s, nbytes: int = READ_BYTES, reader: EventReader | None = None
    ) -> list[Page]:
        """Read the events at `offsets` in order, stopping after about `nbytes` bytes.

        Return them in batches. At least one event is read. The log records that were read are
        cached, unless the caller passes its own `reader`.
        """
        used = reader or self.reader()
        if self._is_bulk:
            nbytes = min(nbytes, STEP_BYTES)
            offsets = self._one_step(offsets[:EVENTS_MAX])

        def read() -> list[Page]:
            return self._lookup.read(used, offsets, nbytes)

        pages = await self.in_thread(read)
        if reader is None:
            self._keep(used)
        return self._shown(offsets, pages)

    def _one_step(self, offsets: Int64s) -> Int64s:
        """Return the first of these offsets, so that few must be picked from the log one by one."""
        if len(offsets) <= _STEP_RUNS:
            return offsets
        files = self._state.index.files
        is_unindexed = offsets >= (files[-1].header.stop_offset if files else 0)
        starts = np.flatnonzero(is_unindexed[1:] & (np.diff(offsets) != 1))
        return offsets[: starts[_STEP_RUNS] + 1] if len(starts) > _STEP_RUNS else offsets

    async def at_positions(
        self,
        runs: Sequence[Run],
        nbytes: int,
        *,
        skip_lost: bool = False,
        only: Visible = ALL_VISIBLE,
    ) -> tuple[Due, list[Page]]:
        """Read about `nbytes` bytes of events and due times from ranges of delivery positions.

        Positions that are not in `only` are left out. The first one must be in it.
        """
        reader = self.reader(skip_lost=skip_lost)

        def read() -> tuple[Due, list[Page]]:
            wanted = max(1, nbytes // self.event_bytes)
            if only.end:
                spread = sum(stop - start for start, stop in runs) / only.total(runs)
                due = reader.fired(runs, wanted * spread)
                due = due.where(only.rows(runs, due.size))
            else:
                due = reader.fired(runs, wanted)
            return due, self._lookup.read(reader, due.offsets, nbytes)

        is_backlog = only.total(runs) >= _BACKLOG_EVENTS
        is_scan = is_backlog and self._may_scan and self._state.index.unindexed_bytes > STEP_BYTES
        async with self.resources.scanning if is_scan else nullcontext():
            scanned = self._lookup.scanned
            due, pages = await self.in_thread(read)
        if is_backlog:
            self._may_scan = self._lookup.scanned - scanned >= _SCAN_EVENTS
        self._keep(reader)
        return due, self._shown(due.offsets, pages)

    def shown(self, offsets: Int64s, slices: list[Slice]) -> list[Slice]:
        """Hide the contents of erased events in `slices`, which were found in memory."""
        erased = self._state.erasures.offsets
        return hide_in_slices(erased, offsets, slices) if erased else slices

    def _shown(self, offsets: Int64s, pages: list[Page]) -> list[Page]:
        erased = self._state.erasures.offsets
        return hide_in_pages(erased, offsets, pages) if erased else pages

    async def one(self, offset: int) -> Slice:
        """Read one event."""
        if self._state.may_show(offset) and (cached := self.cached.event(offset)):
            return cached
        [page] = await self.pages(np.array([offset], np.int64))
        return Slice(page, 0, 1)

    async def firing(self, offset: int, end: int) -> Firing | None:
        """Find where an event fired, below position `end`. Return None if that record is deleted."""
        stored, row, _ = await self.one(offset)
        moved_ms = await read_retrying(self._state.timers.due_of, offset)
        published_ms = stored.published_at(row)
        due_ms = stored.batch.due[row] if moved_ms is None else moved_ms
        times = self._state.times
        find = partial(
            search, self._state.index.log, times, offset, published_ms=published_ms, end=end
        )
        published_ms = times.to_clock(published_ms)
        steps = find(due_ms=due_ms)
        if due_ms > published_ms and not self._state.dedup.is_reserved(offset):
            # It may have been moved to an earlier time, which is forgotten with its id.
            steps = chain(steps, find(due_ms=published_ms))
        while done := await self.in_thread(lambda: list(islice(steps, 1))):
            if done[0] is not None:
                return done[0]
        return None

    async def firings(self, offsets: Iterable[int], end: int) -> dict[int, Firing]:
        """Do as `firing` for many events. Those that fired close together share one search."""
        wanted = set(offsets)
        found: dict[int, Firing] = {}
        for offset in sorted(wanted):
            if offset not in wanted:
                continue
            wanted.remove(offset)
            if (firing := await self.firing(offset, end)) is None:
                continue
            found[offset] = firing
            if wanted:
                fires = self.reader().fires(firing.position, end)
                found |= await self.in_thread(partial(take_nearby, fires, wanted))
        return found

    def read_pages(self, offsets: Int64s) -> list[Page]:
        """Do as `pages` in the caller's thread, without hiding erased events."""
        return self._lookup.read(self.reader(), offsets, READ_BYTES)

    async def give_way(self) -> None:
        """Let other tasks run. For heavy work, also wait for the turn of its next step."""
        if self._is_bulk:
            await self._heavy.give_way()
        else:
            await trio.lowlevel.checkpoint()

    async def visit(self, offsets: Int64s, visitor: Callable[[int, Page], None]) -> None:
        """Read the events at `offsets`, calling `visitor(start index, batch)` for each batch."""
        at = 0
        while at < len(offsets):
            for page in await self.pages(offsets[at:]):
                visitor(at, page)
                at += page.batch.count
                await self.give_way()

    async def with_key(self, key: bytes, first_offset: int = 0) -> Due | None:
        """List the events from `first_offset` on that may have `key`; None until it is indexed.

        The result has at most `FOUND_MAX` offsets, in order, with the due times that the events were
        published with. It includes deleted events, and now and then one with another key.
        """
        keys = self._state.keys
        found = await find_key(self._state, self.in_thread, key, first_offset)
        is_vain = found is not None and not found.size
        if is_vain and keys.filter is None and not (self._closed or self._is_bulk):
            keys.wants_filter = True
            self._state.index.on_change()
        return found

    def lacks_key(self, key: bytes | None) -> bool:
        """Tell whether it is known without a read that no event has `key`. None matches all."""
        return key is not None and self._state.keys.lacks(key)

    def old_offsets(self, ids: Sequence[bytes]) -> list[list[int]]:
        """Return each id's unfinished events from before the dedup window, the latest first.

        Some from within the window may be included. Call this in an attempt; see `loop_reads`.
        """
        return self._old.find(ids, self.bulk.in_thread)

    def _keep(self, reader: EventReader) -> None:
        """Cache the log records that `reader` read last, since the next read often needs them."""
        if not (self._closed or self._is_bulk):
            for record, nbytes in reader.recent:
                self.cached.remember(record, nbytes)
