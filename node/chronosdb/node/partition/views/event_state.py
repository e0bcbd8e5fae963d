"""The state of a stored event: pending, fired or cancelled."""

from enum import StrEnum

from chronosdb.node.partition.views.timers import Timers


class EventState(StrEnum):
    """The state of an event. FIRED and CANCELLED are final."""

    PENDING = "pending"
    FIRED = "fired"
    CANCELLED = "cancelled"


def event_state(timers: Timers, offset: int) -> EventState:
    """Return the state of the stored event at `offset`."""
    if offset in timers.pending:
        return EventState.PENDING
    return EventState.CANCELLED if offset in timers.cancelled else EventState.FIRED
