"""Records the seconds in which a node itself delayed events."""

from collections import deque
from math import floor
from typing import Final, final

import trio

#: Shorter delays are not recorded.
LATE_MS: Final = 250
#: The seconds that `Lateness.recent` covers.
WINDOW_S: Final = 60
#: One delay counts as at most this many late seconds, so that a single stall or clock step does not
#: look like sustained lateness.
_COUNTED_MAX_S: Final = 5


@final
class Lateness:
    """The late seconds: those in which an event waited for the node for longer than `LATE_MS`."""

    def __init__(self) -> None:
        #: The number of late seconds since the node started.
        self.total_s = 0
        #: The last late seconds on the monotonic clock, in order, each with its longest delay.
        self._seconds = deque[tuple[int, int]](maxlen=WINDOW_S)

    def add(self, delay_ms: int) -> None:
        """Record a delay of more than `LATE_MS` that ends now."""
        now_s = trio.current_time()
        seconds = self._seconds
        last = floor(now_s)
        first = max(floor(now_s - (delay_ms - LATE_MS) / 1000), last - _COUNTED_MAX_S + 1)
        if seconds:
            known, longest_ms = seconds[-1]
            if known == last:
                seconds[-1] = last, max(longest_ms, delay_ms)
            first = max(first, known + 1)
        seconds.extend((second, delay_ms) for second in range(first, last + 1))
        self.total_s += last + 1 - first

    def recent(self) -> list[int]:
        """Return the longest delay of each late second in the last `WINDOW_S`, in ms."""
        oldest = floor(trio.current_time()) - WINDOW_S
        return [delay_ms for second, delay_ms in self._seconds if second > oldest]
