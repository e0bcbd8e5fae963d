"""Sends a member no more events than it can start soon (guarantee I30).

An event that waits in a member's buffer holds up its key in a keyed group. In a fair or
rate-limited group, it would later start regardless of turns and rate. Such groups therefore fill
only a member's *slots*: the number of handlers that it runs at the same time.

A member with quick handlers is also sent the events that it will start in the next moments, so that
it never waits for the network. If its handlers turn slow, it is asked to hand those events back.
"""

from __future__ import annotations

from typing import Final

#: A member may hold as many events as it has finished in this period and the one before, if that is
#: more than its slots.
_PERIOD_MS: Final = 50


class Slots:
    """How many events one member may hold in all partitions of this node.

    `least` is the number of slots that the member has declared. It may be too low, or the network
    slow, so a member that reports a free handler is always sent more.
    """

    def __init__(self, least: int) -> None:
        self.least = least
        #: Whether the member's group limits it to its slots.
        self.is_enforced = False
        self.held = 0
        self._count = least
        #: The number of the current period, and the leases that ended in it and in the one before.
        self._period = 0
        self._ended = 0
        self._ended_before = 0

    def room(self, now_ms: float, *, is_idle: bool) -> int:
        """Return how many more events the member may be sent.

        A member that is idle although it is at its limit may be sent as many again as it holds.
        """
        room = self._limit(now_ms) - self.held
        if room > 0:
            return room
        return self.held if is_idle else 0

    def has_surplus(self, now_ms: float) -> bool:
        """Tell whether the member may hold events that it will not start soon."""
        if self._recently_ended(now_ms):
            return self.held > 2 * self._limit(now_ms)
        return self.held > self.least

    def begin_delivery(self, now_ms: float) -> None:
        """Note that an idle member is being sent events.

        If it is idle at its limit, it has more slots than we assumed, so the estimate doubles.
        """
        if self.held >= self._limit(now_ms):
            self._count = 2 * self.held

    def end(self, count: int, now_ms: float) -> None:
        """Note that some of the member's leases have ended."""
        self.held -= count
        period = int(now_ms // _PERIOD_MS)
        if period != self._period:
            self._ended_before = self._ended if period == self._period + 1 else 0
            self._ended = 0
            self._period = period
        self._ended += count

    def slow_down(self) -> None:
        """Assume no more slots than the member still holds, because it has handed events back."""
        self._count = max(self.least, min(self._count, self.held))
        self._ended = 0
        self._ended_before = 0

    def _limit(self, now_ms: float) -> int:
        """Return the most events that the member may hold: its slots, or more if it is quick."""
        return max(self._count, self._recently_ended(now_ms))

    def _recently_ended(self, now_ms: float) -> int:
        """Count the leases that ended in the present period and the one before."""
        age = now_ms // _PERIOD_MS - self._period
        if age == 0:
            return self._ended + self._ended_before
        return self._ended if age == 1 else 0
