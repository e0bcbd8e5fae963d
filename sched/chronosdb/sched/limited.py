"""Fair delivery with limits per key.

A key at its limit is *held*: it leaves the turns until one of its leases ends or its rate allows the next
delivery, and costs nothing meanwhile. Events without a key share one turn, and have no limit.
"""

from __future__ import annotations

import heapq
import weakref
from collections import OrderedDict
from types import MethodType
from typing import TYPE_CHECKING, Final

from chronosdb.sched.fair import KEYS_MAX
from chronosdb.sched.group import Grant
from chronosdb.sched.key_limits import KeyLeases, KeyLimits, Pacer
from chronosdb.sched.key_lines import KeyLines
from chronosdb.sched.lease import Lease, Stage
from chronosdb.sched.look_ahead import READ_STEP, LookAheadQueue, shortened, within
from chronosdb.sched.runs import RunSet

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.group import Failure
    from chronosdb.sched.lease import Piece
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.retry_table import RetryRows
    from chronosdb.sched.runs import Run

#: No more keys are read while this many have waiting events, held or not.
LINES_MAX: Final = 262_144


class LimitedQueue(LookAheadQueue):
    """A queue that delivers one event of each key in turn, as far as the key's limits allow.

    Its caller also passes the keys that `rereads_wanted` names to `add_rereads`. The queue calls `wake`
    when it may have new events to deliver or keys to read.
    """

    _leases: KeyLeases

    def __init__(self, policy: RetryPolicy, cursor: Cursor, wake: Callable[[], None]) -> None:
        super().__init__(policy, cursor)
        self.limits = KeyLimits()
        self._wake = wake
        self._leases = KeyLeases(MethodType(LimitedQueue._free, weakref.proxy(self)))
        self._retries.on_due = MethodType(LimitedQueue._list_retries, weakref.proxy(self))
        self._pacer = Pacer(None)
        self._lines = KeyLines()
        # A heap of each key's due retries. Those that have ended are dropped when they come up.
        self._due: dict[bytes, list[int]] = {}
        # Invariant: a key with a listed event is in one of the next four. `_passed` has those that
        # missed their turn because only retries were delivered.
        self._turns: OrderedDict[bytes, None] = OrderedDict()
        self._passed: OrderedDict[bytes, None] = OrderedDict()
        self._held: dict[bytes, None] = {}
        self._withheld_keys: dict[bytes, None] = {}

    def set_limits(self, limits: KeyLimits) -> None:
        """Change the limits. Existing leases count, but deliveries under another rate do not."""
        if limits.rate != self.limits.rate:
            self._pacer = Pacer(limits.rate)
        self.limits = limits
        self._turns.update(self._held)
        self._held.clear()

    def is_at_limit(self, key: bytes | None, now_ms: int) -> bool:
        """Tell whether a key's limits allow it no delivery now."""
        return not self._allows(shortened(key or b""), now_ms)

    def count_held(self, now_ms: int) -> int:
        """Count the keys whose events were found to wait for their limits."""
        self.has_work(0, now_ms)
        return len(self._held)

    def rereads_wanted(self, first: int, end: int) -> Run | None:
        """Return the next events whose keys are needed again, among the stored `[first, end)`."""
        self._leases.unknown.remove(0, first)
        if (unknown := self._leases.unknown.first()) is not None:
            start = unknown[0]
            return (start, min(end, start + READ_STEP)) if start < end else None
        while (wanted := self._lines.wanted()) is not None:
            start = self._cursor.next_unsettled(max(first, wanted))
            if start < self._scanned:
                stop = min(end, self._scanned, start - start % READ_STEP + READ_STEP)
                return (start, stop) if start < stop else None
            self.add_rereads(start, ())
        return None

    def add_rereads(self, start: int, keys: Sequence[bytes | None]) -> None:
        """Record the keys of the first events that `rereads_wanted` has just named."""
        short = _shortened(keys)
        if self._leases.unknown:
            for run in self._leases.unknown.overlaps(start, start + len(keys)):
                for position in range(*run):
                    self._identify(position, short[position - start])
        else:
            taken = RunSet() if self.withheld else self._ahead  # Withheld events must be listed.
            for key in self._lines.refill(start, short, self._scanned, taken):
                self._offer(key)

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
        stage = Stage.BUFFERED if buffered else Stage.STARTED
        first = Lease(member, 1, now_ms + (lease_ms or self.policy.ack_timeout_ms), 0, stage)
        grants: list[Grant] = []
        is_full = self.is_full
        for _ in range(limit):
            if (turn := self._next_turn(now_ms, retries_only=is_full)) is None or turn[1] >= end:
                break
            key, position = turn
            grant = Grant(position, position + 1, self._lease(key, position, first))
            if grants and grants[-1][1:] == (position, grant.attempt):
                grant = grant._replace(start=grants.pop().start)
            grants.append(grant)
            self._pacer.spend(key, now_ms)
            self._passed.pop(key, None)
            self._turns.pop(key, None)
            if self._next_of(key, now_ms) is not None:
                self._turns[key] = None
        return grants

    def undo_take(self, grants: Sequence[Grant], sent: int, now_ms: int) -> None:
        """Cancel the leases of events that were not sent. Their keys keep their turns and rates."""
        unsent = [at for grant in grants for at in range(grant.start, grant.stop)][sent:]
        self.refund(unsent, now_ms)
        super().undo_take(grants, sent, now_ms)
        for position in reversed(unsent):
            key = self._leases.owners[position]
            self._turns[key] = None
            self._turns.move_to_end(key, last=False)

    def refund(self, positions: Iterable[int], now_ms: int) -> None:
        """Let events that were just taken, and will not be sent, use none of their keys' rates."""
        for position in positions:
            self._pacer.refund(self._leases.owners[position], now_ms)

    def has_work(self, end: int, now_ms: int) -> bool:
        """Tell whether a key that is below its limits has a due retry or a new event."""
        if self._retries.count:
            self._retries.has_due(end, now_ms)  # Lists them.
        self._end_sleeps(now_ms)
        if self._departures or self._has_uncounted_leases():
            return False
        had_room = self._room()
        refills = self._lines.refills
        turn = self._next_turn(now_ms, retries_only=self.is_full)
        if self._lines.refills > refills or (self._room() and not had_room):
            self._wake()
        return turn is not None and turn[1] < end

    def expire(
        self, now_ms: int, unit: float, is_lost: Callable[[int], bool] | None = None
    ) -> list[Failure]:
        """End the leases whose ack deadline has passed, and the waits for a rate that are over."""
        self._end_sleeps(now_ms)
        return super().expire(now_ms, unit, is_lost)

    def next_event_ms(self) -> int | None:
        """Return when a lease expires, a retry becomes due, or a held key's rate frees it."""
        times = super().next_event_ms(), self._pacer.next_wake_ms()
        return min((time_ms for time_ms in times if time_ms is not None), default=None)

    def set_back(self, by_ms: int, now_ms: int) -> RetryRows:
        """Move all deadlines earlier after the clock jumped back; return the changed retries."""
        self._pacer.set_back(by_ms)
        return super().set_back(by_ms, now_ms)

    def commit(self, start: int, stop: int) -> None:
        """Mark the events numbered `[start, stop)` as finished, once their ack is durable."""
        super().commit(start, stop)
        if self._leases.unknown.remove(start, stop):
            self._wake()
        for position in within(self._leases.owners, start, stop):
            del self._leases.owners[position]

    def end_withholding(self) -> None:
        """Make the withheld events deliverable, and give their keys turns again."""
        super().end_withholding()
        self._turns.update(self._withheld_keys)
        self._withheld_keys.clear()

    def _has_uncounted_leases(self) -> bool:
        """Tell whether consumers may hold events whose keys are not read yet."""
        last = self.withheld.last()
        return bool(self._leases.unknown) or (last is not None and last[1] > self._scanned)

    def _allows(self, key: bytes, now_ms: int) -> bool:
        limit = self.limits.concurrency
        has_slot = limit is None or self._leases.by_key.get(key, 0) < limit
        return not key or (has_slot and self._pacer.allows(key, now_ms))

    def _next_turn(self, now_ms: int, *, retries_only: bool) -> tuple[bytes, int] | None:
        """Return the next key with its event, and drop the keys before it from the turns."""
        while turns := self._turns if retries_only else self._passed or self._turns:
            key = next(iter(turns))
            if (position := self._next_of(key, now_ms)) is not None:
                if key in self._due or not retries_only:
                    return key, position
                self._passed[key] = None
            del turns[key]
        return None

    def _next_of(self, key: bytes, now_ms: int) -> int | None:
        """Return the event that a key may be sent now. Hold the key if its limits forbid that."""
        if key in self._withheld_keys:
            return None
        if (position := self._first_retry(key)) is None:
            position = self._lines.first(key, self._ahead)
        if position is None or self._allows(key, now_ms):
            return position
        self._held[key] = None
        if not self._pacer.allows(key, now_ms):
            self._pacer.sleep(key)
        return None

    def _first_retry(self, key: bytes) -> int | None:
        due = self._due.get(key)
        while due:
            if self._retries.due(due[0]) is not None:
                return due[0]
            heapq.heappop(due)
        self._due.pop(key, None)
        return None

    def _lease(self, key: bytes, position: int, lease: Lease) -> int:
        """Lease a key's next event, given the lease of a first attempt. Return the attempt."""
        if key in self._due and (retry := self._retries.due(position)) is not None:
            self._retries.drop(position, position + 1)
            lease = lease._replace(attempt=retry.attempt, failures=retry.failures)
        else:
            self._reserve(position, position + 1)
        self._leases.owners[position] = key
        self._leases.grant(position, position + 1, lease)
        return lease.attempt

    def _offer(self, key: bytes) -> None:
        """Give a turn to a key that has gained an event, unless it has one or is held."""
        if key not in self._held:
            self._turns[key] = None

    def _free(self, key: bytes) -> None:
        """Give a turn to a held key that may be below its limits again."""
        if key in self._held:
            del self._held[key]
            self._turns[key] = None
            self._wake()

    def _end_sleeps(self, now_ms: int) -> None:
        for key in self._pacer.woken(now_ms):
            self._free(key)

    def _identify(self, position: int, key: bytes) -> None:
        """Record the key of an event that was delivered, and list the event if it waits again."""
        self._leases.identify(position, key)
        if self._retries.count and self._retries.due(position) is not None:
            heapq.heappush(self._due.setdefault(key, []), position)
            self._offer(key)
        elif position < self._scanned and position not in self._ahead:
            self._lines.put_back(key, position)
            self._offer(key)

    def _relist(self, positions: Iterable[int]) -> None:
        """List events that wait again. Those with unknown keys follow once these are read."""
        for position in positions:
            if (key := self._leases.owners.get(position)) is not None:
                self._identify(position, key)

    def _list_retries(self, rows: RetryRows) -> None:
        self._relist(rows["position"].tolist())

    def _put_back(self, piece: Piece, now_ms: int) -> None:
        super()._put_back(piece, now_ms)
        self._relist(range(*piece[:2]))

    def _forget_waiting(self) -> None:
        self._lines = KeyLines()

    def _room(self) -> int:
        room = min(KEYS_MAX - len(self._turns), LINES_MAX - len(self._lines))
        return room if room >= READ_STEP else 0  # Fewer keys are not worth a read.

    def _add_run(self, start: int, keys: Sequence[bytes | None]) -> None:
        short = _shortened(keys)
        stop = start + len(keys)
        self._lines.extend(start, short)
        for key in dict.fromkeys(short):
            self._offer(key)
        for first, last in self.withheld.overlaps(start, stop):
            self._withheld_keys.update(dict.fromkeys(short[first - start : last - start]))
        if self._retries.count:
            for position in self._retries.following(start, len(keys))["position"].tolist():
                if position < stop:
                    self._identify(position, short[position - start])


def _shortened(keys: Sequence[bytes | None]) -> list[bytes]:
    distinct = {key: shortened(key or b"") for key in set(keys)}
    return list(map(distinct.__getitem__, keys))
