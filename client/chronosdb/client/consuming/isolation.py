"""How a consumer makes room for an event that is suspected of crashing processes, and runs alone."""

from collections.abc import Callable
from typing import Final

from chronosdb.client.consuming.attachment import Source

_OFFERS_MAX: Final = 4096


class Offers:
    """When each isolated event first found this consumer busy.

    The event cannot start before the jobs have ended that were running then, which may take hours.
    Until then the consumer hands it back, and starts others. Only afterwards does it stop for it.
    """

    def __init__(self) -> None:
        self._first_s: dict[tuple[Source, int], float] = {}

    def first_s(self, source: Source, position: int, now_s: float) -> float:
        """Note that an event is offered, and return when it first was."""
        if len(self._first_s) > _OFFERS_MAX:
            del self._first_s[next(iter(self._first_s))]
        return self._first_s.setdefault((source, position), now_s)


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
