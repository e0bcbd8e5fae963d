"""The pending events of a partition as rows: listed in pages, counted, cancelled in bulk.

A page is what is true when it is read; the next continues behind its last row. Between pages events
may be published, fire or be cancelled: no row is shown twice, and one that stays pending throughout is
shown once. Work is done in steps, so that a range of millions does not hold up the node.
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
    """Which pending events: due in [start_ms, end_ms), and with this key if one is given."""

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
    """At most `limit` rows behind `after` = (schedule_ts, offset).

    Raises:
        DamagedRecord: an event's bytes on disk are not what was written.
    """
    start_ms = wanted.start_ms if after is None else max(wanted.start_ms, after[0])
    found: list[Due] = []
    missing, step = limit + 1, _STEP
    steps = _steps(partition, Range(start_ms, wanted.end_ms, wanted.key))
    if after is not None:
        steps = (_behind(due, after) for due in steps)
    while (due := await _next(steps, missing if wanted.key is None else step)).size:
        rows = await _chosen(partition, due, wanted.key)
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
    """How many pending events there are in a range."""
    total = 0
    steps = _steps(partition, wanted)
    while (due := await _next(steps, _STEP_MAX)).size:
        total += (await _chosen(partition, due, wanted.key)).size
    return total


async def _next(steps: Iterator[Due], size: int) -> Due:
    """The next `size` rows or some more, as far as there are any."""
    found: list[Due] = []
    for due in steps:
        await trio.lowlevel.checkpoint()
        found.append(due)
        size -= due.size
        if size <= 0:
            break
    return joined(found)


def _steps(partition: Partition, wanted: Range) -> Iterator[Due]:
    """The rows of a range, whatever their key, some at a time, in order."""
    for due in partition.state.timers.between(wanted.start_ms, wanted.end_ms):
        yield from [due] if wanted.key is None else _parts(due)


def _parts(due: Due) -> Iterator[Due]:
    for start in range(0, due.size, _STEP):
        span = slice(start, start + _STEP)
        yield Due(due.due_ms[span], due.offsets[span])


async def _chosen(partition: Partition, due: Due, key: bytes | None) -> Due:
    """Those of these events that have `key`, if one is given."""
    if key is None:
        return due
    mask = np.zeros(due.size, dtype=np.bool_)

    def compare(first: int, events: EventPage) -> None:
        mask[first:][events.with_key(key)] = True

    await partition.events.visit(due.offsets, compare)
    return due.where(mask)


def _behind(due: Due, after: tuple[int, int]) -> Due:
    at, offset = after
    return due.where((due.due_ms > at) | ((due.due_ms == at) & (due.offsets > offset)))
