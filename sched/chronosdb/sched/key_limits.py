"""What each key of a fair group has used of its limits: its leases, and its rate."""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from chronosdb.sched.lease import Lease, LeaseTable
from chronosdb.sched.quota import BURST_MS
from chronosdb.sched.runs import RunSet

if TYPE_CHECKING:
    from collections.abc import Callable

#: The most keys whose last delivery is remembered. The one served longest ago is forgotten first.
PACED_MAX: Final = 524_288
#: The most keys that one call wakes.
_WAKE_STEP: Final = 1024


class KeyLimits(NamedTuple):
    """Each key's deliveries per second and leases at a time. None is no limit."""

    rate: float | None = None
    concurrency: int | None = None

    def is_stricter_than(self, other: KeyLimits) -> bool:
        """Tell whether the concurrency is lower, or is the same and the rate is lower."""
        own = self.concurrency or math.inf, self.rate or math.inf
        return own < (other.concurrency or math.inf, other.rate or math.inf)


class KeyLeases(LeaseTable):
    """A lease table that counts the leases of each key, and calls `on_end` as one of them ends."""

    __slots__ = ("_on_end", "by_key", "owners", "unknown")

    def __init__(self, on_end: Callable[[bytes], None]) -> None:
        super().__init__()
        self._on_end = on_end
        #: The keys of the unsettled events that were delivered; b"" is no key.
        self.owners: dict[int, bytes] = {}
        #: The positions that were leased by another queue or leader, until `identify` has their keys.
        self.unknown = RunSet()
        #: Invariant: counts the leased positions that are in `owners`, and has no zeros.
        self.by_key: dict[bytes, int] = {}

    def identify(self, position: int, key: bytes) -> None:
        """Record the key of an event that was delivered."""
        if position not in self.owners and self.holder(position) is not None:
            self.by_key[key] = self.by_key.get(key, 0) + 1
        self.owners[position] = key
        self.unknown.remove(position, position + 1)

    def grant(self, start: int, stop: int, lease: Lease) -> None:
        """Record a lease, and count its events for their keys."""
        super().grant(start, stop, lease)
        for position in range(start, stop):
            if (key := self.owners.get(position)) is None:
                self.unknown.add(position, position + 1)
            else:
                self.by_key[key] = self.by_key.get(key, 0) + 1

    def _uncount(self, start: int, stop: int, lease: Lease) -> None:
        super()._uncount(start, stop, lease)
        for key in map(self.owners.get, range(start, stop)):
            if key is not None:
                if left := self.by_key.pop(key) - 1:
                    self.by_key[key] = left
                self._on_end(key)


class Pacer:
    """Spaces the deliveries of each key evenly. Only a key that was put to sleep has a timer."""

    __slots__ = ("_asleep", "_interval_ms", "_next_ms", "_shift_ms", "_timers")

    def __init__(self, rate: float | None) -> None:
        self._interval_ms = 1000 / rate if rate else 0.0
        # When each key may be served again, in the order of their last deliveries.
        self._next_ms: OrderedDict[bytes, float] = OrderedDict()
        # Invariant: a heap with one entry for each key in `_asleep`.
        self._timers: list[tuple[float, bytes]] = []
        self._asleep: set[bytes] = set()
        # Turns the clock's time into that of these tables, which is small, so floats are precise.
        self._shift_ms = 0

    def allows(self, key: bytes, now_ms: int) -> bool:
        """Tell whether a key may have a delivery."""
        return self._next_ms.get(key, -math.inf) <= now_ms + self._shift_ms

    def spend(self, key: bytes, now_ms: int) -> None:
        """Record a delivery. A key saves up its rate for BURST_MS, so late timers cost it none."""
        if not self._interval_ms:
            return
        if not self._next_ms:
            self._shift_ms = -now_ms
        now_ms += self._shift_ms
        from_ms = self._next_ms.pop(key, -math.inf)
        if from_ms < now_ms - BURST_MS:
            from_ms = now_ms - BURST_MS // self._interval_ms * self._interval_ms
        self._next_ms[key] = from_ms + self._interval_ms
        for _ in range(2):  # More than a delivery adds, so that idle keys are forgotten.
            oldest_ms = next(iter(self._next_ms.values()))
            if oldest_ms < now_ms - BURST_MS or len(self._next_ms) > PACED_MAX:
                self._next_ms.popitem(last=False)

    def refund(self, key: bytes, now_ms: int) -> None:
        """Undo a `spend` that was just made."""
        if key in self._next_ms:
            earlier_ms = self._next_ms[key] - self._interval_ms
            self._next_ms[key] = min(earlier_ms, now_ms + self._shift_ms)

    def sleep(self, key: bytes) -> None:
        """Have `woken` return a key that is not allowed now, by the time that it is."""
        if key not in self._asleep:
            self._asleep.add(key)
            heapq.heappush(self._timers, (self._next_ms[key], key))

    def woken(self, now_ms: int) -> list[bytes]:
        """Return the next keys whose sleep is over."""
        keys: list[bytes] = []
        timers = self._timers
        while timers and timers[0][0] <= now_ms + self._shift_ms and len(keys) < _WAKE_STEP:
            keys.append(heapq.heappop(timers)[1])
        self._asleep.difference_update(keys)
        return keys

    def next_wake_ms(self) -> int | None:
        """Return when the next sleep is over."""
        return math.ceil(self._timers[0][0]) - self._shift_ms if self._timers else None

    def set_back(self, by_ms: int) -> None:
        """Keep the remaining waits as they are, after the clock jumped back."""
        self._shift_ms += by_ms
