"""Tracks each key of a fair group against its limits: a concurrency and a rate.

A rate counts starts, and not deliveries. Until an event starts, it only *reserves* a start, so that
its key is sent no more events than could start at once. An event that is never started has used
none of the rate.

If a busy consumer leaves an event in its buffer, the event can be *waived*. It then no longer
counts for its key, so the key's other events go on, but it needs free room in the limits to start.

A consumer normally asks before each start. While a key is not near its rate, its events get a
*permit* instead: the consumer starts them, and says so afterwards. Their reservations last until
then, so the rate holds whenever they start. If no report comes, the start is *presumed*. Permits
lapse `PERMIT_MS` after the last delivery or claim, which bounds the time of such a start.

All times here are on the monotonic clock.
"""

import math
from typing import TYPE_CHECKING, Final, NamedTuple

from chronosdb.sched.key_rates import KeyRates
from chronosdb.sched.look_ahead import within

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

PERMIT_MS: Final = 200
#: A key is near its rate if that would not have allowed its event this long ago.
_NEAR_MS: Final = 50


class KeyLimits(NamedTuple):
    """Each key's starts per second and leases at a time. None is no limit."""

    rate: float | None = None
    concurrency: int | None = None

    def is_stricter_than(self, other: KeyLimits) -> bool:
        """Tell whether the concurrency is lower, or is the same and the rate is lower."""
        own = self.concurrency or math.inf, self.rate or math.inf
        return own < (other.concurrency or math.inf, other.rate or math.inf)


class KeyLimiter:
    """Counts each key's leases and starts, and remembers the *limited* keys: those at a limit.

    `on_free` is called with a limited key when that may be below its limits again.
    """

    def __init__(self, on_free: Callable[[bytes], None]) -> None:
        self.limits = KeyLimits()
        self.rates = KeyRates()
        #: The keys that were found to be at a limit, as an ordered set.
        self.limited: dict[bytes, None] = {}
        #: The leased events that have not started. The value is False if the event was waived.
        self.unstarted: dict[int, bool] = {}
        #: Set when the keys' rates have been logged for the next leader, which would not know of
        #: later starts. All claims are then refused, until this leader delivers again.
        self.is_handed_over = False
        #: The unstarted events that have a permit, and when those lapse.
        self.permits: set[int] = set()
        self.permits_until_ms = 0
        #: The leased events that were stuck with a permit, and are presumed to have started.
        self.presumed: set[int] = set()
        self._on_free = on_free
        # The keys of the events whose leases have ended with a permit. They are not charged yet.
        self._unreported: dict[int, bytes] = {}
        # The keys of the leased events.
        self._keys: dict[int, bytes] = {}
        # Each key's leases and reservations, without the waived ones. Invariant: no count is zero.
        self._leases: dict[bytes, int] = {}
        self._reservations: dict[bytes, int] = {}
        # The unsettled event with which each key last started. Only that start can be refunded.
        self._last_started: dict[bytes, int] = {}

    def set_limits(self, limits: KeyLimits) -> None:
        """Change the limits, and free all limited keys so that they are checked again."""
        self.limits = limits
        self.rates.set_rate(limits.rate)
        for key in list(self.limited):
            self._free(key)

    def allows(self, key: bytes, now_ms: int) -> bool:
        """Tell whether a key may be sent an event."""
        return self._has_slot(key) and self.rates.allows(
            key, now_ms, self._reservations.get(key, 0)
        )

    def limit(self, key: bytes, now_ms: int) -> None:
        """Mark a key as limited. If waiting is enough for its rate, set a timer to free it."""
        self.limited[key] = None
        self.rates.sleep(key, now_ms, self._reservations.get(key, 0))

    def end_sleeps(self, now_ms: int) -> None:
        """Free the keys that have waited long enough for their rate."""
        self._charge_unreported(now_ms)
        for key in self.rates.woken(now_ms):
            self._free(key)

    def count(self, position: int, key: bytes) -> None:
        """Count an event's lease for its key, unless it is counted already."""
        if position not in self._keys:
            self._keys[position] = key
            _add(self._leases, key, 1)

    def send(self, position: int, key: bytes, now_ms: int) -> None:
        """Count a new lease, and reserve its start."""
        self.is_handed_over = False
        self.permits_until_ms = now_ms + PERMIT_MS
        self.count(position, key)
        self.forget(position, key)
        self.unstarted[position] = True
        _add(self._reservations, key, 1)

    def permit(self, position: int, now_ms: int) -> bool:
        """Give a permit to an event that is being sent, unless its key is near its rate."""
        key = self._keys[position]
        if not self.rates.allows(key, now_ms - _NEAR_MS, self._reservations[key] - 1):
            return False
        self.permits.add(position)
        return True

    def may_start(self, position: int, now_ms: int) -> bool:
        """Tell whether its key's limits allow an unstarted event to start."""
        key = self._keys[position]
        if self.is_handed_over:
            return False
        if self.unstarted[position]:
            return self.rates.allows(key, now_ms)
        # A start that is reserved under a permit may have happened already.
        reserved = self._reservations.get(key, 0) if self.permits or self._unreported else 0
        return self._has_slot(key) and self.rates.allows(key, now_ms, reserved)

    def start(self, position: int, now_ms: int) -> None:
        """Charge an event's start to its key's rate. A waived event counts as a lease again."""
        key = self._keys[position]
        if not self.unstarted[position]:
            _add(self._leases, key, 1)
        if position in self.permits:
            self.permits.remove(position)
            now_ms = min(now_ms, self.permits_until_ms)
        self.rates.spend(key, now_ms)
        self._last_started[key] = position
        self._end_reservation(position, key)

    def refund(self, position: int, key: bytes) -> None:
        """Undo `start` for an event that came back unhandled, if it was its key's last start."""
        if self._unreported.pop(position, None) is not None:
            _add(self._reservations, key, -1)
        elif self._last_started.get(key) == position:
            del self._last_started[key]
            self.rates.refund(key)

    def forget(self, position: int, key: bytes) -> None:
        """Make an event's start final, so that `refund` no longer undoes it."""
        if self._last_started.get(key) == position:
            del self._last_started[key]

    def waive(self, positions: Iterable[int], now_ms: int) -> None:
        """Free the slots and rates of events that are stuck in a buffer, so that their keys can go on.

        The events keep their leases, but `may_start` then needs a free slot for each. One with a
        permit may be running, so it keeps its slot.
        """
        for position in positions:
            if position in self.permits:
                self.start(position, now_ms)
                self.presumed.add(position)
            elif self.unstarted.get(position):
                _add(self._leases, self._keys[position], -1)
                self._end_reservation(position, self._keys[position])
                self.unstarted[position] = False

    def hand_over(self, now_ms: int, limit: int) -> list[tuple[bytes, int]]:
        """Allow no more starts, and return `KeyRates.last_starts`, with those that permits allow."""
        self.is_handed_over = True
        self._charge_unreported(now_ms)
        keys = [self._keys[position] for position in sorted(self.permits)]
        for key in keys:
            self.rates.spend(key, self.permits_until_ms)
        starts = self.rates.last_starts(now_ms, limit)
        for key in keys:  # This leader may yet go on.
            self.rates.refund(key)
        return starts

    def end(self, start: int, stop: int) -> None:
        """Stop counting the leases on the events numbered `[start, stop)`."""
        for position in within(self._keys, start, stop):
            key = self._keys.pop(position)
            if self.unstarted.get(position, True):
                _add(self._leases, key, -1)
            self.presumed.discard(position)
            if position in self.permits:
                self.permits.remove(position)
                self.unstarted[position] = False  # The reservation lasts until it is charged.
                self._unreported[position] = key
            self._end_reservation(position, key)

    def _charge_unreported(self, now_ms: int) -> None:
        """Presume that the events whose leases have ended with a permit had started."""
        while self._unreported:
            _, key = self._unreported.popitem()
            self.rates.spend(key, min(now_ms, self.permits_until_ms))
            _add(self._reservations, key, -1)
            self._free(key)

    def _has_slot(self, key: bytes) -> bool:
        """Tell whether a key has fewer leases than its concurrency limit."""
        limit = self.limits.concurrency
        return limit is None or self._leases.get(key, 0) < limit

    def _end_reservation(self, position: int, key: bytes) -> None:
        """Drop an event's reservation, if it has one, and free its key for another check."""
        if self.unstarted.pop(position, False):
            _add(self._reservations, key, -1)
        self._free(key)

    def _free(self, key: bytes) -> None:
        if key in self.limited:
            del self.limited[key]
            self._on_free(key)


def _add(counts: dict[bytes, int], key: bytes, change: int) -> None:
    """Change a key's count, and remove the entry if it becomes zero."""
    if count := counts.pop(key, 0) + change:
        counts[key] = count
