"""Detection of applications that have stopped consuming."""

from collections.abc import Callable
from typing import Final

#: An application counts as stalled after this many ack timeouts without activity.
STALL_TIMEOUTS: Final = 10


class ActivityTracker:
    """A tracker of whether the application is still using its subscription."""

    def __init__(self) -> None:
        #: While true, the member leaves the group so that other members get its events.
        self.stalled = False
        #: Called when a stalled application becomes active again.
        self.on_return: Callable[[], None] = lambda: None
        #: Whether there was activity since the last check.
        self._active = True
        #: The time of the last activity, or the end of a lease extension if that is later.
        self._active_s = 0.0

    def record(self) -> None:
        """Record that the application is still consuming: it took, acked or waited for events."""
        self._active = True
        if self.stalled:
            self.stalled = False
            self.on_return()

    def expect(self, until_s: float) -> None:
        """Expect the application to be busy until the given event loop time.

        Until then, it is not treated as having stopped consuming.
        """
        self._active_s = max(self._active_s, until_s)

    def update(self, now_s: float, ack_s: float) -> None:
        """Recompute whether the application has stopped consuming events.

        It counts as stopped once its idle time reaches the ack timeout times STALL_TIMEOUTS.
        """
        if self._active:
            self._active = False
            self._active_s = max(self._active_s, now_s)
        self.stalled = now_s >= self._active_s + STALL_TIMEOUTS * ack_s
