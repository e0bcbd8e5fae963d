"""Loads the events that one consumer group will receive next.

A group without a backlog is served from memory. A backlog is read from disk in the background, in
chunks that double in size as the group consumes them. An event to retry is read when its retry is
due.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import numpy as np

from chronosdb.node.partition.index.lookup import EVENTS_MAX
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.prefetcher import Prefetcher
from chronosdb.node.partition.reading.resources import PageBuffer
from chronosdb.node.partition.stored.delivery import Loaded, positions_of
from chronosdb.node.partition.stored.page import streaks
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.sched import Grant, Visible
from chronosdb.wal import WalError

#: The first window. A group that is fewer positions behind than this has no backlog.
_WINDOW_MIN: Final = 1024
#: If one delivery is spread over more cached records than this, reading ahead through the event
#: index is faster than using the cache.
_SCATTERED: Final = 64

#: Runs a read in a task, and has `find` called again afterwards.
Spawn = Callable[[Callable[[], Awaitable[None]]], None]


class GroupReader:
    """Reads ahead the events that one consumer group will receive next from one partition."""

    def __init__(
        self, fetcher: Fetcher, prefetcher: Prefetcher, spawn: Spawn, position: int
    ) -> None:
        self._fetcher = fetcher
        self._prefetcher = prefetcher
        self._spawn = spawn
        self.visible = fetcher.visible
        #: Invariant: each is in position order, and the backlog has no gaps.
        self._backlog = PageBuffer(fetcher.resources)
        self._retries = PageBuffer(fetcher.resources)
        #: Approximately the first position that has never been delivered.
        self._position = position
        #: Events in the last window of the backlog.
        self._window = 0
        self._reading = False
        #: The position at which the last read failed, and why.
        self._failure: tuple[int, WalError] | None = None
        #: Whether `find` has returned None, and is waiting for the running read to end.
        self.waiting = False

    def keeps_up(self, end: int) -> bool:
        """Tell whether the consumer group has little or no backlog.

        `end` is the delivery sequence number that follows the newest deliverable event.
        """
        return self.visible.count(self._position, end) < _WINDOW_MIN

    def release(self) -> None:
        """Free the events that were read ahead for this group."""
        if self._backlog.pages or self._retries.pages:
            self._backlog.clear()
            self._retries.clear()

    def find(self, grants: Sequence[Grant], end: int) -> Loaded | None:
        """Return the first events of a planned delivery, as many as are in memory.

        If none are, return None and read them from disk in the background. `grants` lists the
        events as spans of positions. Read-ahead stops at position `end`.

        Raises:
            WalError: the first event cannot be read.
        """
        first = grants[0]
        scattered = self._scattered(grants)
        buffer = self._retries if scattered else self._backlog
        found = (buffer.pages and _buffered(buffer, grants, self.visible)) or self._cached(grants)
        if not scattered:
            self._position = first.start
        if found is not None:
            if not scattered and (buffer.pages or len(found.slices) > _SCATTERED):
                self._read_ahead(end)
            found.slices = self._fetcher.shown(found.due.offsets, found.slices)
            return found
        failure, self._failure = self._failure, None
        if failure is not None and failure[0] == first.start:
            raise failure[1]
        self.waiting = True
        if not self._reading:
            buffer.clear()
            window = Grant(first.start, min(end, self.visible.after(first.start, _WINDOW_MIN)), 1)
            self._start(buffer, scattered or [window])
        return None

    def _scattered(self, grants: Sequence[Grant]) -> list[Grant]:
        """Return the grants to read by themselves, or none if the backlog's window serves them.

        Retries are not consecutive, and neither are the positions that a compaction has kept.
        """
        if grants[0].start < self._fetcher.compacted_end:
            return sorted(grant for grant in grants if grant.start >= grants[0].start)
        return [grant for grant in grants if grant.attempt > 1] if grants[0].attempt > 1 else []

    def _cached(self, grants: Sequence[Grant]) -> Loaded | None:
        """Return the first granted events, as far as they are cached or prefetched."""
        runs = [grant[:2] for grant in grants]
        due = self._fetcher.cached.fired(runs)
        if self.visible.end and min(runs)[0] < self.visible.end:
            due = due.where(self.visible.rows(runs, due.size))
        slices = self._prefetcher.slices(due) if len(due.offsets) else []
        return Loaded(due, slices) if slices else None

    def _read_ahead(self, end: int) -> None:
        """Start reading more of the group's backlog from disk if the buffer is running low."""
        pages = self._backlog.pages
        fetcher = self._fetcher
        visible = self.visible
        start = visible.first(int(pages[-1].keys[-1]) + 1) if pages else self._position
        if self._reading or self._failure or visible.count(start, end) < _WINDOW_MIN:
            return
        if visible.count(self._position, start) <= self._window and (
            fetcher.resources.share() >= fetcher.event_bytes
        ):
            size = min(EVENTS_MAX, max(_WINDOW_MIN, 2 * self._window))
            self._start(self._backlog, [Grant(start, min(end, visible.after(start, size)), 1)])

    def _start(self, buffer: PageBuffer, grants: Sequence[Grant]) -> None:
        self._reading = True
        self._spawn(lambda: self._read(buffer, grants))

    async def _read(self, buffer: PageBuffer, grants: Sequence[Grant]) -> None:
        """Read the granted events into `buffer`. An error is kept for `find` to raise."""
        fetcher = self._fetcher
        positions = positions_of(grants, self.visible)
        runs = [(grant.start, grant.stop) for grant in grants]
        try:
            with fetcher.resources.reserve(len(positions) * fetcher.event_bytes) as nbytes:
                due, pages = await fetcher.at_positions(
                    runs, nbytes, skip_lost=True, only=self.visible
                )
        except WalError as error:
            self._failure = (grants[0].start, error)
        else:
            count = buffer.extend(pages, due, positions)
            if buffer is self._backlog:
                self._window = count
        self._reading = self.waiting = False


def _buffered(buffer: PageBuffer, grants: Sequence[Grant], visible: Visible) -> Loaded | None:
    """Return the requested events from a read-ahead buffer, up to the first that is missing.

    Return None if there are none. Buffered batches that precede the requested events are freed.
    """
    while buffer.pages and buffer.pages[0].keys[-1] < grants[0].start:
        buffer.drop_first()
    if not buffer.pages:
        return None
    held = buffer.pages[0]
    rows = held.rows(positions_of(grants, visible))
    if len(missing := np.flatnonzero(rows < 0)):
        rows = rows[: missing[0]]
    if not (numbers := rows.tolist()):
        return None
    slices = [Slice(held.page, numbers[a], numbers[b - 1] + 1) for a, b in streaks(numbers)]
    return Loaded(held.due.where(rows), slices)
