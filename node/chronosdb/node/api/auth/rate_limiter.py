"""Rate limiting by key, with the generic cell rate algorithm."""

from collections import OrderedDict
from typing import Final

import trio

#: Above the limit on users. The least recently charged key is forgotten first.
_KEYS_MAX: Final = 16_384


class RateLimiter:
    """Charges each use as a duration, and lets a key run `burst_s` ahead of the clock."""

    def __init__(self, burst_s: float) -> None:
        self._burst_s = burst_s
        self._paid_at_s = OrderedDict[str, float]()

    def delay_s(self, key: str) -> float:
        """Return the time until `key` is within its rate again; 0 if it is now."""
        now_s = trio.current_time()
        return max(0.0, self._paid_at_s.get(key, now_s) - now_s - self._burst_s)

    def charge(self, key: str, cost_s: float) -> None:
        """Record a use. At a rate of N per second, one use costs 1/N seconds."""
        now_s = trio.current_time()
        self._paid_at_s[key] = max(self._paid_at_s.pop(key, now_s), now_s) + cost_s
        if len(self._paid_at_s) > _KEYS_MAX:
            self._paid_at_s.popitem(last=False)
