"""Measures how many bytes of deliveries may be on their way from a node.

A node writes a message at once, so the pauses between its parts show the link's speed, whether or
not the link is busy otherwise.
"""

from math import inf
from typing import Final

#: The window of a link that has not been measured, and the smallest one.
FIRST_WINDOW_BYTES: Final = 512 * 1024
_WINDOW_BYTES_MIN: Final = 32 * 1024
#: Fewer bytes tell nothing of a link.
_SAMPLE_BYTES: Final = 64 * 1024
#: How long a response may wait behind deliveries. It is well below `starts.FRESH_S`.
_QUEUE_S: Final = 0.2
#: A longer pause counts as this long. The application may have blocked the event loop.
_PAUSE_MAX_S: Final = 0.05
#: Added to the measured time, so that one burst does not pass for a fast link.
_DOUBT_S: Final = 0.01
#: Beyond either total, the measurements so far lose half of their weight.
_MEMORY_S: Final = 0.5
_MEMORY_BYTES: Final = 16 * 1024 * 1024
#: A subscription shares the link for this long after a delivery.
_ACTIVE_S: Final = 2.0


class Downlink:
    """The speed at which one connection receives, and the subscriptions that share it."""

    def __init__(self) -> None:
        #: The shortest response time so far.
        self.round_trip_s = inf
        self._nbytes = 0.0
        self._busy_s = 0.0
        self._is_measured = False
        #: The time of each active subscription's last delivery, oldest first.
        self._active: dict[int, float] = {}

    def note_read(self, nbytes: int, pause_s: float) -> None:
        """Record a read from a large message, `pause_s` after its previous part."""
        self._nbytes += nbytes
        self._busy_s += min(pause_s, _PAUSE_MAX_S)
        self._is_measured = self._is_measured or self._nbytes >= _SAMPLE_BYTES
        if self._busy_s > _MEMORY_S or self._nbytes > _MEMORY_BYTES:
            self._is_measured = True
            self._nbytes /= 2
            self._busy_s /= 2

    def claim_window(self, subscription: int, now_s: float) -> int:
        """Return the share of a subscription that has just had a delivery, in bytes."""
        if not self._is_measured:
            return FIRST_WINDOW_BYTES
        active = self._active
        active.pop(subscription, None)
        active[subscription] = now_s
        while active[oldest := next(iter(active))] < now_s - _ACTIVE_S:
            del active[oldest]
        rate = self._nbytes / (self._busy_s + _DOUBT_S)
        window = rate * (_QUEUE_S + min(self.round_trip_s, _MEMORY_S))
        return max(_WINDOW_BYTES_MIN, int(window / len(active)))
