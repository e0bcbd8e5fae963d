"""The limits on the connections and memory of all webhooks of a node (no I/O)."""

from collections.abc import Callable, Collection
from typing import Final

#: As many as the most webhooks need with the default concurrency.
CALLS_MAX: Final = 4096
#: The events in the calls of one webhook.
_OWN_BYTES_MAX: Final = 16 * 1024 * 1024
#: Above the first size, a webhook gets only an even part of it. At the second, all wait.
_TIGHT_BYTES: Final = 64 * 1024 * 1024
_BYTES_MAX: Final = 192 * 1024 * 1024


def concurrency_max(wanted: Collection[int]) -> int:
    """Return the highest cap on each webhook's concurrency that keeps their sum within the limit."""
    left = CALLS_MAX
    for done, calls in enumerate(sorted(wanted)):
        if calls > (part := left // (len(wanted) - done)):
            return max(1, part)
        left -= calls
    return CALLS_MAX


class CallMemory:
    """The size of the events in all calls. A sender may exceed a limit by one pull."""

    def __init__(self) -> None:
        #: The number of senders.
        self.senders = 0
        self._nbytes = 0
        self._waiting: dict[Callable[[], None], None] = {}

    def ask_for_room(self, own_bytes: int, wake: Callable[[], None]) -> bool:
        """Tell whether a sender that holds `own_bytes` may pull.

        If not, it must ask again when one of its calls ends, or when `wake` is called.
        """
        if self._nbytes >= _BYTES_MAX:
            self._waiting[wake] = None
            return False
        is_tight = self._nbytes >= _TIGHT_BYTES
        return own_bytes < min(_OWN_BYTES_MAX, _TIGHT_BYTES // max(1, is_tight * self.senders))

    def add(self, nbytes: int) -> None:
        """Count the memory of a call that starts or, if negative, ends."""
        self._nbytes += nbytes
        if self._waiting and self._nbytes < _BYTES_MAX:
            waiting, self._waiting = self._waiting, {}
            for wake in waiting:
                wake()
