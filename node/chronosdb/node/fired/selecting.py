"""Selects the fired events that a bulk withdrawal is about: by the key index, or by a scan."""

from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from chronosdb.node.fired import id_history
from chronosdb.node.partition import pending
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.reading.key_search import FOUND_MAX
from chronosdb.node.partition.stored.carry import Bools
from chronosdb.node.partition.stored.due import Due
from chronosdb.sched import RunSet
from chronosdb.wire.messages import Selector

#: Finding where an event fired costs about as much as scanning this many.
_EVENTS_PER_LOOKUP: Final = 64


async def by_scan(leader: Partition, wanted: Selector, start: int, stop: int) -> tuple[RunSet, int]:
    """Return the wanted positions of a range, and where the scan has stopped."""
    positions = RunSet()
    stop = id_history.unsettled_end(leader, start, stop)
    if start >= stop:
        return positions, stop
    due = await leader.events.in_thread(partial(leader.events.reader().fired, [(start, stop)]))
    rows = np.flatnonzero(_is_wanted(leader, due, wanted))
    rows = rows[await pending.matches(leader, due.offsets[rows], wanted)]
    positions.add_many(rows + start)
    return positions, start + due.size


async def by_key(
    leader: Partition, wanted: Selector, start: int, stop: int, limit: int
) -> RunSet | None:
    """Return all wanted positions of a range. None: a scan is cheaper, or they may exceed `limit`."""
    limit = min(limit, (stop - start) // _EVENTS_PER_LOOKUP)
    if wanted.key is None or limit <= 0 or start < leader.events.compacted_end:
        return None
    if (offsets := await _fired_offsets(leader, wanted.key, limit)) is None:
        return None
    firings = (await leader.events.bulk.firings(offsets, leader.end_position)).values()
    if len(firings) < len(offsets):
        return None
    positions = RunSet()
    if own := sorted(one.position for one in firings if start <= one.position < stop):
        read = partial(leader.events.reader().fired, [(at, at + 1) for at in own])
        if (due := await leader.events.bulk.in_thread(read)).size < len(own):
            return None
        # Their keys have been compared already.
        has_name = await pending.matches(leader, due.offsets, replace(wanted, key=None))
        positions.add_many(np.array(own, np.int64)[_is_wanted(leader, due, wanted) & has_name])
    return positions


async def _fired_offsets(leader: Partition, key: bytes, limit: int) -> list[int] | None:
    """Return a key's stored events that have fired; None if they are unknown or too many."""
    found = await leader.events.with_key(key)
    if found is None or found.size == FOUND_MAX:
        return None
    offsets = found.offsets[found.offsets < leader.end_offset]
    timers = leader.timers
    for others in (timers.pending, timers.cancelled, leader.history().state.hidden.offsets):
        offsets = offsets[~others.mask(offsets)]
    if len(offsets) > limit:
        return None
    stored = await leader.read(lambda: list(filter(leader.is_stored, offsets.tolist())))
    has_key = await pending.has_key(leader, np.array(stored, np.int64), key)
    return [offset for offset, is_own in zip(stored, has_key, strict=True) if is_own]


def _is_wanted(leader: Partition, due: Due, wanted: Selector) -> Bools:
    is_hidden = leader.history().state.hidden.offsets.mask(due.offsets)
    return (due.due_ms >= wanted.start_ms) & (due.due_ms < wanted.end_ms) & ~is_hidden
