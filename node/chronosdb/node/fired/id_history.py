"""Finds the fired events of an id that some group has not finished; see `partition/writing/links.py`."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.firing import Firing
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.effects import RESULT_BYTES
from chronosdb.node.partition.writing.proposals import WriteProposal, ignore
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire.errors import NotLeader, Overloaded

#: A search that has passed more finished events than this unlinks them. Otherwise, one event that
#: holds a cursor back would make each use of a busy id slower than the last.
_FINISHED_MAX: Final = 16
#: The most links that one search changes.
_RELINKED_MAX: Final = 256


class Unfinished(NamedTuple):
    """A fired event that a group has not settled, and that has not expired or may be running."""

    offset: int
    position: int
    key: bytes | None
    is_expired: bool


@dataclass(slots=True)
class _Search:
    """The way along one id's links, from its newest event."""

    #: The offsets of the events that it has reached.
    path: list[int]
    #: The positions of those that a group may not have settled, by offset.
    positions: dict[int, int] = field(default_factory=dict)
    #: When the last event fired that all groups have passed.
    settled_ms: int | None = None

    def step(self, offset: int, firing: Firing | None, first_open: int) -> bool:
        """Go on to the next earlier event, and tell whether an unfinished one may precede it."""
        self.path.append(offset)
        # An earlier event has a lower position, unless both fired together.
        if firing is None or (self.settled_ms is not None and firing.fired_ms < self.settled_ms):
            return False
        if firing.position < first_open:
            self.settled_ms = firing.fired_ms
        else:
            self.positions[offset] = firing.position
        return True


def first_unsettled(leader: Partition, start: int = 0) -> int:
    """Return the first position from `start` on that some group has not settled."""
    start = max(start, leader.history().state.trimmed_position)
    cursors = (group.cursor for group in leader.groups.values())
    return min((cursor.next_unsettled(start) for cursor in cursors), default=start)


def unsettled_end(leader: Partition, start: int, stop: int) -> int:
    """Shorten a range of positions, so that it ends after the last that a group has not settled."""
    if start >= stop:
        return stop
    spans = (group.cursor.unsettled_spans(start, stop) for group in leader.groups.values())
    return min(stop, max((own[-1][1] for own in spans if own), default=stop))


async def unfinished_among(
    leader: Partition, offsets: Iterable[int], may_run: Callable[[int], bool] = lambda _: False
) -> list[Unfinished]:
    """Describe those of some fired events that have not ended in every group."""
    firings = await leader.firings(offsets)
    positions = {offset: one.position for offset, one in firings.items()}
    return await _unfinished(leader, positions, may_run)


async def unfinished_before_each(
    leader: Partition,
    newest: list[int],
    may_run: Callable[[int], bool],
    *,
    with_expired: bool = False,
) -> list[list[Unfinished]]:
    """Return the unfinished events that had the id of each event in `newest`, the latest first.

    A job can run on after its event has expired. Such an event stays linked while `may_run` is true
    of its position, and is returned if `with_expired` is set.
    """
    searches = active = [_Search([offset]) for offset in newest]
    while active:
        targets = await leader.earlier_offsets([search.path[-1] for search in active])
        firings = await leader.firings(target for target in targets if target is not None)
        first = first_unsettled(leader)
        active = [
            search
            for search, target in zip(active, targets, strict=True)
            if target is not None and search.step(target, firings.get(target), first)
        ]
    positions = {offset: at for search in searches for offset, at in search.positions.items()}
    events = {event.offset: event for event in await _unfinished(leader, positions, may_run)}
    results = [[events[at] for at in search.positions if at in events] for search in searches]
    for search, found in zip(searches, results, strict=True):
        if len(search.path) - 1 - len(found) > _FINISHED_MAX:
            kept = [search.path[0], *(event.offset for event in found)]
            _relink(leader, kept, dict(pairwise(search.path)))
    return [[one for one in found if with_expired or not one.is_expired] for found in results]


async def _unfinished(
    leader: Partition, positions: Mapping[int, int], may_run: Callable[[int], bool]
) -> list[Unfinished]:
    """Describe the unfinished ones of some fired events, given their positions by offset."""
    events = list(positions.items())
    if leader.groups:
        cursors = [group.cursor for group in leader.groups.values()]
        settled = set(positions.values())
        for cursor in cursors:
            settled = set(filter(cursor.is_settled, settled))
        events = [event for event in events if event[1] not in settled]
    withdrawn = leader.outcomes.withdrawn
    visible = leader.events.visible
    events = sorted(one for one in events if one[1] not in withdrawn and one[1] in visible)
    reached_ms = leader.reached_ms(leader.now_ms)
    found: list[Unfinished] = []

    def describe(first: int, page: Page) -> None:
        batch = page.batch
        for row, (offset, position) in enumerate(events[first : first + batch.count]):
            expires_ms = batch.expires(row)
            is_expired = expires_ms is not None and expires_ms <= reached_ms
            is_expired &= not any(group.is_rerun(position) for group in leader.groups.values())
            if not is_expired or may_run(position):
                found.append(Unfinished(offset, position, batch.key(row), is_expired))

    await leader.events.visit(np.array([offset for offset, _ in events], np.int64), describe)
    return found


def _relink(leader: Partition, offsets: list[int], present: dict[int, int]) -> None:
    """Link each of some events to the next one, in the background."""
    wanted = pairwise([*offsets, None])
    changed = [(one, to) for one, to in wanted if one is not None and present.get(one) != to]
    targets = dict(changed[:_RELINKED_MAX])

    def draft(staging: Staging) -> Draft:
        return records.atomic(links.note_all(staging, targets))

    with suppress(Overloaded, NotLeader):  # The next search tries again.
        leader.submit(WriteProposal(draft, ignore, RESULT_BYTES * len(targets), sheddable=True))
