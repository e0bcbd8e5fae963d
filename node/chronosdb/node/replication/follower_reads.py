"""Read access to a follower's committed records, for replays.

A follower learns of commits late. A reader therefore first gets the committed end from the leader,
and the follower waits until it has applied that much, as with Raft's read index (guarantee I12).
"""

from functools import cached_property
from typing import Final

import trio

from chronosdb.node.partition.history import FixedEnd, History
from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.wal import Log
from chronosdb.wire.errors import Overloaded
from chronosdb.wire.messages.replay import CommittedRange

#: How long a reader waits for a lagging follower.
_CATCH_UP_S: Final = 1.0


class FollowerReads:
    """Gives readers one follower's history, once it is as recent as the leader's."""

    def __init__(
        self,
        plan: OpenPartition,
        opened: OpenReplica,
        log_lock: LogLock,
    ) -> None:
        self.identity = plan.identity
        self._plan = plan
        self._opened = opened
        self.state = opened.state
        self._log_lock = log_lock
        self._waiting = trio.lowlevel.ParkingLot()

    @property
    def log_bytes(self) -> int:
        """The size of the replica's log, in bytes."""
        return self._opened.log.stored_bytes

    def applied(self) -> None:
        """Wake the waiting readers, because the follower has applied more records."""
        if self._waiting:
            self._waiting.unpark_all()

    async def history(self, leader: CommittedRange) -> History:
        """Wait until the leader's committed records are applied here; return read access to them.

        Raises:
            Overloaded: the follower lags, or follows another leader.
            WalError: the log is closed or corrupt.
        """
        log = self._opened.log
        state = self._opened.state
        with trio.move_on_after(_CATCH_UP_S):
            while state.applied_lsn < leader.end_lsn:
                await self._waiting.park()
            async with self._log_lock:
                end = await self._plan.env.threads.run(_end_at, log, state.applied_lsn)
            # After an unclean election, the same LSNs can hold different records.
            if state.epoch == leader.epoch:
                return History(log, self._events, end, state)
        raise Overloaded(
            f"this replica of partition {self.identity.partition} of topic {self.identity.topic!r}"
            f" is not in sync with the leader of epoch {leader.epoch}; read from another replica"
        )

    @cached_property
    def _events(self) -> Fetcher:
        plan = self._plan
        log_id = self.identity.log_id
        # The log may have been replaced since this replica last led.
        plan.reads.cache.forget(log_id)
        return Fetcher(plan.env, log_id, self._opened.state, plan.reads).bulk


def _end_at(log: Log, lsn: int) -> FixedEnd:
    """Return the offset and position that follow the records below `lsn`. Does blocking I/O."""
    if lsn == log.end_lsn:
        return FixedEnd(log.next_offset, log.next_position)
    record = log.read(lsn)
    return FixedEnd(record.offset, record.position)
