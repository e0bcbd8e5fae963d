"""The events that a member has been sent and has not said that it starts (guarantee I30).

A member that may stall has long leases, because a silent process may only be in a call that holds
the GIL. It sends `Starting` before it starts an event, so all later events can be taken back if it
falls silent. Events are numbered from 0 in the order in which they were sent to the subscription.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from chronosdb.node.partition.delivering.group import Group
from chronosdb.sched import Run
from chronosdb.wire.messages import Deliver

#: The events that may be remembered although the member no longer holds them.
_STALE_MAX: Final = 4096


class _Frame(NamedTuple):
    #: The number that follows that of its last event.
    stop: int
    partition: int
    generation: int
    positions: memoryview
    attempts: memoryview

    def runs(self, first: int) -> list[tuple[Run, int]]:
        """Return the ranges and attempts of its events from the number `first` on."""
        positions = self.positions.cast("q")
        skipped = max(0, first - self.stop + len(positions))
        runs: list[tuple[Run, int]] = []
        for position, attempt in zip(
            positions[skipped:], self.attempts.cast("H")[skipped:], strict=True
        ):
            start = position
            if runs and runs[-1][0][1] == position and runs[-1][1] == attempt:
                start = runs.pop()[0][0]
            runs.append(((start, position + 1), attempt))
        return runs


class Unstarted:
    """The frames of one member that have events which it may not have started."""

    def __init__(self, member_id: int) -> None:
        self._member_id = member_id
        self._frames: deque[_Frame] = deque()
        #: How many events the frames may span before old ones are dropped.
        self._span_max = _STALE_MAX
        self._sent = 0
        #: The member starts no event from this number on.
        self.announced = 0

    def add(self, message: Deliver, count: int, groups: Callable[[], dict[int, Group]]) -> None:
        """Record a delivery. `groups` returns the member's group in each of its partitions."""
        self._sent += count
        columns = message.positions, message.attempts
        self._frames.append(_Frame(self._sent, message.partition, message.since_ms, *columns))
        if self._sent - self._frames[0].stop > self._span_max:
            # The member starts nothing, or does not say so. It no longer holds the oldest events.
            held = sum(one.queue.in_flight(self._member_id) for one in groups().values())
            self.announce(self._sent - 2 * held - _STALE_MAX, self.announced)
            self._span_max = 2 * (held + _STALE_MAX)

    def announce(self, started: int, announced: int) -> None:
        """Take a `Starting` message."""
        self.announced = announced
        while self._frames and self._frames[0].stop <= started:
            self._frames.popleft()

    def unannounced(self, groups: dict[int, Group]) -> Iterator[tuple[Group, Run, int]]:
        """Yield the group, range and attempt of the unannounced events. Some were handed back."""
        for frame in self._frames:
            group = groups.get(frame.partition)
            if group is None or group.generation != frame.generation:
                continue
            for run, attempt in frame.runs(self.announced):
                yield group, run, attempt

    def runs(self, partition: int) -> list[Run]:
        """Return the ranges of one partition's unannounced events."""
        frames = (frame for frame in self._frames if frame.partition == partition)
        return [run for one in frames for run, _ in one.runs(self.announced)]
