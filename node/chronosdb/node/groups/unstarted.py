"""The events that a member has been sent and has not said that it starts (guarantee I30).

A member that may stall has long leases, because a silent process may only be in a call that holds
the GIL. It sends `Starting` before it starts an event, so all later events can be taken back if it
falls silent. Events are numbered from 0 in the order in which they were sent to the subscription.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from chronosdb.node.partition.delivering.group import Group
from chronosdb.sched import Stage
from chronosdb.wire.messages import Deliver

#: The frames that may be kept although the member holds none of their events any more.
_STALE_MAX: Final = 1024


class _Frame(NamedTuple):
    #: The number that follows that of its last event.
    stop: int
    partition: int
    token: int
    positions: memoryview
    attempts: memoryview


class Unstarted:
    """The frames of one member that have events which it may not have started."""

    def __init__(self, member_id: int, groups: Callable[[], dict[int, Group]]) -> None:
        self._member_id = member_id
        #: Returns the member's group in each of its partitions.
        self._groups = groups
        self._frames: deque[_Frame] = deque()
        self._frames_max = _STALE_MAX
        self._sent = 0
        #: The member starts no event from this number on.
        self.announced = 0

    def add(self, message: Deliver, count: int) -> None:
        """Record a delivery."""
        self._sent += count
        columns = message.positions, message.attempts
        self._frames.append(_Frame(self._sent, message.partition, message.since_ms, *columns))
        if len(self._frames) > self._frames_max:
            groups = self._groups()
            self._frames = deque(one for one in self._frames if any(self._held(one, 0, groups)))
            self._frames_max = 2 * len(self._frames) + _STALE_MAX

    def announce(self, started: int, announced: int) -> None:
        """Take a `Starting` message."""
        self.announced = announced
        while self._frames and self._frames[0].stop <= started:
            self._frames.popleft()

    def leases(self) -> list[tuple[Group, int, int]]:
        """Return the group, position and attempt of each leased event that is not announced."""
        groups = self._groups()
        return [one for frame in self._frames for one in self._held(frame, self.announced, groups)]

    def _held(
        self, frame: _Frame, first: int, groups: dict[int, Group]
    ) -> Iterator[tuple[Group, int, int]]:
        """Yield a frame's events from the number `first` on that are still leased as buffered."""
        group = groups.get(frame.partition)
        if group is None or group.token != frame.token:
            return
        positions = frame.positions.cast("q")
        attempts = frame.attempts.cast("H")
        for index in range(max(0, first - frame.stop + len(positions)), len(positions)):
            position, attempt = positions[index], attempts[index]
            for _, _, lease in group.queue.leases(position, position + 1):
                if lease[:2] == (self._member_id, attempt) and lease.stage is Stage.BUFFERED:
                    yield group, position, attempt
