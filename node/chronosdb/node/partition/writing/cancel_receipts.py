"""The receipts that let a bulk cancel be undone exactly. They need feature level 4.

Each record of a bulk cancel has a receipt with its id. Cancelling an event that is cancelled already
changes nothing, but leaves a receipt too, which the undo respects. Like the possibility to restore an
event, receipts last for the dedup window.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple, TypeAlias

from chronosdb.node.partition.writing.staging import Staging
from chronosdb.raft import FeatureLevel
from chronosdb.wal import Draft

#: Returns the results of those tokens that have a receipt.
LookUp: TypeAlias = Callable[[Sequence[bytes]], Mapping[bytes, int]]


class Cancelled(NamedTuple):
    """An event, and the place of its cancellation in the log; see `CancelScan`."""

    offset: int
    key: bytes | None
    mark: int


def bulk_token(cancel_id: str) -> bytes:
    """Return the token of a bulk cancel. Its result is a log time that none of its records precedes."""
    return b"bulk cancel " + cancel_id.encode()


def note_bulk(staging: Staging, cancel_id: str) -> Draft:
    """Stage the receipt for one record of a bulk cancel."""
    token = bulk_token(cancel_id)
    began_ms = staging.receipt(token)
    return staging.add_receipt(token, staging.state.applied_ms if began_ms is None else began_ms)


def is_new_repeat(staging: Staging, offset: int) -> bool:
    """Tell whether a further cancel of a cancelled event has to be recorded."""
    return staging.feature_level() >= FeatureLevel.V4 and not staging.receipt(_event_token(offset))


def note_repeats(staging: Staging, offsets: Iterable[int]) -> list[Draft]:
    """Stage the receipts for further cancels of cancelled events."""
    return [staging.add_receipt(_event_token(offset), 1) for offset in offsets]


def note_key(staging: Staging, key: bytes) -> Draft:
    """Stage the receipt for a cancel of all of a key's events, some of which were cancelled before."""
    return staging.add_receipt(_key_token(key), staging.state.applied_lsn)


def repeated(events: Sequence[Cancelled], look_up: LookUp) -> set[int]:
    """Return the indices of the events that were cancelled again."""
    by_event = [_event_token(event.offset) for event in events]
    by_key = {key: _key_token(key) for _, key, _ in events if key is not None}
    found = look_up([*by_event, *by_key.values()])
    return {
        index
        for index, (_, key, mark) in enumerate(events)
        if found.get(by_event[index]) or (key is not None and mark <= found.get(by_key[key], 0))
    }


def _event_token(offset: int) -> bytes:
    return b"cancelled event " + offset.to_bytes(8, "big")


def _key_token(key: bytes) -> bytes:
    return b"cancelled key " + blake2b(key, digest_size=16).digest()
