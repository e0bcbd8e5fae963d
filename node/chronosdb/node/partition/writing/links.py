"""The stored results that keep an id's fired events reachable after the id was used again.

The dedup index knows only an id's newest event. A *link* leads from an event to the last one that
had fired under its id when it was stored. An event can be reached for as long as the index would
have known it, and its link lasts at least as long.
"""

from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import TypeAlias

from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.views.stored_results import LINK_PREFIX
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft

_Stored: TypeAlias = Callable[[bytes], int | None]


def earlier(state: PartitionState, offset: int, stored: _Stored | None = None) -> int | None:
    """Follow an event's link, if it has one. A proposal passes its staging's `stored_result`."""
    if not state.results.has_links:
        return None
    stored = stored or state.results.get
    return _follow(state, stored(_result_id(offset)), stored)


def earlier_of_each(state: PartitionState, offsets: Sequence[int]) -> list[int | None]:
    """Do as `earlier` for many events, with few reads."""
    if not state.results.has_links:
        return [None] * len(offsets)
    names = [_result_id(offset) for offset in offsets]
    results = state.results.get_many(names)
    return [
        _follow(state, results[name], state.results.get) if name in results else None
        for name in names
    ]


def _follow(state: PartitionState, result: int | None, stored: _Stored) -> int | None:
    """Return the offset to which a link leads, given its stored result."""
    while result:
        offset = result - 1
        # An event that a split has moved away still leads to those before it.
        if offset not in state.hidden.offsets:
            return offset if state.dedup.is_known(offset) else None
        result = stored(_result_id(offset))
    return None


def last_fired(staging: Staging, newest: int) -> int | None:
    """Return the offset to which an id's next event must link, or None.

    `newest` is the id's newest event. That is the target if it has fired. Otherwise its own link is
    passed on.
    """
    if staging.event_state(newest) is EventState.FIRED:
        return newest
    return earlier(staging.state, newest, staging.stored_result)


def of_successors(staging: Staging, holders: Mapping[int, int | None]) -> dict[int, int]:
    """Return the links of new events, by offset.

    `holders` maps each new event's offset to that of the event which had its id before, or to None.
    """
    targets = {new: last_fired(staging, old) for new, old in holders.items() if old is not None}
    return {offset: target for offset, target in targets.items() if target is not None}


def note_all(staging: Staging, targets: Mapping[int, int | None]) -> list[Draft]:
    """Stage the links of some events, given by offset. A target of None removes a link."""
    staging.state.results.has_links |= bool(targets)
    return [
        staging.store_result(_result_id(offset), 0 if target is None else target + 1)
        for offset, target in targets.items()
    ]


def superseded_result_id(message_id: bytes, key: bytes | None) -> bytes:
    """Return the result id that holds the offset of the last replacement with `until="started"`.

    With it, a repeated request can finish the withdrawals of one that was interrupted.
    """
    name = message_id + b"\xff" + (key or b"")  # An id is UTF-8.
    return b"superseded " + blake2b(name, digest_size=16).digest()


def sent_result_id(token: bytes) -> bytes:
    """Return the result id that holds the offset of the job which a send has stored or found."""
    return b"sent " + token


def _result_id(offset: int) -> bytes:
    return LINK_PREFIX + offset.to_bytes(8, "big")
