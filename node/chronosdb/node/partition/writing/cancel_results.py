"""The stored results that let a bulk cancel be undone exactly.

Each record of a bulk cancel stores a result under the cancel's id. Cancelling an event that is
cancelled already changes nothing, but stores a result too, which the undo respects. The results last
for the dedup window, which is also how long an event can be restored.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple, TypeAlias

from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft

#: Returns the stored results that exist for some result ids.
LookUp: TypeAlias = Callable[[Sequence[bytes]], Mapping[bytes, int]]


class Cancelled(NamedTuple):
    """An event, and the place of its cancellation in the log; see `CancelScan`."""

    offset: int
    key: bytes | None
    mark: int


def bulk_result_id(cancel_id: str) -> bytes:
    """Return the result id of a bulk cancel.

    The result is a log time at or before its first record, from which an undo searches the log.
    """
    return b"bulk cancel " + cancel_id.encode()


def note_bulk(staging: Staging, cancel_id: str) -> Draft:
    """Stage the result for one record of a bulk cancel."""
    result_id = bulk_result_id(cancel_id)
    began_ms = staging.stored_result(result_id)
    return staging.store_result(
        result_id, staging.state.applied_ms if began_ms is None else began_ms
    )


def is_new_repeat(staging: Staging, offset: int) -> bool:
    """Tell whether a further cancel of a cancelled event has to be recorded."""
    return not staging.stored_result(_event_result_id(offset))


def note_repeats(staging: Staging, offsets: Iterable[int]) -> list[Draft]:
    """Stage the results for further cancels of cancelled events."""
    return [staging.store_result(_event_result_id(offset), 1) for offset in offsets]


def note_key(staging: Staging, key: bytes) -> Draft:
    """Stage the result that marks a key's cancelled events as cancelled a second time.

    The result is an LSN. It applies to the events whose first cancel is not after that.
    """
    return staging.store_result(_key_result_id(key), staging.state.applied_lsn)


def repeated(events: Sequence[Cancelled], look_up: LookUp) -> set[int]:
    """Return the indices of the events that were cancelled again."""
    by_event = [_event_result_id(event.offset) for event in events]
    by_key = {key: _key_result_id(key) for _, key, _ in events if key is not None}
    found = look_up([*by_event, *by_key.values()])
    return {
        index
        for index, (_, key, mark) in enumerate(events)
        if found.get(by_event[index]) or (key is not None and mark <= found.get(by_key[key], 0))
    }


def _event_result_id(offset: int) -> bytes:
    return b"cancelled event " + offset.to_bytes(8, "big")


def _key_result_id(key: bytes) -> bytes:
    return b"cancelled key " + blake2b(key, digest_size=16).digest()
