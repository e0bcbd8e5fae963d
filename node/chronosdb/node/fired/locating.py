"""Reads what a status needs: an event, where it has fired, and the saved marks of that position.

A job that has just fired is found in memory. Any number of others take one hand-off to a thread.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.firing import Firing, search, take_nearby
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.views.outcomes import BLOCK, SavedRows

#: How many of the latest FIRE records are searched in memory, and the most events that one may have.
RECENT_RECORDS: Final = 8
_RECENT_EVENTS: Final = 256


class Located(NamedTuple):
    """A stored event. It may have been erased during the read."""

    event: Slice
    #: None if it had not fired, or if only a long search would find that.
    firing: Firing | None = None
    saved: SavedRows | None = None


async def readable(leader: Partition, offsets: Iterable[int]) -> list[int]:
    """Return, in order, those offsets whose events are committed, stored and not erased."""
    known = sorted({one for one in offsets if one < leader.end_offset and leader.may_show(one)})
    return await leader.read(lambda: list(filter(leader.is_stored, known)))


def ids_of(event: Slice) -> tuple[bytes, ...]:
    """Return an event's id, and the original one if it is a copy."""
    batch = event.stored.batch
    own = batch.message_id(event.start)
    return (own, as_published(batch, event.start)[1].message_id) if batch.has_targeted else (own,)


def in_memory(leader: Partition, offset: int, firing: Firing | None) -> Located | None:
    """Locate an event without a read, if that is possible. The caller may know its `firing`."""
    if (event := leader.events.cached.event(offset)) is None:
        return None
    if event_state(leader.timers, offset) is not EventState.FIRED:
        return Located(event)
    firing = firing or recent_firing(leader, offset)
    is_unsaved = firing is not None and firing.position >= leader.outcomes.saved_end
    return Located(event, firing) if is_unsaved else None


def recent_firing(leader: Partition, offset: int) -> Firing | None:
    """Return where an event has fired, if that is in the latest records."""
    position = leader.end_position - 1
    for _ in range(RECENT_RECORDS):
        fired = leader.events.cached.fire(position)
        if fired is None or fired.due.size > _RECENT_EVENTS:
            return None
        if found := take_nearby([fired], {offset}):
            return found[offset]
        position = fired.start - 1
    return None


async def locate(leader: Partition, offsets: list[int]) -> dict[int, Located]:
    """Locate the first of some events, and as many of the others as one read has room for."""
    end = leader.end_position
    fired = {one for one in offsets if event_state(leader.timers, one) is EventState.FIRED}
    # A read is quickest in ascending order, and may stop anywhere after its first event.
    first, *others = offsets
    others.sort(key=lambda offset: (offset < first, offset))

    def read() -> dict[int, Located]:
        events = dict(zip((first, *others), _slices(leader, [first, *others]), strict=False))
        firings = _firings(leader, events, fired & events.keys(), end)
        saved = _saved_rows(leader, sorted(one.position for one in firings.values()))
        return {
            offset: Located(event)
            if (firing := firings.get(offset)) is None
            else Located(event, firing, saved[firing.position // BLOCK])
            for offset, event in events.items()
        }

    return await leader.events.in_thread(read)


def _slices(leader: Partition, offsets: list[int]) -> Iterator[Slice]:
    cached = list(map(leader.events.cached.event, offsets))
    if all(cached):
        return filter(None, cached)
    pages = leader.events.read_pages(np.array(offsets, np.int64))
    return (Slice(page, row, row + 1) for page in pages for row in range(page.batch.count))


def _firings(
    leader: Partition, events: Mapping[int, Slice], wanted: set[int], end: int
) -> dict[int, Firing]:
    log = leader.history().log
    found: dict[int, Firing] = {}
    for offset in sorted(wanted):
        if offset in wanted:
            stored, row, _ = events[offset]
            moved_ms = leader.timers.due_of(offset)
            due_ms = stored.batch.due[row] if moved_ms is None else moved_ms
            times = {"due_ms": due_ms, "published_ms": stored.published_at(row)}
            for firing in filter(
                None, islice(search(log, leader.times, offset, **times, end=end), 1)
            ):
                found |= take_nearby(leader.events.reader().fires(firing.position, end), wanted)
    return found


def _saved_rows(leader: Partition, positions: Sequence[int]) -> dict[int, SavedRows]:
    """Return, by block, the saved rows of some ascending positions."""
    blocks = ((block, list(own)) for block, own in groupby(positions, lambda at: at // BLOCK))
    return {block: leader.outcomes.saved_rows(own[0], own[-1] + 1) for block, own in blocks}
