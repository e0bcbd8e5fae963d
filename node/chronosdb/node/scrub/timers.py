"""Checking that every pending event of a partition has a timer."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from chronosdb.node.partition.stored.due import Due, joined
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.scrub.targets import ScrubTarget
from chronosdb.node.scrub.throttle import Throttle

#: Each bounds a step to about a millisecond of the interpreter.
_STEP_TIMERS: Final = 2048
_STEP_ROWS: Final = 128


async def count_lost_timers(
    target: ScrubTarget, threads: Threads, throttle: Throttle
) -> int | None:
    """Count the events that are waiting to fire but have no timer, and so would never fire.

    Returns None if the partition closes during the check.

    The partition can keep serving meanwhile. The check reads the timers in memory first, then those
    on disk. A timer stays on disk until its event fires, is cancelled or is rescheduled.

    Raises:
        ViewsCorrupt: the stored timers cannot be read.
    """
    opened = target.opened
    if opened is None:
        return None
    timers = opened.state.timers
    with timers.audit() as (unconfirmed, in_memory):
        found = in_memory
        key: bytes | None = b""
        while unconfirmed:
            for batch in _batches(found):
                async with throttle.step():
                    timers.confirm(batch)
            if key is None or target.opened is not opened:
                break
            async with throttle.step():
                found, key = await threads.run(timers.read_rows, key, _STEP_ROWS, _STEP_TIMERS)
        unconfirmed.keep_all(timers.pending)
        return len(unconfirmed) if target.opened is opened else None


def _batches(parts: Iterable[Due]) -> Iterator[Due]:
    """Regroup timers into batches that take about a millisecond each to check."""
    batch: list[Due] = []
    size = 0
    for part in parts:
        for start in range(0, part.size, _STEP_TIMERS):
            span = slice(start, start + _STEP_TIMERS)
            batch.append(Due(part.due_ms[span], part.offsets[span]))
            size += batch[-1].size
            if size >= _STEP_TIMERS:
                yield joined(batch)
                batch = []
                size = 0
    if batch:
        yield joined(batch)
