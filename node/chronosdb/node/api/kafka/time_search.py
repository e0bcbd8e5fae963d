"""Finds fired events by the timestamps that Kafka consumers see.

Producers choose the timestamps, so these are in no order, and the log has no index of them. A
timestamp is rarely much later than the firing, though. A search therefore begins shortly before the
events that fired at the wanted time, and skips the blocks whose highest timestamp it knows to be lower.
"""

from collections.abc import Iterator
from typing import Final, TypeAlias

import trio

from chronosdb.node.api.kafka.fired_log import FiredEvents, FiredLog
from chronosdb.wire.kafka_headers import TIMESTAMP, is_timestamp
from chronosdb.wire.meta import decode_meta

#: A search allows for producers' clocks by beginning this much earlier, in time and in positions.
_SKEW_MS: Final = 1000
_SKEW_POSITIONS: Final = 65_536
_BLOCK: Final = 8192
_READ_BYTES: Final = 512 * 1024
#: The events between two turns of the event loop.
_STEP: Final = 512

#: A position and its timestamp.
Found: TypeAlias = tuple[int, int]


class TimeSearch:
    """One search of a partition. Raises ChronosError."""

    def __init__(self, log: FiredLog, now_ms: int) -> None:
        self._log = log
        self._now_ms = now_ms
        self._start, self._end, _ = log.positions
        #: No timestamp in a block exceeds its entry. Events only ever leave a complete block.
        self._maxima = {} if log.uses_fire_time else log.maxima
        for block in [block for block in self._maxima if block < self._start // _BLOCK]:
            del self._maxima[block]

    async def first_since(self, time_ms: int) -> Found | None:
        """Find the first event whose timestamp is at least `time_ms`."""
        return await self._scan(await self._beginning(time_ms), time_ms, highest=False)

    async def newest(self) -> Found | None:
        """Find the first event that has the highest timestamp."""
        recent = await self._scan(self._end - _BLOCK, 0, highest=True)
        time_ms = 0 if recent is None else recent[1]
        return await self._scan(await self._beginning(time_ms), time_ms, highest=True)

    async def _beginning(self, time_ms: int) -> int:
        if self._log.uses_fire_time:
            return await self._log.fired_since(time_ms)
        position = await self._log.fired_since(time_ms - _SKEW_MS) - _SKEW_POSITIONS
        return position - position % _BLOCK

    async def _scan(self, position: int, time_ms: int, *, highest: bool) -> Found | None:
        """Find the first timestamp of at least `time_ms` from `position` on, or the `highest`."""
        found = None
        position = max(position, self._start)
        while position < self._end:
            block = position // _BLOCK
            stop = (block + 1) * _BLOCK
            if self._maxima.get(block, time_ms) < time_ms:
                position = stop
                continue
            is_whole = position == max(stop - _BLOCK, self._start) and stop <= self._end
            stamps, position = await self._read(position, min(stop, self._end))
            if is_whole:
                self._maxima[block] = max((stamp for _, stamp in stamps), default=-1)
            for at, stamp in stamps:
                if stamp >= time_ms:
                    if not highest:
                        return at, stamp
                    found = (at, stamp)
                    time_ms = stamp + 1
        return found

    async def _read(self, position: int, stop: int) -> tuple[list[Found], int]:
        """Return the timestamps in a range, and the position at which the next event may be."""
        stamps: list[Found] = []
        while position < stop:
            events = await self._log.read(position, _READ_BYTES, self._now_ms)
            for at, stamp in _timestamps(events):
                if at >= stop:
                    return stamps, at
                if len(stamps) % _STEP == 0:
                    await trio.lowlevel.checkpoint()
                stamps.append((at, stamp))
            position += events.size
        return stamps, position


def _timestamps(events: FiredEvents) -> Iterator[Found]:
    for part in events.by_fire_time():
        for first, batch, rows in part.runs:
            for at, row in enumerate(rows, first):
                if part.fire_times:
                    yield part.start + at, part.fire_times[0][1]
                else:
                    own = decode_meta(batch.meta(row)).get(TIMESTAMP)
                    yield part.start + at, own if is_timestamp(own) else max(0, part.due_ms[at])
