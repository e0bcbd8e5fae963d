"""The prefetcher: loads events shortly before they are due, so that firing them needs no disk read.

It is only an optimization. An event that it missed is read when a group needs it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from chronosdb.node.partition.index.lookup import EVENTS_MAX
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.resources import PageBuffer
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.page import streaks
from chronosdb.node.partition.stored.reader import Slice, count_of
from chronosdb.node.partition.views.timers import Timers
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.wal import WalError

#: One read covers up to `_SPAN_MS` of due times, and begins `_LEAD_MS` before the first of them.
#: The span ends at a multiple of `_SPAN_MS`, as the wheel's slots do, so that those need no
#: filtering.
_LEAD_MS: Final = 2000
_SPAN_MS: Final = 1024
#: A page is kept this long after its last event was due.
_KEEP_MS: Final = 250
#: The checks of all partitions share turns at this interval.
_TICK_MS: Final = 100
#: The interval for checks after commits. It can be longer, because new events are cached anyway.
_COMMIT_TICK_MS: Final = 500
#: The pause between reads.
_PAUSE_MS: Final = 5
#: A reading thread competes with deliveries for the interpreter, so reads are as short as they can
#: be while each index file still yields enough events to be worth opening.
_EVENTS_MIN: Final = 1024
_EVENTS_PER_FILE: Final = 128
#: Up to this many events are not worth a read if their records are cached.
_FEW: Final = 256


class Prefetcher:
    """Holds the events of one partition that are due next."""

    def __init__(
        self,
        clock: Clock,
        agenda: Agenda,
        timers: Timers,
        fetcher: Fetcher,
        *,
        is_wanted: Callable[[], bool],
        spawn: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        """Create a prefetcher that reads only while `is_wanted()` reports a caught-up consumer."""
        self._clock = clock
        self._agenda = agenda
        self._timers = timers
        self._fetcher = fetcher
        self._is_wanted = is_wanted
        self._spawn = spawn
        #: Invariant: in (due time, offset) order.
        self._buffer = PageBuffer(fetcher.resources)
        #: Events due before this have been dealt with.
        self._until_ms = 0
        #: Whether `wake` has nothing to add: a check is imminent, a read is running, or it is closed.
        self._is_awake = False
        #: Whether a check is scheduled that no commit could make necessary any sooner.
        self._is_notified = False

    def committed(self) -> None:
        """Check within half a second what is due next, because the timers may have changed."""
        if not (self._is_notified or self._is_awake):
            self._is_notified = True
            self._agenda.after(1, self._check, _COMMIT_TICK_MS)

    def wake(self) -> None:
        """Check soon what is due next. Call this when the groups have changed."""
        if not self._is_awake:
            self._is_awake = True
            self._agenda.after(1, self._check, _TICK_MS)

    def close(self) -> None:
        """Stop prefetching, and free the events."""
        self._is_awake = True
        self._agenda.cancel(self._check)
        self._buffer.clear()

    def slices(self, due: Due) -> list[Slice]:
        """Return the requested events, stopping at the first that is not prefetched or cached."""
        cached = self._fetcher.cached
        offsets = due.offsets.tolist()
        if not self._buffer.pages:
            return cached.slices(offsets)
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

    def _check(self) -> None:
        """Drop outdated events, and start a read if events that are due soon are not in memory.

        Otherwise schedule the next check, if there are timers and a reader that wants them.
        """
        now_ms = self._clock.now_ms()
        cached = self._fetcher.cached
        self._is_notified = False
        self._drop_outdated(now_ms)
        next_ms = self._timers.next_wakeup_ms() if self._is_wanted() else None
        start_ms = None if next_ms is None else max(next_ms, self._until_ms, now_ms)
        while start_ms is not None and start_ms - _LEAD_MS <= now_ms and (limit := self._limit()):
            self._until_ms = start_ms - start_ms % _SPAN_MS + _SPAN_MS
            due = self._timers.upcoming(start_ms, self._until_ms, limit)
            if due.size > _FEW or not cached.has_all(due.offsets.tolist()):
                self._is_awake = True
                self._agenda.cancel(self._check)
                self._spawn(partial(self._load, due, start_ms, limit))
                return
            start_ms = self._until_ms
        self._is_awake = False
        if self._buffer.pages:
            self.wake()
        elif start_ms is not None:
            self._is_notified = start_ms == self._until_ms
            self._agenda.after(start_ms - _LEAD_MS - now_ms, self._check, _TICK_MS)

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

    async def _load(self, due: Due, start_ms: int, limit: int) -> None:
        """Read up to `limit` of the `due` events into the buffer, the earliest first.

        If some are left over, `_until_ms` moves back so that the next read continues with them.
        """
        fetcher = self._fetcher
        nbytes = min(limit, due.size) * fetcher.event_bytes
        # The delivery that needs an unreadable event reports it.
        with suppress(WalError), fetcher.resources.reserve(nbytes) as granted:
            due = await fetcher.in_thread(due.ordered)
            pages = await fetcher.pages(due.offsets[:limit], granted)
            count = self._buffer.extend(pages, due, due.offsets)
            if count < due.size or count == limit:
                self._until_ms = max(start_ms + 1, int(due.due_ms[count - 1]))
        self._agenda.after(_PAUSE_MS, self._check)
