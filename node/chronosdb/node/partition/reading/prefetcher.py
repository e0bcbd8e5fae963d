"""The prefetcher: loads events shortly before they are due, so that firing them needs no disk read.

It is only an optimization. An event that it missed is read when a group needs it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from chronosdb.node.partition.index.lookup import EVENTS_MAX
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.resources import PageBuffer
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.page import streaks
from chronosdb.node.partition.stored.reader import Slice, count_of
from chronosdb.node.partition.views.timers import Timers
from chronosdb.node.runtime.clock import Clock, Signal
from chronosdb.wal import WalError

#: One read covers up to `_SPAN_MS` of due times, and begins `_LEAD_MS` before the first of them.
_LEAD_MS: Final = 2000
_SPAN_MS: Final = 1000
#: A page is kept this long after its last event was due.
_KEEP_MS: Final = 250
#: Pauses when there is nothing to read, and between reads.
_IDLE_S: Final = 0.1
_PAUSE_S: Final = 0.005
#: A reading thread competes with deliveries for the interpreter, so reads are as short as they can
#: be while each index file still yields enough events to be worth opening.
_EVENTS_MIN: Final = 1024
_EVENTS_PER_FILE: Final = 128
#: Up to this many events are not worth a read if their records are cached.
_FEW: Final = 256


class Prefetcher:
    """Holds the events of one partition that are due next."""

    def __init__(
        self, clock: Clock, timers: Timers, fetcher: Fetcher, is_wanted: Callable[[], bool]
    ) -> None:
        """Create a prefetcher that reads only while `is_wanted()` reports a caught-up consumer."""
        self._clock = clock
        self._timers = timers
        self._fetcher = fetcher
        self._is_wanted = is_wanted
        #: Invariant: in (due time, offset) order.
        self._buffer = PageBuffer(fetcher.resources)
        #: Events due before this have been dealt with.
        self._until_ms = 0
        self._wake = Signal()
        #: Call this when the timers or the groups have changed.
        self.wake = self._wake.set

    def slices(self, due: Due) -> list[Slice]:
        """Return the requested events, stopping at the first that is not prefetched or cached."""
        cached, offsets = self._fetcher.cached, due.offsets.tolist()
        first = (due.due_ms[0], offsets[0])
        later = (p for p in self._buffer.pages if (p.due.due_ms[-1], p.keys[-1]) >= first)
        if (held := next(later, None)) is None:
            return cached.slices(offsets)
        rows = held.rows(due.offsets).tolist()
        found: list[Slice] = []
        for start, stop in streaks(rows):
            if rows[start] >= 0:
                found.append(Slice(held.page, rows[start], rows[stop - 1] + 1))
                continue
            others = cached.slices(offsets[start:stop])
            found += others
            if count_of(others) < stop - start:
                break
        return found

    async def run(self) -> None:
        """Prefetch until cancelled."""
        try:
            while True:
                now_ms = self._clock.now_ms()
                self._drop_outdated(now_ms)
                next_ms = self._timers.next_wakeup_ms() if self._is_wanted() else None
                start_ms = None if next_ms is None else max(next_ms, self._until_ms) - _LEAD_MS
                if start_ms is not None and start_ms <= now_ms and (limit := self._limit()):
                    await self._load(max(now_ms, start_ms + _LEAD_MS), limit)
                    await trio.sleep(_PAUSE_S)
                    continue
                if not self._buffer.pages:
                    await self._clock.wait(self._wake, start_ms)
                await trio.sleep(_IDLE_S)
        finally:
            self._buffer.clear()

    def _drop_outdated(self, now_ms: int) -> None:
        buffer = self._buffer
        if self._until_ms > now_ms + _LEAD_MS + _SPAN_MS:  # the clock was set back
            self._until_ms = 0
            buffer.clear()
        while buffer.pages and buffer.pages[0].due.due_ms[-1] < now_ms - _KEEP_MS:
            buffer.drop_first()

    def _limit(self) -> int:
        """Return how many events to read next; 0 if there is no memory for them."""
        fetcher = self._fetcher
        wanted = min(EVENTS_MAX, max(_EVENTS_MIN, _EVENTS_PER_FILE * fetcher.index_files))
        return min(wanted, fetcher.resources.share() // fetcher.event_bytes)

    async def _load(self, start_ms: int, limit: int) -> None:
        fetcher = self._fetcher
        self._until_ms = start_ms + _SPAN_MS
        due = self._timers.upcoming(start_ms, self._until_ms, limit)
        if due.size <= _FEW and all(map(fetcher.cached.event, due.offsets.tolist())):
            return
        nbytes = min(limit, due.size) * fetcher.event_bytes
        # The delivery that needs an unreadable event reports it.
        with suppress(WalError), fetcher.resources.reserve(nbytes) as granted:
            due = await fetcher.in_thread(due.ordered)
            pages = await fetcher.pages(due.offsets[:limit], granted)
            count = self._buffer.extend(pages, due, due.offsets)
            if count < due.size or count == limit:
                self._until_ms = max(start_ms + 1, int(due.due_ms[count - 1]))
