"""The dedup index, which maps message ids to offsets.

An id is known for the dedup window after its publish, measured in log time, and for as long as its
event is pending. Ids applied since the last checkpoint are in memory; older ones are in the store.
Client-generated ids ascend, so ids above the highest stored one skip the store lookup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import repeat

from chronosdb.wal import KeyValue

_OFFSET_BYTES = 8


class DedupIndex:
    """The message ids of one partition."""

    def __init__(self, store: KeyValue, is_pending: Callable[[int], bool]) -> None:
        self._store = store
        self._is_pending = is_pending
        #: Applied since the last checkpoint began.
        self._fresh: dict[bytes, int] = {}
        #: Invariant: no id in `_fresh` is above it.
        self._highest_fresh = b""
        #: Invariant: no id in the store, or on its way there, is above it.
        self._highest_stored = store.last() or b""
        #: Being written by the running checkpoint; dropped once they are in the store.
        self._writing: dict[bytes, int] = {}
        #: Events below this offset are outside the window. Invariant: never falls.
        self.floor = 0

    @property
    def unsaved(self) -> int:
        """The number of message ids that no finished checkpoint has saved yet."""
        return len(self._fresh) + len(self._writing)

    def add(self, offsets: Mapping[bytes, int]) -> None:
        """Add new events to the dedup index, given a map from message id to offset."""
        self._fresh.update(offsets)
        self._highest_fresh = max(self._highest_fresh, max(offsets, default=b""))

    def find(self, ids: Sequence[bytes]) -> list[int | None] | None:
        """Look up the offset of each id. Return None instead of a list if all ids are new."""
        lowest = min(ids, default=b"")
        stored = self._store.get_many(ids) if lowest <= self._highest_stored else None
        fresh = lowest <= self._highest_fresh and not self._fresh.keys().isdisjoint(ids)
        if not fresh and (stored is None or not (any(stored) or self._is_writing(ids))):
            return None
        rows = stored or repeat(None)
        return [self._inside(self._newest(i, raw)) for i, raw in zip(ids, rows, strict=False)]

    def last(self, message_id: bytes) -> int | None:
        """Return the offset of the last event with this id, even outside the dedup window.

        An expired id can still be found until a checkpoint deletes it from the store.
        """
        [raw] = self._store.get_many([message_id])
        return self._newest(message_id, raw)

    def begin_checkpoint(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the unsaved (message id, offset) pairs for a checkpoint to write.

        The pairs stay in memory until `end_checkpoint` is called.
        """
        assert not self._writing
        self._writing, self._fresh = self._fresh, {}
        self._highest_stored = max(self._highest_stored, self._highest_fresh)
        return (
            (message_id, offset.to_bytes(_OFFSET_BYTES, "little"))
            for message_id, offset in self._writing.items()
        )

    def end_checkpoint(self) -> None:
        """Free the ids that the checkpoint has saved."""
        self._writing = {}

    def obsolete(self, rows: Sequence[tuple[bytes, int]]) -> list[bytes]:
        """Return the message ids that are safe to delete, given expired (id, offset) pairs.

        An id is left out if its saved entry now points to a newer event that reused the id.
        """
        stored = self._store.get_many([message_id for message_id, _ in rows])
        return [
            message_id
            for (message_id, offset), raw in zip(rows, stored, strict=True)
            if self._saved(message_id, raw) == offset
        ]

    def _is_writing(self, ids: Sequence[bytes]) -> bool:
        return not self._writing.keys().isdisjoint(ids)

    def _newest(self, message_id: bytes, raw: bytes | None) -> int | None:
        offset = self._fresh.get(message_id)
        return self._saved(message_id, raw) if offset is None else offset

    def _saved(self, message_id: bytes, raw: bytes | None) -> int | None:
        """Return an id's offset from the checkpoint being written, or else from the store."""
        offset = self._writing.get(message_id)
        if offset is None and raw is not None:
            return int.from_bytes(raw, "little")
        return offset

    def _inside(self, offset: int | None) -> int | None:
        if offset is None or offset >= self.floor or self._is_pending(offset):
            return offset
        return None
