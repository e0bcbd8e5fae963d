"""Scheduler leadership: the Raft leader publishes the events of recurring schedules.

The Raft leader has the newest metadata and can record each schedule's progress directly. It sends
the events to the partition leaders. If two nodes briefly both act as scheduler, the duplicate
events are dropped by id.

Changing a schedule cancels its pending events. A former leader could add more events afterwards, so
the change first waits until no former leader can still publish.
"""

from collections.abc import Callable
from math import inf
from typing import Final

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout import RESPONSE_TIMEOUT_MS
from chronosdb.node.runtime.clocks.ticks import next_tick_s

#: Within this time a deposed leader either notices or loses its node lease.
_LEASE_S: Final = 2.0
#: After this time its outstanding requests have also completed or timed out.
GRACE_S: Final = _LEASE_S + RESPONSE_TIMEOUT_MS / 1000
_POLL_S: Final = 0.25


class SchedulerLeadership:
    """Tracks whether this node is the active scheduler. A standalone node always is."""

    def __init__(self, metadata: Metadata, is_active: Callable[[], bool] | None = None) -> None:
        self._metadata = metadata
        self._is_active = is_active
        #: The trio time at which this node became the scheduler; None while it is not.
        self._since_s: float | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this node is the active scheduler."""
        return self._is_active is None or (self._since_s is not None and self._is_active())

    @property
    def since_s(self) -> float:
        """The trio time at which the current leadership began; 0 on a standalone node."""
        return self._since_s or 0.0

    async def follow(self, on_change: Callable[[], None]) -> None:
        """Track leadership until cancelled, calling `on_change` whenever it may have changed."""
        if self._is_active is None:
            return
        while True:
            changed = self._metadata.changed
            if not self._is_active():
                self._since_s = None
            elif self._since_s is None:
                self._since_s = trio.current_time()
            on_change()
            with trio.move_on_at(next_tick_s(_POLL_S) if self._metadata.is_leader else inf):
                await changed.wait()

    async def catch_up(self) -> None:
        """Wait until this node has applied all committed metadata, or raise ChronosError."""
        if self._is_active is not None:
            await self._metadata.read()

    async def wait_exclusive(self) -> None:
        """Wait until no former scheduler can still be publishing events."""
        if self._is_active is not None and self._since_s is not None:
            await trio.sleep_until(self._since_s + GRACE_S)
