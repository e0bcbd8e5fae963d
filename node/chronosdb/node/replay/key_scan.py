"""Lists the events of one key for a replay, from the key index instead of the whole log."""

from collections.abc import Callable
from functools import partial
from typing import Final, override

import numpy as np
from msgspec.structs import replace

from chronosdb.node.partition.history import History
from chronosdb.node.partition.reading.key_search import FOUND_MAX
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.replay.scans import UNBOUNDED, Rows, Scan, Span
from chronosdb.wire import messages as m

#: Positions and due times are looked up one event at a time. A key with more events is scanned for.
_LOOKUPS_MAX: Final = 20_000
_LOOKUPS_PER_TURN: Final = 256


class KeyScan(Scan):
    """Lists what the index knows of a key, and leaves the rest to a scan of the log."""

    def __init__(
        self,
        history: History,
        request: m.Replay,
        place: m.ReplayPlace,
        bounds: tuple[int, Span],
        scan_from: Callable[[m.ReplayPlace], Scan],
    ) -> None:
        """`bounds` are the end of the replay, in the unit of its order, and its range of times."""
        self._history = history
        self._request = request
        self._place = place
        self._stop, self._span = bounds
        self._scan_from = scan_from
        self._is_begun = False
        self._rest: Scan | None = None

    @override
    async def next(self) -> Rows | None:
        if not self._is_begun:
            self._is_begun = True
            if (found := await self._search()) is None:
                self._rest = self._scan_from(self._place)
            else:
                rows, reached = found
                if self._request.follow:
                    self._rest = self._scan_from(
                        replace(self._place, at=max(reached, self._place.at))
                    )
                if len(rows.offsets):
                    return rows
        return None if self._rest is None else await self._rest.next()

    async def _search(self) -> tuple[Rows, int] | None:
        """Return the key's events up to now, and where that is. None: the index cannot help."""
        history = self._history
        by = self._request.by
        key = self._request.key
        assert key is not None
        start_lsn = history.log.start_lsn
        end_offset = history.end_offset
        end_position = history.end_position
        is_in_offset_order = by not in {"fired", "scheduled"}
        found = await history.events.with_key(key, self._place.at if is_in_offset_order else 0)
        if found is None or found.size >= (FOUND_MAX if is_in_offset_order else _LOOKUPS_MAX):
            return None
        if is_in_offset_order:
            stop = min(self._stop, end_offset, await self._offset_at(self._span.end_ms))
            rows: Rows | None = Rows(found.offsets[found.offsets < stop])
        elif by == "fired":
            rows = await self._fired(found, stop := min(self._stop, end_position))
        else:
            rows = await self._scheduled(found)
            stop = 0
        # A scan reports what retention has deleted meanwhile.
        return None if rows is None or history.log.start_lsn != start_lsn else (rows, stop)

    async def _offset_at(self, time_ms: int) -> int:
        """Return the offset of the first event that was published at `time_ms` or later."""
        if time_ms == UNBOUNDED:
            return UNBOUNDED
        record = await self._history.events.in_thread(partial(self._history.since, time_ms))
        return UNBOUNDED if record is None else record.offset

    async def _fired(self, found: Due, stop: int) -> Rows:
        history = self._history
        rows = []
        for offset, due_ms in await self._current(found):
            if event_state(history.state.timers, offset) is EventState.FIRED:
                firing = await history.events.firing(offset, history.end_position)
                if firing is not None and self._place.at <= firing.position < stop:
                    rows.append((firing.position, firing.fired_ms, offset, due_ms))
        wanted = sorted(row for row in rows if self._span.start_ms <= row[1] < self._span.end_ms)
        positions, fired_ms, offsets, due = np.array(wanted, np.int64).reshape(-1, 4).T
        return Rows(offsets, due, positions, fired_ms)

    async def _scheduled(self, found: Due) -> Rows | None:
        history = self._history
        place = self._place
        end = await history.events.in_thread(partial(history.log.point, place.until))
        events = await self._current(found.where(found.offsets < end.offset))
        timers = history.state.timers
        # This order is that of the replay's cut, and the index knows only the present due times.
        if history.state.rescheduled_lsn > place.until and any(
            timers.due_of(offset) is not None for offset, _ in events
        ):
            return None
        wanted = sorted(
            (due_ms, offset)
            for offset, due_ms in events
            if (due_ms, offset) > (place.at, place.offset)
            and self._span.start_ms <= due_ms < self._span.end_ms
            and offset not in timers.cancelled
        )
        due, offsets = np.array(wanted, np.int64).reshape(-1, 2).T
        return Rows(offsets, due)

    async def _current(self, found: Due) -> list[tuple[int, int]]:
        """Return the offsets of the events that are still stored, with their latest due times."""
        state = self._history.state
        events = []
        for n, (offset, due_ms) in enumerate(
            zip(found.offsets.tolist(), found.due_ms.tolist(), strict=True)
        ):
            if n % _LOOKUPS_PER_TURN == 0:
                await self._history.events.give_way()
            if offset < self._history.end_offset and state.is_stored(offset):
                moved_ms = state.timers.due_of(offset)
                events.append((offset, due_ms if moved_ms is None else moved_ms))
        return events
