"""Reads a replay's events in order, in pages that fit the client's credit."""

from collections import deque
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.history import History
from chronosdb.node.partition.reading.fetcher import READ_BYTES
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.erased import rows_among
from chronosdb.node.partition.stored.page import COUNT_BYTES, Page, fitting
from chronosdb.wal import OutOfRange

_FRUGAL_BYTES: Final = 512 * 1024


class Selection(NamedTuple):
    """Events read for a replay, with the index of each in the list of requested offsets."""

    #: The events' indices in the requested offsets.
    chosen: Int64s
    events: Page


class ReplayReader:
    """Reads pages of one partition's events, optionally filtered by `key`. It skips erased ones."""

    def __init__(self, history: History, key: bytes | None) -> None:
        self._events = events = history.events
        self._erasures = history.state.erasures
        #: A replay has its own reader, so that it does not evict records that deliveries need.
        self._reader = events.reader()
        self._state = history.state
        self._key = key
        self._offsets = np.empty(0, np.int64)
        #: The indices of those that a split has not hidden. The first `_next` have been read.
        self._own = np.empty(0, np.int64)
        self._next = 0
        self._ready: deque[Selection] = deque()
        #: How many events of the first selection were returned already.
        self._taken = 0

    def want(self, offsets: Int64s) -> None:
        """Set the offsets to read next. All events requested earlier must have been returned."""
        assert not self._ready
        self._offsets = offsets
        self._own = np.flatnonzero(~self._state.hidden.offsets.mask(offsets))
        self._next = 0

    @property
    def is_done(self) -> bool:
        """Whether all wanted events have been returned."""
        return not self._ready and self._next == len(self._own)

    @property
    def nbytes(self) -> int:
        """The memory of the events and log records that are held."""
        records = sum(nbytes for _, nbytes in self._reader.recent)
        return records + sum(len(one.events.batch.blob) for one in self._ready)

    def page(self, max_bytes: int) -> Selection | None:
        """Return the next events that fit into `max_bytes`, at least one; None if none are read."""
        while self._ready:
            chosen, events = found = self._next_page(max_bytes)
            erased = self._erasures.offsets and rows_among(
                self._erasures.offsets, self._offsets[chosen]
            )
            if not erased:
                return found
            if rows := sorted(set(range(len(chosen))) - set(erased)):
                return Selection(chosen[rows], events.select(rows))
        return None

    def _next_page(self, max_bytes: int) -> Selection:
        chosen, events = self._ready[0]
        start = self._taken
        self._taken = stop = fitting(events.batch, start, len(chosen), max_bytes - COUNT_BYTES)
        if stop == len(chosen):
            self._ready.popleft()
            self._taken = 0
        return Selection(chosen[start:stop], events.part(start, stop))

    async def read(self, *, frugal: bool) -> None:
        """Read more of the wanted events. If `frugal`, read fewer, and keep no log records.

        Raises:
            OutOfRange: an event is not stored any more.
            CorruptRecord: an event is corrupt.
        """
        if self.is_done:  # The last events were erased.
            return
        nbytes = _FRUGAL_BYTES if frugal else READ_BYTES
        offsets = self._offsets[self._own[self._next :]]
        start_lsn = self._state.index.log.start_lsn
        try:
            pages = await self._events.pages(offsets, nbytes, self._reader)
        except OutOfRange:
            if not self._state.kept:
                raise
            if self._state.index.log.start_lsn == start_lsn:
                self._next += await self._events.in_thread(partial(self._count_removed, offsets))
            return
        if frugal:
            self._reader = self._events.reader()
        for page in pages:
            chosen = self._own[self._next : self._next + page.batch.count]
            self._next += page.batch.count
            if self._key is None:
                self._ready.append(Selection(chosen, page))
            elif rows := page.with_key(self._key):
                self._ready.append(Selection(chosen[rows], page.select(rows)))

    def _count_removed(self, offsets: Int64s) -> int:
        """Count the first `offsets` that compaction has removed, at least one. Does blocking I/O."""
        stored = (i for i, at in enumerate(offsets.tolist()) if i and self._state.is_stored(at))
        return next(stored, len(offsets))
