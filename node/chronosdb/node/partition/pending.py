"""Listing, counting and cancelling a partition's pending events.

Each page reflects the state when it is read, and continues after the previous page's last event. An
event that stays pending and unchanged throughout appears exactly once. Work is done in steps, so
that a range of millions does not block the event loop.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

import numpy as np

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.carry import Bools
from chronosdb.node.partition.stored.due import Due, Int64s, joined
from chronosdb.node.partition.stored.page import Page as EventPage
from chronosdb.node.partition.views.slices import PARTS_MAX
from chronosdb.node.runtime.future import await_callback

#: Timers read at a time. The number doubles within a request, because larger reads are cheaper.
_STEP: Final = 4096
_STEP_MAX: Final = 4 * _STEP
#: A read is repeated if a newer checkpoint overtook it, which could hide events published meanwhile.
_ATTEMPTS: Final = 3


@dataclass(frozen=True, slots=True)
class Range:
    """A filter for pending events: due in [start_ms, end_ms), optionally with a given key."""

    start_ms: int
    end_ms: int
    key: bytes | None = None


@dataclass(frozen=True, slots=True)
class Page:
    """Pending events in (schedule_ts, offset) order, and the next page's cursor (None: no more)."""

    rows: Due
    next: tuple[int, int] | None


async def page(
    partition: Partition, wanted: Range, after: tuple[int, int] | None, limit: int
) -> Page:
    """Return up to `limit` pending events after the (schedule_ts, offset) pair `after`.

    Raises:
        CorruptRecord: an event is corrupt on disk.
    """
    start_ms = wanted.start_ms if after is None else max(wanted.start_ms, after[0])
    found: list[Due] = []
    missing = limit + 1
    scan = _Scan(partition, start_ms, wanted.end_ms, max(_STEP, 2 * limit))
    while missing > 0 and (due := await scan.next()) is not None:
        rows = await _with_key(partition, due if after is None else _after(due, after), wanted.key)
        found.append(Due(rows.due_ms[:missing], rows.offsets[:missing]))
        missing -= found[-1].size
    rows = joined(found)
    if rows.size <= limit:
        return Page(rows, None)
    rows = Due(rows.due_ms[:limit], rows.offsets[:limit])
    return Page(rows, (int(rows.due_ms[-1]), int(rows.offsets[-1])))


async def count(partition: Partition, wanted: Range) -> int:
    """Count the pending events that match a filter."""
    total = 0
    scan = _Scan(partition, wanted.start_ms, wanted.end_ms, _STEP_MAX)
    while (due := await scan.next()) is not None:
        total += (await _with_key(partition, due, wanted.key)).size
    return total


async def cancel(
    partition: Partition, wanted: Range, after: tuple[int, int] | None, limit: int, *, dry_run: bool
) -> tuple[int, tuple[int, int] | None]:
    """Cancel one `page` of events; return their number, and the next page's cursor."""
    found = await page(partition, wanted, after, limit)
    if dry_run or not found.rows.size:
        return found.rows.size, found.next
    offsets, due_ms = found.rows.offsets.tolist(), range(wanted.start_ms, wanted.end_ms)
    return await await_callback(partial(partition.cancel_many, offsets, due_ms)), found.next


class _Scan:
    """Reads the pending timers of a time range in order, in a worker thread."""

    def __init__(self, partition: Partition, start_ms: int, end_ms: int, step: int) -> None:
        self._partition = partition
        self._next_ms: int | None = start_ms
        self._end_ms = end_ms
        self._step = step
        #: The first batch is small. Later ones take a share of a dense time slice, which each reads whole.
        self._parts_max = inf

    async def next(self) -> Due | None:
        """Return the next batch of pending events, or None once the scan is finished.

        A batch holds due times and offsets. It may be empty.
        """
        if self._next_ms is None or self._next_ms >= self._end_ms:
            return None
        state, events = self._partition.state, self._partition.events
        for _ in range(_ATTEMPTS):
            view, lsn = state.timers.view(self._next_ms, self._end_ms), state.applied_lsn
            portion = await events.in_thread(partial(view.first, self._step, self._parts_max))
            if state.saved_lsn <= lsn:
                break
        self._next_ms, self._step = portion.end_ms, min(2 * self._step, _STEP_MAX)
        self._parts_max = PARTS_MAX
        return state.timers.listed(view, portion)


async def _with_key(partition: Partition, due: Due, key: bytes | None) -> Due:
    """Filter events by `key`, if one is given."""
    return due if key is None else due.where(await has_key(partition, due.offsets, key))


async def has_key(partition: Partition, offsets: Int64s, key: bytes) -> Bools:
    """Tell for each of the events at `offsets` whether it has `key`."""
    mask = np.zeros(len(offsets), dtype=np.bool_)

    def compare(first: int, events: EventPage) -> None:
        mask[first:][events.with_key(key)] = True

    await partition.events.visit(offsets, compare)
    return mask


def _after(due: Due, after: tuple[int, int]) -> Due:
    at, offset = after
    return due.where((due.due_ms > at) | ((due.due_ms == at) & (due.offsets > offset)))
