"""Measures how quickly the nodes confirm a buffered publisher's bytes."""

from math import exp
from typing import Final

import anyio

#: The window holds what the nodes confirm in this time, and at least this many bytes.
_WINDOW_S: Final = 1.0
_WINDOW_BYTES_MIN: Final = 4 * 1024 * 1024
#: The shortest silence that counts as an outage. A failover takes less.
_OUTAGE_S: Final = 2.0


class LinkEstimate:
    """The bytes that a publisher should have in flight, and the silence that it should expect."""

    def __init__(self) -> None:
        #: The confirmed bytes, which fade by the factor e in each `_WINDOW_S`.
        self._recent_bytes = 0.0
        #: When a batch was last confirmed, or the work began.
        self._progress_s = 0.0
        self._response_s = 0.0

    @property
    def window(self) -> int:
        """The bytes in flight for all partitions together."""
        return max(_WINDOW_BYTES_MIN, int(self._recent_bytes))

    def begin(self) -> None:
        """Record that a batch leaves while no other is in flight."""
        self._advance()

    def confirm(self, nbytes: int, sent_s: float) -> None:
        """Record the answer to a batch."""
        self._advance()
        self._recent_bytes += nbytes
        self._response_s = self._progress_s - sent_s

    def is_stalled(self, crawled_s: float) -> bool:
        """Tell whether an answer is overdue, given when bytes were last seen on their way."""
        silent_s = anyio.current_time() - max(self._progress_s, crawled_s)
        return silent_s >= _OUTAGE_S + self._response_s

    def _advance(self) -> None:
        now_s = anyio.current_time()
        self._recent_bytes *= exp(min(0, self._progress_s - now_s) / _WINDOW_S)
        self._progress_s = now_s
