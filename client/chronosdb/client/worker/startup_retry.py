"""How long a starting worker waits for a node that is there, but busy (I42)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from chronosdb.client.network.dialer import ACCEPTED
from chronosdb.wire.errors import ChronosError, Overloaded, Timeout

BUSY_WAIT_S: Final = 300.0


class StartupRetry:
    """The time for which a starting worker waits for a busy node, by the clock `now_s`."""

    def __init__(self, now_s: Callable[[], float], wait_s: float | None = None) -> None:
        """The wait lasts `wait_s` seconds, or five minutes by default."""
        self._now_s = now_s
        self._ends_s = now_s() + (BUSY_WAIT_S if wait_s is None else wait_s)

    def should_retry(self, error: Exception) -> bool:
        """Tell whether an error comes from a busy node, and there is time left to try again."""
        if not (isinstance(error, ChronosError) and error.retryable):
            return False
        is_busy = error.details.get(ACCEPTED, isinstance(error, (Overloaded, Timeout)))
        return bool(is_busy) and self._now_s() < self._ends_s
