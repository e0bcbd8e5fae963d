"""Finds the FIRE record of an event by searching the log, because no index leads to it.

An event fires in the first write group after it is both stored and due, so its record is normally
the first one from that time on. A burst of events takes several records, in (due time, offset)
order, and is bisected. Only an event that was moved into the past needs a scan, from there to the
move.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.partition.stored.reader import Fired, first_since
from chronosdb.wal import Log, Record

_SCAN_STEP_BYTES: Final = 4 * 1024 * 1024
#: Reading this many further records costs about as much as a search.
_NEARBY_RECORDS: Final = 8


class Firing(NamedTuple):
    """The position that an event got when it fired, the time, and its due time then."""

    position: int
    fired_ms: int
    due_ms: int


def search(
    log: Log, times: LogTime, offset: int, *, due_ms: int, published_ms: int, end: int
) -> Iterator[Firing | None]:
    """Search the positions below `end` for an event. Each step does blocking I/O.

    Yield None between steps, and finally the result, unless retention has deleted the record.
    """
    earliest = None
    # The two differ if a clock that was ahead may have fired the event.
    for log_ms in dict.fromkeys((times.to_log(due_ms), times.before(due_ms))):
        earliest = first_since(log, max(log_ms, published_ms))
        if earliest is None:
            continue
        if log_ms < published_ms and offset >= max(log.start_offset, earliest.end.offset):
            earliest = log.at_offset(offset)  # Many records can share a millisecond.
        if found := _bisect(log, earliest.position, end, offset, due_ms):
            yield found
            return
    if earliest is not None:
        yield from _scan(log, earliest.lsn, offset, end)


def take_nearby(fires: Iterable[Fired], wanted: set[int]) -> dict[int, Firing]:
    """Look for events in consecutive records, for as long as that is cheaper than searching.

    Those that are found are removed from `wanted`, and returned by offset. This does blocking I/O.
    """
    found: dict[int, Firing] = {}
    for count, fired in enumerate(fires, 1):
        offsets = fired.due.offsets.tolist()
        if hits := wanted.intersection(offsets):
            wanted -= hits
            for row, offset in enumerate(offsets):
                if offset in hits:
                    due_ms = fired.due.due_ms.item(row)
                    found[offset] = Firing(fired.start + row, fired.fired_ms, due_ms)
        if not wanted or count >= _NEARBY_RECORDS * (1 + len(found)):
            break
    return found


def _bisect(log: Log, low: int, high: int, offset: int, due_ms: int) -> Firing | None:
    """Search the FIRE records of the positions `[low, high)`, assuming that they are in due order.

    The steps start small and double, because the event is usually near `low`.
    """
    step = 0
    while low < high:
        record = log.at_position(min(low + step, (low + high) // 2))
        if found := _within(record, offset):
            return found
        due = records.read_due(record)
        if (due.due_ms.item(0), due.offsets.item(0)) > (due_ms, offset):
            high = record.position
        # The event is normally after this record. It can be before it, if this record begins with
        # an event that was published overdue. `_scan` covers that case.
        else:
            low = record.end.position
            step = 2 * step + record.positions
    return None


def _scan(log: Log, lsn: int, offset: int, end: int) -> Iterator[Firing | None]:
    """Search all records from `lsn` on, below position `end`. Yields None between steps."""
    pause_lsn = lsn + _SCAN_STEP_BYTES
    for record in log.scan(lsn):
        if record.position >= end:
            return
        if record.positions and (found := _within(record, offset)):
            yield found
            return
        if record.lsn >= pause_lsn:
            pause_lsn = record.lsn + _SCAN_STEP_BYTES
            yield None


def _within(record: Record, offset: int) -> Firing | None:
    due = records.read_due(record)
    for row in np.flatnonzero(due.offsets == offset).tolist():
        return Firing(record.position + row, record.ts_ms, due.due_ms.item(row))
    return None
