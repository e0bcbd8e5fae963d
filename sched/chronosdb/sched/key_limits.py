"""Tracks each key of a fair group against its limits: a concurrency and a rate.

A rate counts starts, and not deliveries. Until an event starts, it only *reserves* a start, so that
its key is sent no more events than could start at once. An event that is never started has used
none of the rate.

If a busy consumer leaves an event in its buffer, the event can be *waived*. It then no longer
counts for its key, so the key's other events go on, but it needs free room in the limits to start.

All times here are on the monotonic clock.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from chronosdb.sched.look_ahead import within
from chronosdb.sched.pacer import Pacer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class KeyLimits(NamedTuple):
    """Each key's starts per second and leases at a time. None is no limit."""

    rate: float | None = None
    concurrency: int | None = None

    def is_stricter_than(self, other: KeyLimits) -> bool:
        """Tell whether the concurrency is lower, or is the same and the rate is lower."""
        own = self.concurrency or math.inf, self.rate or math.inf
        return own < (other.concurrency or math.inf, other.rate or math.inf)


class KeyLimiter:
    """Counts each key's leases and starts, and remembers the keys that are *held* at a limit.

    `on_free` is called with a held key when that may be below its limits again.
    """

    def __init__(self, on_free: Callable[[bytes], None]) -> None:
        self.limits = KeyLimits()
        self.pacer = Pacer()
        #: The keys that were found to be at a limit, as an ordered set.
        self.held: dict[bytes, None] = {}
        #: The leased events that have not started. The value is False if the event was waived.
        self.unstarted: dict[int, bool] = {}
        #: Set when the keys' rates have been logged for the next leader, which would not know of
        #: later starts. All claims are then refused, until this leader delivers again.
        self.is_handed_over = False
        self._on_free = on_free
        # The keys of the leased events.
        self._keys: dict[int, bytes] = {}
        # Each key's leases and reservations, without the waived ones. Invariant: no count is zero.
        self._leases: dict[bytes, int] = {}
        self._reservations: dict[bytes, int] = {}
        # The unsettled event with which each key last started. Only that start can be refunded.
        self._last_started: dict[bytes, int] = {}

    def set_limits(self, limits: KeyLimits) -> None:
        """Change the limits, and free all held keys so that they are checked again."""
        self.limits = limits
        self.pacer.set_rate(limits.rate)
        for key in list(self.held):
            self._free(key)

    def allows(self, key: bytes, now_ms: int) -> bool:
        """Tell whether a key may be sent an event."""
        return self._has_slot(key) and self.pacer.allows(
            key, now_ms, self._reservations.get(key, 0)
        )

    def hold(self, key: bytes, now_ms: int) -> None:
        """Mark a key as held. If waiting is enough to satisfy its rate, set a timer to free it."""
        self.held[key] = None
        self.pacer.sleep(key, now_ms, self._reservations.get(key, 0))

    def end_sleeps(self, now_ms: int) -> None:
        """Free the keys that have waited long enough for their rate."""
        for key in self.pacer.woken(now_ms):
            self._free(key)

    def count(self, position: int, key: bytes) -> None:
        """Count an event's lease for its key, unless it is counted already."""
        if position not in self._keys:
            self._keys[position] = key
            _add(self._leases, key, 1)

    def send(self, position: int, key: bytes) -> None:
        """Count a new lease, and reserve its start."""
        self.is_handed_over = False
        self.count(position, key)
        self.forget(position, key)
        self.unstarted[position] = True
        _add(self._reservations, key, 1)

    def may_start(self, position: int, now_ms: int) -> bool:
        """Tell whether its key's limits allow an unstarted event to start."""
        key = self._keys[position]
        has_slot = self.unstarted[position] or self._has_slot(key)
        return has_slot and not self.is_handed_over and self.pacer.allows(key, now_ms)

    def start(self, position: int, now_ms: int) -> None:
        """Charge an event's start to its key's rate. A waived event counts as a lease again."""
        key = self._keys[position]
        if not self.unstarted[position]:
            _add(self._leases, key, 1)
        self.pacer.spend(key, now_ms)
        self._last_started[key] = position
        self._end_reservation(position, key)

    def refund(self, position: int, key: bytes) -> None:
        """Undo `start` for an event that came back unhandled, if it was its key's last start."""
        if self._last_started.get(key) == position:
            del self._last_started[key]
            self.pacer.refund(key)

    def forget(self, position: int, key: bytes) -> None:
        """Make an event's start final, so that `refund` no longer undoes it."""
        if self._last_started.get(key) == position:
            del self._last_started[key]

    def waive(self, positions: Iterable[int]) -> None:
        """Free the slots and rates of events that are stuck in a buffer, so that their keys can go on.

        The events keep their leases, but `may_start` then needs a free slot for each.
        """
        for position in positions:
            if self.unstarted.get(position):
                _add(self._leases, self._keys[position], -1)
                self._end_reservation(position, self._keys[position])
                self.unstarted[position] = False

    def end(self, start: int, stop: int) -> None:
        """Stop counting the leases on the events numbered `[start, stop)`."""
        for position in within(self._keys, start, stop):
            key = self._keys.pop(position)
            if self.unstarted.get(position, True):
                _add(self._leases, key, -1)
            self._end_reservation(position, key)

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
        if key in self.held:
            del self.held[key]
            self._on_free(key)


def _add(counts: dict[bytes, int], key: bytes, change: int) -> None:
    """Change a key's count, and remove the entry if it becomes zero."""
    if count := counts.pop(key, 0) + change:
        counts[key] = count
