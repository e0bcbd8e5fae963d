"""Applies committed records to a replica's state, never beyond the high watermark.

The state changes only on the event loop, in small batches. A thread reads records that are no
longer cached.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Final

import trio

from chronosdb.node.partition.opening import OpenReplica
from chronosdb.node.partition.views.bulk_apply import steps
from chronosdb.node.partition.writing.checkpointer import Checkpointer
from chronosdb.node.runtime.environment import Threads
from chronosdb.wal import Log, Record

#: Limits of one batch, after which the task yields.
_STEP_RECORDS: Final = 32
_STEP_BYTES: Final = 256 * 1024
#: Records from the disk are applied in bulk, so a batch may have more.
_READ_RECORDS: Final = 1024
#: Size of the cache of records that are written but not yet applied.
_KEPT_BYTES: Final = 8 * 1024 * 1024


class Applier:
    """Applies one replica's log to its state. A replay that may be long needs a `checkpointer`."""

    def __init__(
        self, threads: Threads, opened: OpenReplica, checkpointer: Checkpointer | None = None
    ) -> None:
        self._checkpointer = checkpointer
        self._threads = threads
        self._log = opened.log
        self._state = opened.state
        #: Invariant: the records are consecutive, and the last one ends the log.
        self._recent: deque[Record] = deque()

    def written(self, records: Sequence[Record]) -> None:
        """Cache records just appended to the log, so that applying them needs no disk read."""
        self._recent.extend(records)
        while self._recent and self._log.end_lsn - self._recent[0].lsn > _KEPT_BYTES:
            self._recent.popleft()

    def forget(self) -> None:
        """Clear the cache of records not yet applied, because the log was truncated."""
        self._recent.clear()

    async def apply_up_to(
        self, lsn: int, pause: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    ) -> None:
        """Apply all records below `lsn`, which must be a committed record boundary.

        The `pause` callback is awaited after each batch of records, so that other tasks can run.

        Raises:
            CorruptRecord: a record cannot be read.
        """
        state = self._state
        while state.applied_lsn < lsn:
            if not self.apply_cached(lsn):
                read = await self._threads.run(_read_batch, self._log, state.applied_lsn, lsn)
                state.apply_all(read)
                state.timers.place()
                if self._checkpointer is not None and state.applied_lsn < lsn:
                    await self._checkpointer.save_if_full()
            await pause()

    def apply_cached(self, lsn: int) -> bool:
        """Apply one batch of the cached records below `lsn`, and return whether there were any."""
        state = self._state
        recent = self._recent
        count = 0
        stop_lsn = min(lsn, state.applied_lsn + _STEP_BYTES)
        while recent and recent[0].lsn < state.applied_lsn:
            recent.popleft()
        while recent and recent[0].lsn == state.applied_lsn < stop_lsn and count < _STEP_RECORDS:
            state.apply(recent.popleft())
            count += 1
        state.timers.place()
        return count > 0


def _read_batch(log: Log, start_lsn: int, stop_lsn: int) -> list[Record]:
    """Read the next batch of records in `[start_lsn, stop_lsn)`. Does blocking I/O."""
    return next(steps(islice(log.scan(start_lsn, stop_lsn), _READ_RECORDS), _STEP_BYTES))
