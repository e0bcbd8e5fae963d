"""Delivery in which keys take turns, so that one key's backlog does not delay the others.

Each turn delivers one of a key's due retries, or else its oldest fresh event. Events without a key share
one turn. Unlike in a keyed group, several events of a key can be leased at once.
"""

from __future__ import annotations

import struct
import weakref
from collections import OrderedDict
from itertools import groupby
from types import MethodType
from typing import TYPE_CHECKING, Final

from chronosdb.sched.group import Grant
from chronosdb.sched.lease import Lease, Stage
from chronosdb.sched.look_ahead import READ_STEP, LookAheadQueue, shortened, within

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.lease import Piece
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.retry_table import Retry, RetryRows
    from chronosdb.sched.runs import Run

#: The most keys that wait, and the most runs. Consecutive events of one key are a single run.
KEYS_MAX: Final = 65_536
RUNS_MAX: Final = 262_144
#: The most unfinished deliveries whose keys are kept. The retries of others share the keyless turn.
OWNERS_MAX: Final = 262_144
_RUN: Final = struct.Struct("qq")
_POSITION: Final = struct.Struct("q")


class FairQueue(LookAheadQueue):
    """A queue that delivers one event of each waiting key in turn.

    An event that is acked or purged while it waits stays listed, and is skipped when it comes up.
    """

    __slots__ = (
        "__weakref__",
        "_must_sort",
        "_owners",
        "_retry_turns",
        "_runs",
        "_turns",
        "_unhandled",
        "_withheld_keys",
    )

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        super().__init__(policy, cursor, retries)
        # The waiting keys in the order of their turns, with their packed runs; b"" is no key.
        self._turns: OrderedDict[bytes, bytearray] = OrderedDict()
        self._runs = 0
        # Those of these keys that have due retries, with their packed positions.
        self._retry_turns: OrderedDict[bytes, bytearray] = OrderedDict()
        # The keys of the unsettled events that were delivered.
        self._owners: dict[int, bytes] = {}
        self._retries.on_due = MethodType(FairQueue._list_retries, weakref.proxy(self))
        # Events that had their turn, but were put back unhandled. They go first: in the order of
        # their turns if they were never sent, and else in position order, which is that of each key.
        # The next is last: an empty list is far smaller than an empty deque.
        self._unhandled: list[Run] = []
        self._must_sort = False
        # The keys of withheld events. Their later events get no turn, which keeps each key's order.
        self._withheld_keys: dict[bytes, None] = {}  # An empty set is three times as large.

    def end_withholding(self) -> None:
        """Make the withheld events deliverable, by reading all keys again."""
        super().end_withholding()
        self._withheld_keys.clear()
        self._turns.clear()
        self._retry_turns.clear()
        self._runs = 0
        self._scanned = self._cursor.low

    def keys_wanted(self, first: int, end: int) -> Run | None:
        """Return the next events whose keys are needed, among the stored ones, `[first, end)`."""
        self._next_run()  # Purged events must not keep a full look-ahead from moving on.
        return super().keys_wanted(first, end)

    def take(
        self,
        member: int,
        limit: int,
        end: int,
        now_ms: int,
        *,
        buffered: bool = False,
        lease_ms: int = 0,
    ) -> list[Grant]:
        """Lease up to `limit` events to a consumer, in the order of their keys' turns."""
        if not self.has_work(end, now_ms):
            return []
        if self._next_run() is None:
            # The queue is full of retries whose keys are not read, and may not be until some go.
            return super().take(member, limit, end, now_ms, buffered=buffered, lease_ms=lease_ms)
        stage = Stage.BUFFERED if buffered else Stage.STARTED
        first = Lease(member, 1, now_ms + (lease_ms or self.policy.ack_timeout_ms), 0, stage)
        pieces: list[Piece] = []
        is_full = self.is_full
        while limit > 0 and (turn := self._next_turn(is_full)) is not None and turn[1][0] < end:
            key, (start, stop) = turn
            if self._retries and (retry := self._retries.due(start)) is not None:
                self._retries.drop(start, stop)
                lease = Lease(member, retry.attempt, first.deadline_ms, retry.failures, stage)
            else:
                count = limit if key is None or len(self._turns) == 1 else 1
                stop, lease = min(stop, start + count, end), first
                self._reserve(start, stop)
                if key and len(self._owners) < OWNERS_MAX:
                    self._owners.update(dict.fromkeys(range(start, stop), key))
            limit -= stop - start
            self._end_turn(key)
            if pieces and pieces[-1][1:] == (start, lease):
                start = pieces.pop()[0]
            pieces.append((start, stop, lease))
        for piece in pieces:
            self._leases.grant(*piece)
        return [Grant(start, stop, lease.attempt) for start, stop, lease in pieces]

    def undo_take(self, grants: Sequence[Grant], sent: int, now_ms: int) -> None:
        """Cancel the leases of events that were not sent. They keep the order of their turns."""
        super().undo_take(grants, sent, now_ms)
        self._must_sort = False

    def has_work(self, end: int, now_ms: int) -> bool:
        """Tell whether a due retry or a new event is ready to be delivered."""
        has_retry = bool(self._retries) and self._retries.has_due(end, now_ms)
        if self._departures or self.is_full:
            return has_retry and not self._departures
        return (run := self._next_run()) is not None and run[0] < end

    def commit(self, start: int, stop: int) -> None:
        """Mark the events numbered `[start, stop)` as finished, once their ack is durable."""
        super().commit(start, stop)
        for position in within(self._owners, start, stop):
            del self._owners[position]

    def _forget_waiting(self) -> None:
        self._turns.clear()
        self._retry_turns.clear()
        self._runs = 0

    def _room(self) -> int:
        room = min(KEYS_MAX - len(self._turns) - len(self._withheld_keys), RUNS_MAX - self._runs)
        return room if room >= READ_STEP else 0  # Fewer keys are not worth a read.

    def _add_run(self, start: int, keys: Sequence[bytes | None]) -> None:
        if self._retries:
            self._add_saved_retries(start, keys)
        for resumed in self._leases.overlaps(start, start + len(keys)):
            for position in range(*resumed[:2]):
                self._note_owner(position, keys[position - start])
        for whole_key, same in groupby(keys):
            first, start = start, start + len(list(same))
            key = shortened(whole_key or b"")
            if key and self.withheld.count and self.withheld.overlaps(first, start):
                self._withheld_keys[key] = None
            if key in self._withheld_keys:
                continue
            runs = self._turns.setdefault(key, bytearray())
            if runs and (last := _RUN.unpack_from(runs, len(runs) - _RUN.size))[1] == first:
                _RUN.pack_into(runs, len(runs) - _RUN.size, last[0], start)
            else:
                runs += _RUN.pack(first, start)
                self._runs += 1

    def _add_saved_retries(self, start: int, keys: Sequence[bytes | None]) -> None:
        """Learn the keys of the retries that an earlier leader has left."""
        for position in self._retries.following(start, len(keys))["position"].tolist():
            if position < start + len(keys):
                self._note_owner(position, keys[position - start])
                if self._retries.due(position) is not None:
                    self._list_retry(position)

    def _note_owner(self, position: int, key: bytes | None) -> None:
        if key and len(self._owners) < OWNERS_MAX:
            self._owners[position] = shortened(key)

    def _list_retries(self, rows: RetryRows) -> None:
        for position in rows["position"][rows["position"] < self._scanned].tolist():
            self._list_retry(position)

    def _list_retry(self, position: int) -> None:
        key = self._owners.get(position, b"")
        self._turns.setdefault(key, bytearray())
        self._retry_turns.setdefault(key, bytearray()).extend(_POSITION.pack(position))

    def _next_run(self) -> Run | None:
        turn = self._next_turn(self.is_full)
        return turn and turn[1]

    def _next_turn(self, retries_only: bool) -> tuple[bytes | None, Run] | None:
        """Return the next key, or None for unhandled events, with a retry or a run of fresh ones.

        Drop the entries that precede them.
        """
        if self._must_sort:
            self._unhandled, self._must_sort = sorted(self._unhandled, reverse=True), False
        while self._unhandled and not retries_only:
            start, stop = self._unhandled[-1]
            if self._retries and self._retries.due(start) is not None:
                return None, (start, start + 1)
            if (gap := self._ahead.next_gap(start, stop)) is not None:
                return None, gap
            self._unhandled.pop()
        turns = self._retry_turns if retries_only else self._turns
        while turns:
            key = next(iter(turns))
            run = self._first_retry(key) if retries_only else self._oldest(key)
            if run is not None:
                return key, run
        return None

    def _end_turn(self, key: bytes | None) -> None:
        """Move a key to the back, unless it has nothing left."""
        if key is None:
            self._next_turn(retries_only=False)  # Unlists a retry before it can become due again.
        elif self._oldest(key) is not None:
            self._turns.move_to_end(key)
            if key in self._retry_turns:
                self._retry_turns.move_to_end(key)

    def _first_retry(self, key: bytes) -> Run | None:
        """Return a key's first due retry, or unlist the key's retries if it has none."""
        positions = self._retry_turns[key]
        while positions:
            [position] = _POSITION.unpack_from(positions)
            if self._retries.due(position) is not None:
                return position, position + 1
            del positions[: _POSITION.size]
        del self._retry_turns[key]
        return None

    def _oldest(self, key: bytes) -> Run | None:
        """Return a key's first due retry or its first fresh events, or forget it if it has none."""
        if key in self._retry_turns and (retry := self._first_retry(key)) is not None:
            return retry
        runs = self._turns[key]
        while runs:
            if (gap := self._ahead.next_gap(*_RUN.unpack_from(runs))) is not None:
                return gap
            del runs[: _RUN.size]
            self._runs -= 1
        del self._turns[key]
        return None

    def _put_back(self, piece: Piece, now_ms: int) -> None:
        super()._put_back(piece, now_ms)
        start, stop, lease = piece
        self._must_sort = True
        if lease.attempt == 1:
            self._unhandled.append((start, stop))
        elif self._retries.has_due(stop, now_ms):
            self._unhandled.extend((at, at + 1) for at in reversed(range(start, stop)))
