"""Checking that every pending event of a partition has a timer."""

from typing import Final

from chronosdb.node.partition.stored.due import BEGINNING, NEVER, NEVER_MS
from chronosdb.node.runtime.scheduling.heavy_work import HeavyWork
from chronosdb.node.scrub.targets import ScrubTarget
from chronosdb.node.scrub.throttle import Throttle
from chronosdb.wal import ViewsCorrupt

#: Bounds a step to about a millisecond of the interpreter.
_STEP_TIMERS: Final = 2048


async def count_lost_timers(
    target: ScrubTarget, heavy: HeavyWork, throttle: Throttle
) -> int | None:
    """Count the events that are waiting to fire but have no timer, and so would never fire.

    Returns None if the partition closes during the check.

    The partition can keep serving meanwhile. A timer stays in the index until its event fires, is
    cancelled or is rescheduled.

    Raises:
        ViewsCorrupt: the stored timers cannot be read.
    """
    opened = target.opened
    if opened is None:
        return None
    timers = opened.state.timers
    with timers.audit() as unconfirmed:
        start = BEGINNING
        while unconfirmed and start != NEVER:
            async with throttle.step():
                if target.opened is not opened:
                    break
                try:
                    with timers.index.reading(start, NEVER_MS) as view:
                        due, _, start = await heavy.run(view.first, _STEP_TIMERS)
                except ViewsCorrupt:
                    if target.opened is opened:  # Otherwise its pages may have been deleted.
                        raise
                else:
                    timers.confirm(due)
        unconfirmed.keep_all(timers.pending)
        return len(unconfirmed) if target.opened is opened else None
