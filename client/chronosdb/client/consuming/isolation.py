"""The lock that keeps events suspected of crashing a process from running at the same time."""

from __future__ import annotations

from collections.abc import Callable


class IsolationLock:
    """A lock shared by the subscriptions of one client, and held while an isolated event runs.

    Without it, an event of one topic could take the blame for crashes caused by another topic.
    """

    def __init__(self) -> None:
        self._locked = False
        self._waiters: dict[Callable[[], None], None] = {}

    def try_acquire(self, on_release: Callable[[], None]) -> bool:
        """Take the lock and return True, or have `on_release` called when it becomes free."""
        if self._locked:
            self._waiters[on_release] = None
            return False
        self._locked = True
        return True

    def release(self) -> None:
        """Free the lock, and notify the subscriptions that tried to take it."""
        waiters = self._waiters
        self._waiters = {}
        self._locked = False
        for notify in waiters:
            notify()
