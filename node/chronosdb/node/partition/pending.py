"""Listing and counting a partition's pending events.

Each page reflects the state when it is read, and continues after the previous page's last row. No
row appears twice, and an event that stays pending throughout appears once. Work is done in steps,
so that a range of millions does not block the event loop.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.due import Due, joined
from chronosdb.node.partition.stored.page import Page as EventPage

#: Candidates whose keys are compared at a time. The number doubles, because larger reads are cheaper.
_STEP: Final = 4096
_STEP_MAX: Final = 64 * _STEP


@dataclass(frozen=True, slots=True)
class Range:
    """A filter for pending events: due in [start_ms, end_ms), optionally with a given key."""

    start_ms: int
    end_ms: int
    key: bytes | None = None


@dataclass(frozen=True, slots=True)
class Page:
    """Some rows in (schedule_ts, offset) order, and where the next page begins (None: no more)."""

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
    missing, step = limit + 1, _STEP
    steps = _steps(partition, Range(start_ms, wanted.end_ms, wanted.key))
    if after is not None:
        steps = (_after(due, after) for due in steps)
    while (due := await _next(steps, missing if wanted.key is None else step)).size:
        rows = await _with_key(partition, due, wanted.key)
        found.append(Due(rows.due_ms[:missing], rows.offsets[:missing]))
        missing -= found[-1].size
        if missing <= 0:
            break
        step = min(2 * step, _STEP_MAX)
    rows = joined(found)
    if rows.size <= limit:
        return Page(rows, None)
    rows = Due(rows.due_ms[:limit], rows.offsets[:limit])
    return Page(rows, (int(rows.due_ms[-1]), int(rows.offsets[-1])))


async def count(partition: Partition, wanted: Range) -> int:
    """Count the pending events that match a filter."""
    total = 0
    steps = _steps(partition, wanted)
    while (due := await _next(steps, _STEP_MAX)).size:
        total += (await _with_key(partition, due, wanted.key)).size
    return total


async def _next(steps: Iterator[Due], size: int) -> Due:
    """Collect batches from `steps` until they hold at least `size` rows or run out."""
    found: list[Due] = []
    for due in steps:
        await trio.lowlevel.checkpoint()
        found.append(due)
        size -= due.size
        if size <= 0:
            break
    return joined(found)


def _steps(partition: Partition, wanted: Range) -> Iterator[Due]:
    """Yield the pending timers of a time range in ordered batches, without filtering by key."""
    for due in partition.state.timers.between(wanted.start_ms, wanted.end_ms):
        yield from [due] if wanted.key is None else _parts(due)


def _parts(due: Due) -> Iterator[Due]:
    for start in range(0, due.size, _STEP):
        span = slice(start, start + _STEP)
        yield Due(due.due_ms[span], due.offsets[span])


async def _with_key(partition: Partition, due: Due, key: bytes | None) -> Due:
    """Filter events by `key`, if one is given."""
    if key is None:
        return due
    mask = np.zeros(due.size, dtype=np.bool_)

    def compare(first: int, events: EventPage) -> None:
        mask[first:][events.with_key(key)] = True

    await partition.events.visit(due.offsets, compare)
    return due.where(mask)


def _after(due: Due, after: tuple[int, int]) -> Due:
    at, offset = after
    return due.where((due.due_ms > at) | ((due.due_ms == at) & (due.offsets > offset)))
