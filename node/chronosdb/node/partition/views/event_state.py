"""Where a stored event stands: pending, fired or cancelled."""

from __future__ import annotations

from enum import StrEnum

from chronosdb.node.partition.views.timers import Timers


class EventState(StrEnum):
    """One of these at any time; the last two are for ever."""

    PENDING = "pending"
    FIRED = "fired"
    CANCELLED = "cancelled"


def event_state(timers: Timers, offset: int) -> EventState:
    """Where the event at `offset`, which is in the log, stands."""
    if offset in timers.pending:
        return EventState.PENDING
    return EventState.CANCELLED if offset in timers.cancelled else EventState.FIRED
