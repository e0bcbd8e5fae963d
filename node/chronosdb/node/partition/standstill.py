"""Brings a partition to a standstill, so that a split can fork its log (guarantee I33).

A lease belongs to one partition, so it could not follow its event to another. The partition first
delivers nothing until all leases have ended. It then stops writing, which is called *sealing* it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, final

from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.proposals import WriteProposal
from chronosdb.wire.errors import ChronosError


class LogEnd(NamedTuple):
    """Where a sealed log ends."""

    lsn: int
    offset: int
    position: int


@final
class Standstill:
    """One attempt to stop a partition. Creating it holds the deliveries, and `end` undoes all."""

    def __init__(
        self,
        state: PartitionState,
        committer: Committer,
        deliveries: Dispatcher,
        unknown_leases: Callable[[], str],
    ) -> None:
        self._state = state
        self._committer = committer
        self._deliveries = deliveries
        self._unknown_leases = unknown_leases
        #: None until the partition is sealed.
        self.log_end: LogEnd | None = None
        self._is_sealing = False
        self._has_ended = False
        deliveries.holds.is_splitting = True
        self.empty_buffers()

    def empty_buffers(self) -> None:
        """Ask the consumers to return the events that no handler has started."""
        for name in self._state.groups:
            if (group := self._deliveries.opened_group(name)) is not None:
                group.empty_buffers()

    def obstacle(self) -> str:
        """Say what keeps the partition from being sealed; "" if nothing does."""
        for name in self._state.groups:
            queue = self._deliveries.queue(name)
            if queue is not None and queue.leased:
                return f"group {name!r} has {queue.leased:,} running events"
            if queue is not None and queue.dead_letters:
                return f"group {name!r} has dead letters that are not stored yet"
        if self._state.outbox.queues:
            return "its transactions have effects that are not relayed yet"
        return self._unknown_leases()

    def seal(self) -> None:
        """Stop writing once the queued writes are committed, unless there is an obstacle then."""
        if self._is_sealing or self.log_end is not None:
            return
        # The next leaders then know that they need not wait for anybody's leases.
        self._deliveries.hand_over()
        barrier = WriteProposal(lambda _staging: None, self._reached, nbytes=0, exclusive=True)
        self._committer.submit(barrier)
        self._is_sealing = True

    def end(self) -> None:
        """Let the partition write and deliver again."""
        self._has_ended = True
        self._committer.seal(False)
        self._deliveries.holds.is_splitting = False
        self._deliveries.wake()

    def _reached(self, error: ChronosError | None) -> None:
        self._is_sealing = False
        if error is None and not self._has_ended and not self.obstacle():
            committer = self._committer
            committer.seal(True)
            self.log_end = LogEnd(
                self._state.applied_lsn, committer.end_offset, committer.end_position
            )
