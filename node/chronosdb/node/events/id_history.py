"""Finds the fired events of an id that some group has not finished; see `partition/writing/links.py`."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from chronosdb.node.partition.delivering.group import ignore
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.effects import RESULT_BYTES
from chronosdb.node.partition.writing.proposals import WriteProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire.errors import NotLeader, Overloaded

#: A search that has passed more finished events than this unlinks them. Otherwise, one event that
#: holds a cursor back would make each use of a busy id slower than the last.
_FINISHED_MAX: Final = 16
#: The most links that one search changes.
_RELINKED_MAX: Final = 256


class Unfinished(NamedTuple):
    """A fired event that has not expired, and that a group has not settled."""

    offset: int
    position: int
    key: bytes | None


def first_unsettled(leader: Partition) -> int:
    """Return the position below which every group has settled all events."""
    first = leader.history().state.trimmed_position
    groups = leader.groups
    return max(first, min((group.cursor.low for group in groups.values()), default=0))


async def unfinished(leader: Partition, offset: int) -> Unfinished | None:
    """Describe the fired event at `offset`, unless it has ended in every group."""
    firing = await leader.firing(offset)
    return None if firing is None else await _unfinished(leader, offset, firing.position)


async def unfinished_before(leader: Partition, newest: int) -> list[Unfinished]:
    """Return the unfinished events that had the id of the event at `newest`, the latest first."""
    found: list[Unfinished] = []
    targets: dict[int, int] = {}
    settled_ms = None
    offset = newest
    while (target := await leader.earlier_offset(offset)) is not None:
        targets[offset] = target
        offset = target
        firing = await leader.firing(offset)
        # An earlier event has a lower position, unless both fired together.
        if firing is None or (settled_ms is not None and firing.fired_ms < settled_ms):
            break
        if firing.position < first_unsettled(leader):
            settled_ms = firing.fired_ms
        elif event := await _unfinished(leader, offset, firing.position):
            found.append(event)
    if len(targets) - len(found) > _FINISHED_MAX:
        _relink(leader, [newest, *(event.offset for event in found)], targets)
    return found


async def _unfinished(leader: Partition, offset: int, position: int) -> Unfinished | None:
    cursors = [group.cursor for group in leader.groups.values()]
    is_open = any(list(cursor.unsettled(position, position + 1)) for cursor in cursors)
    if (cursors and not is_open) or position in leader.outcomes.withdrawn:
        return None
    if position not in leader.events.visible:
        return None
    stored, row, _ = await leader.events.one(offset)
    expires_ms = stored.batch.expires(row)
    if expires_ms is not None and expires_ms <= leader.reached_ms(leader.now_ms):
        return None
    return Unfinished(offset, position, stored.batch.key(row))


def _relink(leader: Partition, offsets: list[int], present: dict[int, int]) -> None:
    """Link each of some events to the next one, in the background."""
    wanted = pairwise([*offsets, None])
    changed = [(one, to) for one, to in wanted if one is not None and present.get(one) != to]
    targets = dict(changed[:_RELINKED_MAX])

    def draft(staging: Staging) -> Draft:
        return records.atomic(links.note_all(staging, targets))

    with suppress(Overloaded, NotLeader):  # The next search tries again.
        leader.submit(WriteProposal(draft, ignore, RESULT_BYTES * len(targets), sheddable=True))
