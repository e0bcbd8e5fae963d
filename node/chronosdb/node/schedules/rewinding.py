"""Lets schedules run again after a clock that was ahead has been corrected (I28).

Their progress goes back within the same generation, so the ids of the occurrences that were
published meanwhile keep those from running twice.
"""

from itertools import islice
from typing import Final

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.schedules.schedule import LEAD_MS
from chronosdb.raft import RewindSchedules, ScheduleInfo
from chronosdb.raft.limits import SCHEDULE_MARKS_MAX

#: Progress up to this far ahead is normal, or soon caught up with.
_AHEAD_MS: Final = LEAD_MS + 2000


async def rewind(clock: Clock, metadata: Metadata) -> None:
    """Take back all progress that lies in the future. Raises ChronosError."""
    schedules = iter(metadata.view.schedules.after())
    while some := list(islice(schedules, SCHEDULE_MARKS_MAX)):
        now_ms = clock.now_ms()
        marks = {
            f"{info.name}/{info.generation}": _resume_ms(clock, info, now_ms)
            for info in some
            if info.done_ms > now_ms + _AHEAD_MS and clock.refutes(info.done_ms, info.put_ms)
        }
        if marks:
            await metadata.change(RewindSchedules(marks))
        await trio.lowlevel.checkpoint()


def _resume_ms(clock: Clock, info: ScheduleInfo, now_ms: int) -> int:
    """Return when the clock went wrong, if that is known, so that `catch_up` covers the time since."""
    undone = clock.keeper.undone if clock.keeper else None
    if undone is None or info.put_ms > undone.from_ms:
        return now_ms
    return min(now_ms, undone.from_ms)
