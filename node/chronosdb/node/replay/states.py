"""The current state and due time of replayed events, which their log records do not show."""

from typing import Final

import numpy as np

from chronosdb.node.partition.history import History
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.wire import EventBatch
from chronosdb.wire.messages.replay import REPLAYED_STATES

_CODES: Final = {state: code for code, state in enumerate(REPLAYED_STATES)}


def state_column(history: History, offsets: Int64s, *, in_publish_order: bool) -> bytes:
    """Encode `Replayed.states` for the events at `offsets`."""
    timers = history.state.timers
    states = np.full(len(offsets), _CODES["fired"], np.uint8)
    if in_publish_order and not history.state.kept:
        # Retention may have deleted an event, and its cancellation, since the replay read it.
        states[offsets < history.log.start_offset] = _CODES["unknown"]
    for members, state in ((timers.pending, "pending"), (timers.cancelled, "cancelled")):
        if len(members):
            mask = members.filter(offsets)
            states[slice(None) if mask is None else mask] = _CODES[state]
    return states.tobytes()


def due_column(history: History, offsets: Int64s, batch: EventBatch) -> bytes:
    """Encode the latest due times of the events in `batch`, whose `offsets` are ascending."""
    moved = history.state.timers.dues_between(int(offsets[0]), int(offsets[-1]) + 1)
    if not moved:
        return b""
    return np.fromiter(map(moved.get, offsets.tolist(), batch.due), np.int64).tobytes()


def latest_dues(history: History, offsets: Int64s, batch: EventBatch) -> bytes:
    """Encode the latest due times of the events in `batch`, whose `offsets` may be far apart."""
    moved = history.state.timers.dues_of(offsets.tolist())
    return np.fromiter(map(moved.get, offsets.tolist(), batch.due), np.int64).tobytes()
