"""How long a starting worker waits for a busy node (I42).

A silent node may be frozen, and callers rely on the client's timeout then. So by default, only a
node that says that it is busy, or that still answers pings, is waited for.
"""

from collections.abc import Callable
from typing import Final

from chronosdb.client.consuming.membership import IS_ALIVE
from chronosdb.wire.errors import ChronosError, Overloaded

BUSY_WAIT_S: Final = 300.0


class StartupRetry:
    """The time for which a starting worker waits for a busy node, by the clock `now_s`."""

    def __init__(self, now_s: Callable[[], float], wait_s: float | None = None) -> None:
        """Wait `wait_s` seconds for any node, or by default five minutes for a busy one."""
        self._now_s = now_s
        self._ends_s = now_s() + (BUSY_WAIT_S if wait_s is None else wait_s)
        self._is_chosen = wait_s is not None

    def should_retry(self, error: Exception) -> bool:
        """Tell whether an error is worth another try, and there is time left for one."""
        if not (isinstance(error, ChronosError) and error.retryable):
            return False
        is_busy = isinstance(error, Overloaded) or bool(error.details.get(IS_ALIVE))
        return (is_busy or self._is_chosen) and self._now_s() < self._ends_s
