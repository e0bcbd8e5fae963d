"""Sends a member no more events than it can start soon (guarantee I30).

An event that waits in a member's buffer holds up its key, or has left its key's turns and its group's
rate behind. So a keyed, fair or rate-limited group fills only a member's *slots*: the calls that it
makes at the same time. A member with quick handlers is also sent what it will start in the next
moments, so that it never waits for the network. If its handlers turn slow, it is asked to hand those
events back.
"""

from __future__ import annotations

from typing import Final

#: A member may hold as many further events as it has finished in the last one or two such periods.
_PERIOD_MS: Final = 50


class Slots:
    """How many events one member may hold in all partitions of this node.

    `least` is the number of slots that the member has declared. It may be too low, or the network
    slow, so a member that reports a free handler is always sent more.
    """

    def __init__(self, least: int) -> None:
        self.least = least
        #: False while its group has no use for the limit.
        self.is_enforced = False
        self.held = 0
        self._count = least
        #: The number of the current period, and the leases that ended in it and in the one before.
        self._period = 0
        self._ended = 0
        self._ended_before = 0

    def room(self, now_ms: float, *, is_idle: bool) -> int:
        """Return how many more events the member may be sent."""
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
        """Note that an idle member is being sent events. At its limit, it must have more slots."""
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
        """Note that the member has handed events back, so that it holds as many as it can start."""
        self._count = max(self.least, min(self._count, self.held))
        self._ended = 0
        self._ended_before = 0

    def _limit(self, now_ms: float) -> int:
        return max(self._count, self._recently_ended(now_ms))

    def _recently_ended(self, now_ms: float) -> int:
        age = now_ms // _PERIOD_MS - self._period
        if age == 0:
            return self._ended + self._ended_before
        return self._ended if age == 1 else 0
