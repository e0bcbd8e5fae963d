"""Delivery in key order: events of different keys in parallel, those of one key one at a time.

A key's *head* is its first unsettled event. Only heads and events without a key are delivered. The
next event becomes the head once the previous one is durably settled, so a new leader finds the same
heads by reading keys from the group's cursor onwards.

A *rerun* is the exception, because a later event of its key may have started since it failed. Its
retry is *held* until it is the head, and gives that place up to an event that was delivered already.
"""

import struct
from typing import TYPE_CHECKING, Final

from chronosdb.sched.cursor import POSITION_MAX
from chronosdb.sched.group import Failure
from chronosdb.sched.look_ahead import READ_STEP, LookAheadQueue, shortened, within
from chronosdb.sched.runs import NO_RUNS, RunSet

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.lease import Piece
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.retry_table import Retry
    from chronosdb.sched.runs import Run

#: No more keys are read while this many have a head, or this many events wait behind heads.
KEYS_MAX: Final = 65_536
BLOCKED_MAX: Final = 262_144
_POSITION: Final = struct.Struct("q")


class KeyedQueue(LookAheadQueue):
    """A queue that withholds each event until the earlier events of its key are settled."""

    __slots__ = (
        "_behind",
        "_blocked",
        "_duplicates",
        "_expiries",
        "_heads",
        "_held",
        "_ready",
        "_reruns",
        "_unblocked",
        "_unchecked",
    )

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        # Saved retries need not wait for their keys: they were delivered, so they are heads.
        super().__init__(policy, cursor, retries)
        # Invariant: each unsettled position that was read has no key, or is here or in `_behind`.
        self._heads: dict[int, bytes] = {}
        # For each key that has a head, the packed positions that follow it.
        self._behind: dict[bytes, bytearray] = {}
        self._blocked = 0
        # The fresh positions that may be delivered.
        self._ready = RunSet()
        # The withheld positions that become ready when the withholding ends.
        self._unblocked = RunSet()
        # Positions that one member acked late while another still holds a lease on them.
        self._duplicates: set[int] = set()
        # The expiry times of unsettled events. A retry is due by then at the latest, so that an
        # expired event does not block its key for the rest of its backoff.
        self._expiries: dict[int, int] = {}
        # The unsettled reruns, which do not expire, and those of them whose retries are held.
        self._reruns = self._held = NO_RUNS
        # The heads that are held because an event behind them may have been delivered.
        self._unchecked = NO_RUNS

    @property
    def is_paused(self) -> bool:
        """Whether a memory limit keeps new events from being delivered."""
        return self.is_full or not self._room()

    def keys_wanted(self, first: int, end: int) -> Run | None:
        """Return the next events whose keys are needed; none while many events are ready."""
        return None if len(self._ready) >= READ_STEP else super().keys_wanted(first, end)

    def add_expiries(self, expiries: Mapping[int, int]) -> None:
        """Record when some of the events that `add_keys` was just given expire."""
        for position, expires_ms in expiries.items():
            if not (self._cursor.is_settled(position) or position in self._reruns):
                self._expiries[position] = expires_ms
                self._retries.bring_forward(position, expires_ms)

    def add_keys(self, start: int, keys: Sequence[bytes | None]) -> None:
        """Record the keys of consecutive events, which may be the last that a rerun waits for."""
        super().add_keys(start, keys)
        self._check_reruns()

    def rerun(self, position: int, retry: Retry, key: bytes | None) -> None:
        """Give a reopened event a retry, and a place at the end of its key's line."""
        super().rerun(position, retry, key)
        self.restore_reruns({position: retry})
        if position < self._scanned:
            self._add(position, key)
            self._check_reruns()

    def restore_reruns(self, reruns: Mapping[int, Retry]) -> None:
        """Name the unsettled reruns. One that has failed again since then is its key's head."""
        if reruns and self._reruns is NO_RUNS:
            self._reruns = RunSet()
            self._held = RunSet()
            self._unchecked = RunSet()
        for position, retry in reruns.items():
            self._reruns.add(position, position + 1)
            if (own := self._retries.waiting(position)) and own.attempt == retry.attempt:
                self._held.add(position, position + 1)
                self._retries.hold(position)

    def ack(self, start: int, stop: int, end: int = 0, member: int | None = None) -> list[Run]:
        """Record an ack. If it comes from the consumer `member`, others keep their leases.

        A late ack can find its event redelivered to another consumer. That delivery is a
        *duplicate*. The key stays blocked until it ends too, because it could otherwise be handled
        after the key's next event.
        """
        leases = self._leases.overlaps(start, stop)
        for position in within(self._duplicates, start, stop):
            [piece] = self._leases.settle(position, position + 1)
            if piece[2].member == member or member is None:
                self._end_duplicate(piece)
        acked = super().ack(start, stop, end)
        for first, last, lease in leases:
            if member not in {None, lease.member}:
                for position in range(first, last):
                    self._duplicates.add(position)
                    self._leases.grant(position, position + 1, lease)
        return acked

    def commit(self, start: int, stop: int) -> None:
        """Mark the events numbered `[start, stop)` as finished, and unblock their keys."""
        super().commit(start, stop)
        self._unblock(start, stop)
        if self._reruns.count:
            self._reruns.remove(start, stop)
            self._check_reruns()

    def set_aside(self, start: int, stop: int) -> None:
        """Treat the events numbered `[start, stop)` as ended, and unblock their keys."""
        super().set_aside(start, stop)
        for run in self._aside.overlaps(start, stop):
            self._unblock(*run)

    def _forget_waiting(self) -> None:
        # A head that was already delivered stays the head, even if an earlier event of its key is
        # revived. Otherwise the two could run at the same time.
        self._heads = {at: key for at, key in self._heads.items() if at in self._ahead}
        self._behind = {key: bytearray() for key in self._heads.values()}
        self._blocked = 0
        self._ready = RunSet()

    def _unblock(self, start: int, stop: int) -> None:
        """Advance the keys whose heads in `[start, stop)` have ended, unless a duplicate runs."""
        for position in within(self._expiries, start, stop) if self._expiries else ():
            del self._expiries[position]
        for position in within(self._heads, start, stop):
            if position not in self._duplicates:
                self._advance(position)

    def end_withholding(self) -> None:
        """Make the withheld events deliverable, as far as their keys allow."""
        super().end_withholding()
        for run in self._unblocked:
            for fresh in self._ahead.gaps(*run):
                self._ready.add(*fresh)
        self._unblocked = RunSet()
        for position in (at for run in self._held for at in range(*run)):
            self._retries.hold(position)
        self._check_reruns()

    def _check_reruns(self) -> None:
        """Release the unchecked heads, as soon as the keys of all delivered events are known."""
        if not self._unchecked.count or self.withheld.count:
            return
        is_unread = self.next_leases(self._scanned, 1) or len(self.next_retries(self._scanned, 1))
        if is_unread and self._room():
            return
        for head in [at for run in self._unchecked.remove(0, POSITION_MAX) for at in range(*run)]:
            behind = self._behind[self._heads[head]]
            waiting = [position for (position,) in _POSITION.iter_unpack(behind)]
            if (first := next(filter(self._was_delivered, waiting), None)) is None:
                self._release(head)
            else:
                self._heads[first] = self._heads.pop(head)
                _POSITION.pack_into(behind, _POSITION.size * waiting.index(first), head)

    def _was_delivered(self, position: int) -> bool:
        return bool(self._leases.holder(position)) or position in self._retries

    def _release(self, position: int) -> None:
        if self._held.remove(position, position + 1) and position not in self.withheld:
            self._retries.release(position)

    def _forget(self, start: int, stop: int) -> None:
        super()._forget(start, stop)
        if self._held.count:
            self._held.remove(start, stop)

    def _room(self) -> int:
        return min(KEYS_MAX - len(self._heads), BLOCKED_MAX - self._blocked)

    def _add_run(self, start: int, keys: Sequence[bytes | None]) -> None:
        for first, last in self._aside.gaps(start, start + len(keys)):
            for position in range(first, last):
                if position not in self._heads:
                    self._add(position, keys[position - start])

    def _add(self, position: int, key: bytes | None) -> None:
        """Queue an event behind its key's head. With no head or no key, it is deliverable now."""
        if key is not None:
            key = shortened(key)
            if key in self._behind:
                self._behind[key] += _POSITION.pack(position)
                self._blocked += 1
                return
            self._heads[position] = key
            self._behind[key] = bytearray()
        if position in self._held and key is not None:
            self._unchecked.add(position, position + 1)
        else:
            self._offer(position)

    def _advance(self, head: int) -> None:
        """Replace a settled head with the next unsettled event of its key."""
        key = self._heads.pop(head)
        behind = self._behind[key]
        is_unchecked = self._unchecked.count and self._unchecked.remove(head, head + 1)
        while behind:
            [position] = _POSITION.unpack_from(behind)
            del behind[: _POSITION.size]
            self._blocked -= 1
            if not (self._cursor.is_settled(position) or position in self._aside):
                self._heads[position] = key
                if is_unchecked and position in self._held:
                    self._unchecked.add(position, position + 1)
                else:
                    self._offer(position)
                return
        del self._behind[key]

    def _offer(self, position: int) -> None:
        """Make an event that no other blocks ready, unless it was delivered or is withheld."""
        if position not in self._ahead:
            self._ready.add(position, position + 1)
        elif position in self._held:
            self._release(position)
        elif position in self.withheld:
            self._unblocked.add(position, position + 1)

    def _end_duplicate(self, piece: Piece) -> bool:
        """Return whether an ended lease was a duplicate, whose event must not be requeued.

        If so, and the event's ack is committed, its key is unblocked.
        """
        position = piece[0]
        if position not in self._duplicates:
            return False
        self._duplicates.remove(position)
        self.suspects.clear(position, position + 1)
        if position in self._heads and self._cursor.is_settled(position):
            self._advance(position)
        return True

    def _has_fresh(self, end: int) -> bool:
        first = self._ready.first()
        return first is not None and first[0] < end

    def _take_fresh(self, limit: int, end: int) -> list[Run]:
        taken = []
        while limit > 0 and (run := self._ready.first()) is not None and run[0] < end:
            start, stop = run[0], min(run[1], run[0] + limit, end)
            limit -= stop - start
            taken.append((start, stop))
            self._reserve(start, stop)
        return taken

    def _reserve(self, start: int, stop: int) -> None:
        super()._reserve(start, stop)
        self._ready.remove(start, stop)

    def _requeue_same_attempt(self, piece: Piece, now_ms: int) -> None:
        if not self._end_duplicate(piece):
            super()._requeue_same_attempt(piece, now_ms)
            if piece[2].attempt == 1:
                self._ready.add(*piece[:2])

    def _requeue_next_attempt(self, piece: Piece, now_ms: int) -> None:
        if not self._end_duplicate(piece):
            super()._requeue_next_attempt(piece, now_ms)
            self._retry_by_expiry(piece)

    def _failed(
        self,
        piece: Piece,
        now_ms: int,
        unit: float,
        delay_ms: int | None = None,
        *,
        final: bool = False,
    ) -> list[Failure]:
        if self._end_duplicate(piece):
            return []
        failures = super()._failed(piece, now_ms, unit, delay_ms, final=final)
        self._retry_by_expiry(piece)
        return failures

    def _retry_by_expiry(self, piece: Piece) -> None:
        """Make the retries of an ended lease due no later than their events expire."""
        for position in within(self._expiries, *piece[:2]):
            self._retries.bring_forward(position, self._expiries[position])
