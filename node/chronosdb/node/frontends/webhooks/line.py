"""Whether a call may have timed out only because it waited behind another one (no I/O).

A server that handles one request at a time stays busy with a bad event after the node has given
up on it. The calls that follow time out too, through no fault of their events.
"""

from collections.abc import Hashable
from typing import NamedTuple


class Place(NamedTuple):
    """A call's place among the calls to one endpoint, which are numbered from 1."""

    number: int
    #: The number of the latest earlier call for another event, or 0 if there was none recently.
    ahead: int


class _Sent(NamedTuple):
    number: int
    event: Hashable
    at_s: float


class Line:
    """The order of the calls to one endpoint. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._last = _Sent(0, None, 0.0)
        #: The latest call for another event than that of `_last`.
        self._before = self._last
        #: The server has finished with the calls up to this one, or handles several at a time.
        self._cleared = 0

    def join(self, event: Hashable, now_s: float, busy_s: float) -> Place:
        """Record that a call starts. One call can keep the server busy for up to `busy_s`."""
        if event != self._last.event:
            self._before = self._last
        self._last = _Sent(self._last.number + 1, event, now_s)
        is_recent = now_s - self._before.at_s < busy_s
        return Place(self._last.number, self._before.number if is_recent else 0)

    def clear(self, place: Place | None = None) -> None:
        """Record that a call, or else a check just now, has ended without a timeout."""
        self._cleared = max(self._cleared, (place or self._last).number)

    def is_blocked(self, place: Place) -> bool:
        """Tell whether the server may still be busy with a call that was ahead of this one."""
        return place.ahead > self._cleared
