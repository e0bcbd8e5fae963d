"""The receipts that let a bulk cancel be undone exactly. They need feature level 4.

Each record of a bulk cancel has a receipt with its id. Cancelling an event that is cancelled already
changes nothing, but leaves a receipt too, which the undo respects. Like the possibility to restore an
event, receipts last for the dedup window.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b

from chronosdb.node.partition.writing.staging import Staging
from chronosdb.raft import FeatureLevel
from chronosdb.wal import Draft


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


def was_repeated(
    receipt: Callable[[bytes], int | None], offset: int, key: bytes | None, mark: int
) -> bool:
    """Tell whether an event was cancelled again after its cancellation at `mark`; see `CancelScan`."""
    if receipt(_event_token(offset)):
        return True
    return key is not None and mark <= (receipt(_key_token(key)) or 0)


def _event_token(offset: int) -> bytes:
    return b"cancelled event " + offset.to_bytes(8, "big")


def _key_token(key: bytes) -> bytes:
    return b"cancelled key " + blake2b(key, digest_size=16).digest()
