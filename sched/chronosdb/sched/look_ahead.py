"""The base of the queues that choose what to deliver by the events' keys.

Such a queue reads keys ahead of its deliveries, within a memory limit. Nothing about keys is
stored: a new leader reads them again from the group's cursor onwards.
"""

import hashlib
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final

from chronosdb.sched.group import GroupQueue

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.lease import Piece
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.retry_table import Retry, RetryTable
    from chronosdb.sched.runs import Run

#: Keys are read this many at a time.
READ_STEP: Final = 1024
#: Longer keys are kept as a digest of this size.
_KEY_BYTES: Final = 16


class LookAheadQueue(GroupQueue, ABC):
    """A `GroupQueue` that must know an event's key before it can deliver the event.

    The queue does no I/O. Its caller asks `keys_wanted` which events to read, and passes their keys
    to `add_keys`. Events are delivered out of position order, so `_fresh` does not advance, and
    `_ahead` holds every position that was taken or settled.
    """

    __slots__ = ("_scanned",)

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        super().__init__(policy, cursor, retries)
        # Invariant: each unsettled position below this was passed to `_add_run`.
        self._scanned = cursor.low

    def is_exhausted(self, end: int) -> bool:
        """Tell whether the memory limit keeps the queue from reading all keys below `end`."""
        return not self._room() and self._cursor.next_unsettled(self._scanned) < end

    def keys_wanted(self, first: int, end: int) -> Run | None:
        """Return the next range of events whose keys to pass to `add_keys`, or None.

        `[first, end)` are the positions that the log has.
        """
        if not (room := self._room()):
            return None
        start = self._cursor.next_unsettled(max(first, self._scanned))
        return (start, min(end, start + min(room, READ_STEP))) if start < end else None

    def add_keys(self, start: int, keys: Sequence[bytes | None]) -> None:
        """Record the keys of consecutive events, the first of which is numbered `start`.

        The entries of hidden positions are ignored.
        """
        self._scanned = self.visible.first(start + len(keys))
        for first, last in self._cursor.unsettled(start, start + len(keys)):
            self._add_run(first, keys[first - start : last - start])

    def add_expiries(self, expiries: Mapping[int, int]) -> None:
        """Record expiry times for events just passed to `add_keys`. Only `KeyedQueue` uses them."""

    def revive(self, saved: RetryTable, now_ms: int) -> None:
        """Make the events that were set aside deliverable again, which needs all keys read anew."""
        self._read_anew()
        super().revive(saved, now_ms)

    def _requeue_unsent(self, span: Piece, now_ms: int) -> None:
        for piece in self._leases.exact([span]):
            self._requeue_same_attempt(piece, now_ms)

    def _read_anew(self) -> None:
        """Forget the keys of the waiting events, so that they are read again from the cursor on."""
        self._scanned = self._cursor.low
        self._forget_waiting()

    @abstractmethod
    def _forget_waiting(self) -> None:
        """Forget the keys of the events that wait for their first delivery."""

    @abstractmethod
    def _room(self) -> int:
        """Return how many more keys may be read."""

    @abstractmethod
    def _add_run(self, start: int, keys: Sequence[bytes | None]) -> None:
        """Record the keys of consecutive unsettled events."""


def shortened(key: bytes) -> bytes:
    """Return a key, or its digest if it is long."""
    return key if len(key) <= _KEY_BYTES else hashlib.blake2b(key, digest_size=_KEY_BYTES).digest()


def within(positions: Collection[int], start: int, stop: int) -> list[int]:
    """Return the `positions` in `[start, stop)`, iterating over whichever is smaller."""
    if stop - start <= len(positions):
        return [position for position in range(start, stop) if position in positions]
    return [position for position in positions if start <= position < stop]
