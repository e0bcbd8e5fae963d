"""The rate of each key of a fair group. All times here are on the monotonic clock."""

import heapq
import math
from collections import OrderedDict
from itertools import islice
from typing import TYPE_CHECKING, Final

from chronosdb.sched.quota import BURST_MS

if TYPE_CHECKING:
    from collections.abc import Iterable

#: The most keys whose last start is remembered. The one that started longest ago is forgotten first.
PACED_MAX: Final = 524_288
#: The most keys that one call wakes.
_WAKE_STEP: Final = 1024
#: Makes up for the rounding of sums of intervals.
_EPSILON_MS: Final = 1e-4


class KeyRates:
    """Enforces a rate per key, by keeping each key's starts one interval apart.

    A key can save up unused rate for `BURST_MS`, so that a late timer does not lower its rate. Only
    a key that was put to `sleep` has a timer.
    """

    __slots__ = ("_asleep", "_interval_ms", "_last_ms", "_shift_ms", "_timers")

    def __init__(self) -> None:
        self._interval_ms = 0.0
        # The time at which each key's last start was due, which may be before it happened. The key
        # that started longest ago comes first.
        self._last_ms: OrderedDict[bytes, float] = OrderedDict()
        # Invariant: the heap has an entry for each item of `_asleep`, and possibly outdated ones.
        self._timers: list[tuple[float, bytes]] = []
        self._asleep: dict[bytes, float] = {}
        # Added to the clock's time to get the times in these tables. Those are thus small numbers,
        # which floats represent precisely.
        self._shift_ms = 0

    def set_rate(self, rate: float | None) -> None:
        """Change the rate, and end all sleeps. A key's last start counts under the new rate too."""
        self._interval_ms = 1000 / rate if rate else 0.0
        self._timers.clear()
        self._asleep.clear()
        if not rate:
            self._last_ms.clear()

    def allows(self, key: bytes, now_ms: int, reserved: int = 0) -> bool:
        """Tell whether a key may start an event now, in addition to `reserved` other starts."""
        now_ms += self._shift_ms
        return self._due_ms(key, now_ms) + reserved * self._interval_ms <= now_ms + _EPSILON_MS

    def spend(self, key: bytes, now_ms: int) -> None:
        """Record that a key starts an event."""
        if not self._interval_ms:
            return
        self._rebase(now_ms)
        now_ms += self._shift_ms
        self._last_ms[key] = self._due_ms(key, now_ms)
        self._last_ms.move_to_end(key)
        # A start adds at most one key, so dropping up to two lets the table shrink as keys go idle.
        for _ in range(2):
            next_ms = next(iter(self._last_ms.values())) + self._interval_ms
            if next_ms < now_ms - BURST_MS or len(self._last_ms) > PACED_MAX:
                self._last_ms.popitem(last=False)

    def refund(self, key: bytes) -> None:
        """Undo a key's last `spend`."""
        if key in self._last_ms:
            self._last_ms[key] -= self._interval_ms

    def sleep(self, key: bytes, now_ms: int, reserved: int) -> None:
        """Set a timer, so that `woken` returns the key once `allows` is true for it.

        No timer is set if the key is allowed already, or has reserved more starts than it can save
        up. Waiting would not help then: a reservation must end first.
        """
        reserved_ms = reserved * self._interval_ms
        if reserved_ms > BURST_MS or self.allows(key, now_ms, reserved):
            return
        wake_ms = self._due_ms(key, now_ms + self._shift_ms) + reserved_ms
        if wake_ms < self._asleep.get(key, math.inf):
            self._asleep[key] = wake_ms
            heapq.heappush(self._timers, (wake_ms, key))

    def woken(self, now_ms: int) -> list[bytes]:
        """Return the keys whose sleep is over, at most `_WAKE_STEP` at a time."""
        keys: list[bytes] = []
        timers = self._timers
        while timers and timers[0][0] <= now_ms + self._shift_ms and len(keys) < _WAKE_STEP:
            wake_ms, key = heapq.heappop(timers)
            if self._asleep.get(key) == wake_ms:
                del self._asleep[key]
                keys.append(key)
        return keys

    def next_wake_ms(self) -> int | None:
        """Return when the next sleep is over."""
        return math.ceil(self._timers[0][0]) - self._shift_ms if self._timers else None

    def last_starts(self, now_ms: int, limit: int) -> list[tuple[bytes, int]]:
        """Return up to `limit` keys that must still wait, with their last starts, oldest first."""
        latest = islice(reversed(self._last_ms.items()), limit)
        starts = [(key, math.ceil(last_ms) - self._shift_ms) for key, last_ms in latest]
        return [start for start in reversed(starts) if start[1] + self._interval_ms > now_ms]

    def restore(self, starts: Iterable[tuple[bytes, int]], now_ms: int) -> None:
        """Take over another leader's `last_starts`. A time after `now_ms` counts as that."""
        self._rebase(now_ms)
        for key, last_ms in starts:
            self._last_ms.setdefault(key, min(last_ms, now_ms) + self._shift_ms)

    def _due_ms(self, key: bytes, now_ms: int) -> float:
        """Return the time at which a key's next start is due, at most `BURST_MS` in the past.

        Both `now_ms` and the result include `_shift_ms`.
        """
        interval_ms = self._interval_ms
        due_ms = self._last_ms.get(key, -math.inf) + interval_ms
        if interval_ms and due_ms < now_ms - BURST_MS:
            return now_ms - BURST_MS // interval_ms * interval_ms
        return due_ms

    def _rebase(self, now_ms: int) -> None:
        """If the tables are empty, make `now_ms` their time zero."""
        if not self._last_ms and not self._timers:
            self._shift_ms = -now_ms
