"""Delivery in which keys take turns, so that one key's backlog does not delay the others.

Each turn delivers one of a key's due retries, or else its oldest fresh event. Events without a key
share one turn. Unlike in a keyed group, several events of a key can be leased at once.

Keys may have limits. A key at its limit is *limited*: it leaves the turns until one of its leases ends
or its rate allows the next start, and costs nothing meanwhile. Events without a key have no limit.

An event is *listed* while it is in its key's line (`key_lines.py`) or among its key's due retries.
Once it is delivered, the queue remembers its key as its *owner*, so that a retry returns to the
right key.
"""

import heapq
import weakref
from collections import OrderedDict
from itertools import groupby
from types import MethodType
from typing import TYPE_CHECKING, Final

from chronosdb.sched.cursor import POSITION_MAX
from chronosdb.sched.group import Grant
from chronosdb.sched.key_limits import PERMIT_MS, KeyLimiter, KeyLimits
from chronosdb.sched.key_lines import KeyLines
from chronosdb.sched.lease import Lease, Stage
from chronosdb.sched.look_ahead import READ_STEP, LookAheadQueue, shortened, within
from chronosdb.sched.runs import NO_RUNS, RunSet

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from chronosdb.sched.cursor import Cursor
    from chronosdb.sched.group import Failure
    from chronosdb.sched.instant import Instant
    from chronosdb.sched.lease import Piece
    from chronosdb.sched.retry import RetryPolicy
    from chronosdb.sched.retry_table import Retry, RetryRows
    from chronosdb.sched.runs import Run

#: No more keys are read while this many wait for their turn.
KEYS_MAX: Final = 65_536
#: No more keys are read while this many have waiting events, including those that are limited.
LINES_MAX: Final = 262_144
#: The most owners that a queue without limits remembers. The retries of any further events share
#: the turn of the events without a key.
OWNERS_MAX: Final = 262_144
#: Stands for the key of a hidden position. It has no line, because `shortened` returns none so long.
_NO_EVENT: Final = bytes(32)


def _do_nothing() -> None:
    pass


class FairQueue(LookAheadQueue):
    """A queue that delivers one event of each key in turn, as far as the key's limits allow.

    Besides serving `keys_wanted`, the caller must read the keys that `rereads_wanted` names, and
    pass them to `add_rereads`. An event that is acked or purged while it waits stays listed, and is
    skipped when its turn comes. The key b"" stands for the events without a key.
    """

    __slots__ = (
        "__weakref__",
        "_due",
        "_has_lost_owners",
        "_last_turn",
        "_lines",
        "_must_reorder",
        "_owed",
        "_owners",
        "_passed",
        "_turn_numbers",
        "_turns",
        "_unknown",
        "_withheld_counts",
        "_withheld_owners",
        "limiter",
        "wake",
    )

    def __init__(
        self, policy: RetryPolicy, cursor: Cursor, retries: Mapping[int, Retry] | None = None
    ) -> None:
        super().__init__(policy, cursor, retries)
        #: Called when the queue may have new events to deliver or keys to read.
        self.wake: Callable[[], None] = _do_nothing
        #: None unless the keys have limits.
        self.limiter: KeyLimiter | None = None
        self._retries.on_due = MethodType(FairQueue._list_retries, weakref.proxy(self))
        self._lines = KeyLines()
        # A heap of each key's due retries. They are ordered by attempt and then position, so that
        # an event which keeps failing does not starve the others. Ended ones are dropped at the
        # top.
        self._due: dict[bytes, list[int]] = {}
        # Invariant: a key with a listed event is in `_turns`, `_passed` or `_withheld_counts`, or is
        # limited. `_passed` has the keys that missed their turn because only retries were delivered.
        self._turns: OrderedDict[bytes, None] = OrderedDict()
        self._passed: OrderedDict[bytes, None] = OrderedDict()
        # The keys of the unsettled events that were delivered. Events without a key have no entry.
        self._owners: dict[int, bytes] = {}
        self._has_lost_owners = False
        # Leased events whose keys are not known, as after a resumed lease. Nothing is delivered
        # until those keys are read.
        self._unknown = NO_RUNS
        # Turns are numbered, and `_turn_numbers` has the turn in which each event was delivered. If
        # an event comes back unstarted, its key can thus get its old place back.
        self._last_turn = 0
        self._turn_numbers: dict[int, int] = {}
        # The number of the earliest turn that each key is owed.
        self._owed: dict[bytes, int] = {}
        self._must_reorder = False
        # The number of withheld events of each key, and the key of each such event. A key gets no
        # turn while it has any, which preserves its order and its limits.
        self._withheld_counts: dict[bytes, int] = {}
        self._withheld_owners: dict[int, bytes] = {}

    # ---- limits ------------------------------------------------------------------------------

    def set_limits(self, limits: KeyLimits) -> None:
        """Change the limits. Existing leases count, and so do the starts under an earlier rate."""
        if self.limiter is None:
            self.limiter = KeyLimiter(MethodType(FairQueue._free, weakref.proxy(self)))
            if self._has_lost_owners:
                self._has_lost_owners = False
                self._read_anew()
            self._count_leases(0, POSITION_MAX)
        self.limiter.set_limits(limits)
        if limits == KeyLimits():
            self.limiter = None
        self._leases.on_end = None if self.limiter is None else self.limiter.end

    def is_at_limit(self, key: bytes | None, monotonic_ms: int) -> bool:
        """Tell whether a key's limits allow it no delivery now."""
        return self.limiter is not None and not self.limiter.allows(
            shortened(key or b""), monotonic_ms
        )

    def begin(self, start: int, stop: int, member: int, attempt: int, now: Instant) -> None:
        """Check events that a consumer asks to start against their keys' limits.

        An event that may start is charged to its key. Any other loses its lease and is requeued.
        """
        if self.limiter is not None:
            for position in self._held(self.limiter.unstarted, start, stop, member, attempt):
                is_permitted = position in self.limiter.permits
                if is_permitted or self.limiter.may_start(position, now.monotonic_ms):
                    self.limiter.start(position, now.monotonic_ms)
                else:
                    self._refuse(position, member, attempt, now)

    def claim(self, start: int, stop: int, member: int, attempt: int, now: Instant) -> list[Run]:
        """Let a consumer start events that it has not started under a permit, and renew permits."""
        if (limiter := self.limiter) is not None:
            self.end_permits(start, stop, member, now, were_used=False)
            # Their starts were charged for an earlier time.
            for position in self._held(limiter.presumed, start, stop, member, attempt):
                self._refuse(position, member, attempt, now)
            if not limiter.is_handed_over:
                limiter.permits_until_ms = now.monotonic_ms + PERMIT_MS
        return super().claim(start, stop, member, attempt, now)

    def end_permits(
        self, start: int, stop: int, member: int, now: Instant, *, were_used: bool
    ) -> None:
        """Take a consumer's word that it has started events under permits, or will not do so."""
        if (limiter := self.limiter) is None:
            return
        for position in self._held(limiter.permits, start, stop, member, 1):
            if were_used:
                limiter.start(position, now.monotonic_ms)
            else:
                limiter.permits.remove(position)
        if were_used:
            super().claim(start, stop, member, 1, now)

    def _refuse(self, position: int, member: int, attempt: int, now: Instant) -> None:
        """Requeue an event that its consumer may not start."""
        run = position, position + 1
        self.requeue(*run, member, attempt, now_ms=now.wall_ms, counts_attempt=False)
        self.wake()

    def started(self, start: int, stop: int, member: int, attempt: int, monotonic_ms: int) -> None:
        """Charge events that a consumer has started without asking to their keys."""
        if self.limiter is not None:
            for position in self._held(self.limiter.unstarted, start, stop, member, attempt):
                self.limiter.start(position, monotonic_ms)

    def _held(
        self, positions: Collection[int], start: int, stop: int, member: int, attempt: int
    ) -> list[int]:
        """Return those of some events that are in `[start, stop)`, and that `member` holds."""
        return [
            position
            for position in sorted(within(positions, start, stop))
            if (lease := self._leases.holder(position)) and lease[:2] == (member, attempt)
        ]

    def _count_leases(self, start: int, stop: int) -> None:
        """Count the leases in `[start, stop)` for their keys, if `take` has not done so.

        A lease whose key is not known is noted in `_unknown`, and counted once the key is read.
        """
        for first, last, _ in self._leases.overlaps(start, stop):
            for position in range(first, last):
                if (key := self._owners.get(position)) is None:
                    self._unknown = self._unknown or RunSet()
                    self._unknown.add(position, position + 1)
                elif self.limiter is not None:
                    self.limiter.count(position, key)

    def _free(self, key: bytes) -> None:
        """Give a turn to a key that was limited."""
        self._turns[key] = None
        self.wake()

    # ---- reading keys ------------------------------------------------------------------------

    def rereads_wanted(self, first: int, end: int) -> Run | None:
        """Return the next range of events whose keys to pass to `add_rereads`, or None.

        The keys of leased events come first, and then those that refill a line. `[first, end)` are
        the positions that the log has.
        """
        self._unknown.remove(0, first)
        if (unknown := self._unknown.first()) is not None:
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
        if start < self.visible.end:
            short = [
                key if at in self.visible else _NO_EVENT for at, key in enumerate(short, start)
            ]
        if not self._unknown:
            for key in self._lines.refill(start, short, self._scanned, self._ahead):
                self._offer(key)
            return
        for first, last in self._unknown.remove(start, start + len(keys)):
            for position in range(first, last):
                if key := short[position - start]:
                    self._owners[position] = key
                    self._count_leases(position, position + 1)
            self._relist(range(first, last))

    def _add_run(self, start: int, keys: Sequence[bytes | None]) -> None:
        short = _shortened(keys)
        stop = start + len(keys)
        self._lines.extend(start, short)
        for key in dict.fromkeys(short):
            self._offer(key)
        for first, last in self.withheld.overlaps(start, stop):
            self._note_withheld(first, short[first - start : last - start])
        if self._retries.count:
            retries = self._retries.following(start, len(keys))["position"]
            positions = retries[retries < stop].tolist()
            for position in positions:
                self._note_owner(position, position + 1, short[position - start])
            self._relist(positions)

    def _note_owner(self, start: int, stop: int, key: bytes) -> None:
        """Remember the key of some delivered events, unless `OWNERS_MAX` forbids it."""
        if not key:
            return
        if self.limiter is None and len(self._owners) >= OWNERS_MAX:
            self._has_lost_owners = True
        elif stop - start == 1:
            self._owners[start] = key
        else:
            self._owners.update(dict.fromkeys(range(start, stop), key))

    def _room(self) -> int:
        room = min(KEYS_MAX - len(self._turns), LINES_MAX - len(self._lines))
        return room if room >= READ_STEP else 0  # Fewer keys are not worth a read.

    def _forget_waiting(self) -> None:
        self._lines = KeyLines()
        self._due.clear()
        self._turns.clear()
        self._passed.clear()
        self._withheld_counts.clear()
        self._withheld_owners.clear()

    # ---- withheld events ---------------------------------------------------------------------

    def resume(
        self, start: int, stop: int, lease: Lease, replaces: Callable[[Lease], bool]
    ) -> None:
        """Restore a reported lease, and count its events against their keys' concurrency limits."""
        super().resume(start, stop, lease, replaces)
        self._count_leases(start, stop)

    def end_withholding(self) -> None:
        """Make the withheld events deliverable, by reading all keys again."""
        if self.withheld or self._withheld_counts:
            self._read_anew()
        super().end_withholding()

    def _note_withheld(self, start: int, keys: Sequence[bytes]) -> None:
        """Count the withheld events from position `start` on for their `keys`."""
        counts = self._withheld_counts
        for key, same in groupby(keys):
            positions = range(start, start + len(list(same)))
            start = positions.stop
            if key:
                counts[key] = counts.get(key, 0) + len(positions)
                # Beyond the limit, a key waits until the withholding ends.
                if len(self._withheld_owners) < OWNERS_MAX:
                    self._withheld_owners.update(dict.fromkeys(positions, key))

    def _forget(self, start: int, stop: int) -> None:
        """Stop tracking events, and give a key its turn back if it has no withheld ones left."""
        super()._forget(start, stop)
        for position in within(self._withheld_owners, start, stop) if self._withheld_owners else ():
            key = self._owners[position] = self._withheld_owners.pop(position)
            if left := self._withheld_counts.pop(key) - 1:
                self._withheld_counts[key] = left
            else:
                self._offer(key)
                self.wake()

    def _has_uncounted_leases(self) -> bool:
        """Tell whether consumers may hold events whose keys have not been read yet.

        Deliveries must wait for those keys, or else they could exceed a key's limits.
        """
        if self._unknown.count:
            return True
        last = self.withheld.last() if self.limiter is not None else None
        return last is not None and last[1] > self._scanned

    # ---- turns -------------------------------------------------------------------------------

    def take(
        self,
        member: int,
        limit: int,
        end: int,
        now: Instant,
        *,
        buffered: bool = False,
        lease_ms: int = 0,
    ) -> list[Grant]:
        """Lease up to `limit` events to a consumer, in the order of their keys' turns.

        Under a rate, the caller then reports each start with `begin` or `started`.
        """
        if not self.has_work(end, now):
            return []
        stage = Stage.BUFFERED if buffered else Stage.STARTED
        deadline_ms = now.monotonic_ms + (lease_ms or self.policy.ack_timeout_ms)
        first = Lease(member, 1, deadline_ms, 0, stage, now.monotonic_ms)
        pieces: list[Piece] = []
        is_full = self.is_full
        while (
            limit > 0 and (turn := self._next_turn(now.monotonic_ms, is_full)) and turn[1][0] < end
        ):
            key, (start, stop) = turn
            if key in self._due and (retry := self._retries.due(start)) is not None:
                self._retries.drop(start, stop)
                lease = first._replace(attempt=retry.attempt, failures=retry.failures)
            else:
                is_alone = len(self._turns) == 1 and not self._passed
                count = limit if is_alone and not (key and self.limiter) else 1
                stop = min(stop, start + count, end)
                lease = first
                self._reserve(start, stop)
            limit -= stop - start
            self._use_turn(key, start, stop, now.monotonic_ms)
            if pieces and pieces[-1][1:] == (start, lease):
                start = pieces.pop()[0]
            pieces.append((start, stop, lease))
        for piece in pieces:
            self._leases.grant(*piece)
        return [Grant(start, stop, lease.attempt) for start, stop, lease in pieces]

    def has_work(self, end: int, now: Instant) -> bool:
        """Tell whether a key that is below its limits has a due retry or a new event."""
        if self._retries.count:
            self._retries.has_due(end, now.wall_ms)  # Lists the retries that have become due.
        if self.limiter is not None:
            self.limiter.end_sleeps(now.monotonic_ms)
        if self._departures or self._has_uncounted_leases():
            return False
        if self._must_reorder:
            self._reorder()
        had_room = self._room()
        refills = self._lines.refills
        turn = self._next_turn(now.monotonic_ms, self.is_full)
        if self._lines.refills > refills or (not had_room and self._room()):
            self.wake()
        return turn is not None and turn[1][0] < end

    def return_turns(self, positions: Iterable[int]) -> None:
        """Give keys back the turns that they used for events which no handler has started.

        The keys move to the front of the turns at the next `has_work`.
        """
        for position in positions:
            key = self._owners.get(position, b"")
            number = self._turn_numbers.get(position, self._last_turn)
            self._owed[key] = min(number, self._owed.get(key, number))
            self._must_reorder = True

    def expire(
        self, now: Instant, unit: float, is_lost: Callable[[int], bool] | None = None
    ) -> list[Failure]:
        """End the leases whose ack deadline has passed, and the waits for a rate that are over."""
        if self.limiter is not None:
            self.limiter.end_sleeps(now.monotonic_ms)
        return super().expire(now, unit, is_lost)

    def next_event_ms(self, now: Instant) -> int | None:
        """Return when a lease expires, a retry becomes due, or a limited key's rate frees it."""
        own_ms = super().next_event_ms(now)
        wake_ms = None if self.limiter is None else self.limiter.rates.next_wake_ms()
        if wake_ms is None:
            return own_ms
        wake_ms = now.to_wall(wake_ms)
        return wake_ms if own_ms is None else min(own_ms, wake_ms)

    def commit(self, start: int, stop: int) -> None:
        """Mark the events numbered `[start, stop)` as finished, once their ack is durable."""
        super().commit(start, stop)
        if self._unknown.count and self._unknown.remove(start, stop):
            self.wake()
        if (
            stop - start == 1 and self.limiter is None
        ):  # Turns scatter the events, so this is usual.
            self._turn_numbers.pop(start, None)
            self._owners.pop(start, None)
            return
        for position in within(self._turn_numbers, start, stop):
            del self._turn_numbers[position]
        for position in within(self._owners, start, stop):
            key = self._owners.pop(position)
            if self.limiter is not None:
                self.limiter.forget(position, key)

    def rerun(self, position: int, retry: Retry, key: bytes | None) -> None:
        """Give a reopened event a retry, which takes its key's turn and counts for its limits."""
        super().rerun(position, retry, key)
        self._note_owner(position, position + 1, shortened(key or b""))

    def _next_turn(self, monotonic_ms: int, retries_only: bool) -> tuple[bytes, Run] | None:
        """Return the key whose turn it is, with its next events, or None.

        Keys before it that have nothing to send leave the turns. With `retries_only`, a key that
        has only fresh events moves to `_passed`, and goes first when fresh events are delivered
        again.
        """
        while turns := self._turns if retries_only else self._passed or self._turns:
            key = next(iter(turns))
            if (run := self._next_of(key, monotonic_ms)) is not None:
                if key in self._due or not retries_only:
                    return key, run
                self._passed[key] = None
            del turns[key]
        return None

    def _next_of(self, key: bytes, monotonic_ms: int) -> Run | None:
        """Return the events that a key may be sent now. If it is at a limit, mark it as limited."""
        if key in self._withheld_counts:
            return None
        run = self._first_retry(key) if key in self._due else None
        run = run or self._lines.first(key, self._ahead)
        if run is None or self.limiter is None or self.limiter.allows(key, monotonic_ms):
            return run
        self.limiter.limit(key, monotonic_ms)
        return None

    def _first_retry(self, key: bytes) -> Run | None:
        """Return a key's first due retry, after dropping the entries of retries that have ended."""
        due = self._due[key]
        while due:
            attempt, position = divmod(due[0], POSITION_MAX)
            if (retry := self._retries.due(position)) is not None and retry.attempt == attempt:
                return position, position + 1
            heapq.heappop(due)
        del self._due[key]
        return None

    def _use_turn(self, key: bytes, start: int, stop: int, monotonic_ms: int) -> None:
        """Record that a key is sent some events, and move it to the back unless it has no more."""
        self._note_owner(start, stop, key)
        if key and self.limiter is not None:
            self.limiter.send(start, key, monotonic_ms)
        self._last_turn += 1
        # An owed turn keeps its number. After `undo_take`, the same event must come first again,
        # because that is the one which the caller is reading from disk.
        number = self._owed.pop(key, self._last_turn)
        if len(self._turn_numbers) < OWNERS_MAX or number != self._last_turn:
            self._turn_numbers[start] = number
        if self._passed:
            self._passed.pop(key, None)
        self._turns.pop(key, None)
        if self._next_of(key, monotonic_ms) is not None:
            self._turns[key] = None

    def _reorder(self) -> None:
        """Move the keys that are owed a turn to the front, in the order of those turns."""
        self._must_reorder = False
        self._owed = {key: number for key, number in self._owed.items() if key in self._turns}
        for key in sorted(self._owed, key=self._owed.__getitem__, reverse=True):
            self._turns.move_to_end(key, last=False)

    def _offer(self, key: bytes) -> None:
        """Give a turn to a key that has gained an event, unless it has one or is limited."""
        if self.limiter is None or key not in self.limiter.limited:
            self._turns[key] = None

    def _relist(self, positions: Iterable[int]) -> None:
        """List events that wait for delivery again, as due retries or as fresh events.

        An event whose key is not known yet is skipped. It is listed when that key is read.
        """
        for position in positions:
            if position >= self._scanned or (self._unknown.count and position in self._unknown):
                continue
            key = self._owners.get(position, b"")
            if self._retries.count and (retry := self._retries.due(position)) is not None:
                rank = retry.attempt * POSITION_MAX + position
                heapq.heappush(self._due.setdefault(key, []), rank)
            elif position not in self._ahead:
                self._lines.put_back(key, position)
            else:
                continue
            self._offer(key)

    def _list_retries(self, rows: RetryRows) -> None:
        self._relist(rows["position"].tolist())

    def _requeue_same_attempt(self, piece: Piece, now_ms: int) -> None:
        """Requeue events that no handler started, and give their keys the rate and turns back."""
        super()._requeue_same_attempt(piece, now_ms)
        positions = range(piece[0], piece[1])
        if self.limiter is not None:
            for position in positions:
                self.limiter.refund(position, self._owners.get(position, b""))
        self._relist(positions)
        self.return_turns(positions)


def _shortened(keys: Sequence[bytes | None]) -> list[bytes]:
    """Apply `shortened` to each key, once per distinct key. None becomes the empty key."""
    distinct = {key: shortened(key or b"") for key in set(keys)}
    return list(map(distinct.__getitem__, keys))
