"""The checkpointer: saves the state derived from a partition's log, in a worker thread.

The snapshot is taken between two write groups, and publishing continues while it is written. A
lost checkpoint loses no data: the next start replays the log's tail.

Ids and timers stay in memory until they are saved. When checkpoints fall too far behind
(`is_lagging`), a leader refuses publishes and a follower pauses applying.
"""

import logging
from collections.abc import Callable
from math import inf
from typing import Final

import trio

from chronosdb.node.partition.views.dedup_expiry import Place
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.histogram import Histogram
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.disk.loop_reads import read_retrying
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.resources.gc_tuning import weakly
from chronosdb.wal import CorruptRecord

logger = logging.getLogger(__name__)

_FULL_DISK_PAUSE_S: Final = 1.0
_CHORE_PAUSE_MS: Final = 1000
#: How long a checkpoint waits among the chores before it checks whether it has become urgent.
_CHORE_WAIT_S: Final = 5.0
#: The limit of unsaved log, in units of `checkpoint_bytes`. A healthy partition stays within two.
_LAG_CHECKPOINTS: Final = 16
_LAG_MIN_BYTES: Final = 16 * 1024 * 1024
#: For that limit, an unsaved event counts as at least this many bytes, because a small event takes
#: more space in memory than in the log.
_EVENT_BYTES: Final = 256
#: While log time is ahead of the clock, an idle partition saves its `LogAge` this often.
_AGE_INTERVAL_S: Final = 3600.0


class Checkpointer:
    """Writes a checkpoint after `nbytes` of new log, or `interval_ms` after an unsaved change."""

    def __init__(
        self,
        env: Environment,
        state: PartitionState,
        lock: LogLock,
        *,
        nbytes: int,
        interval_ms: int,
        has_space: Callable[[], bool],
        timings: Histogram,
        name: str,
    ) -> None:
        self._env = env
        self._state = state
        self._lock = lock
        self._nbytes = nbytes
        self._lag_max_bytes = max(_LAG_CHECKPOINTS * nbytes, _LAG_MIN_BYTES)
        self._interval_ms = interval_ms
        #: A failed write makes LevelDB unusable, so never write to a full disk.
        self._has_space = has_space
        self._timings = timings
        self._name = name
        #: Whether a full disk has been logged since the last checkpoint.
        self._has_warned = False
        #: When the first change since the last checkpoint was seen; None: the views are saved.
        self._changed_ms: int | None = None
        self._changed = Signal()
        #: The error that interrupted a checkpoint. No further checkpoint of this state is safe.
        self._corruption: CorruptRecord | None = None
        #: Held while a checkpoint is written. That reads the log, so segments must not be deleted
        #: meanwhile.
        self.saving = trio.Lock()
        #: Called just before the snapshot is taken.
        self.before: Callable[[], None] = lambda: None
        state.old.on_unsaved = weakly(self._save_soon)

    @property
    def is_lagging(self) -> bool:
        """Whether checkpoints are so far behind the log that new writes must be held back."""
        state = self._state
        limit = self._lag_max_bytes
        return (
            state.applied_lsn - state.saved_lsn >= limit
            or state.dedup.unsaved * _EVENT_BYTES >= limit
        )

    def observe_time(self) -> None:
        """Read the clocks to update the record ages that retention and deduplication use."""
        clock = self._env.clock
        retention_ms = clock.retention_ms(self._has_space)
        self._state.observe_time(clock.credible_ms(), retention_ms, clock.monotonic_ms())

    def changed(self, *, has_ids: bool = True) -> None:
        """Schedule a checkpoint because records were applied, which may have added message ids."""
        first = self._changed_ms is None
        if first or self._state.age.is_ahead:
            self.observe_time()
        if first:
            self._changed_ms = self._env.clock.now_ms()
        unsaved_bytes = self._state.applied_lsn - self._state.saved_lsn
        if first or unsaved_bytes >= self._nbytes or (has_ids and self._state.has_excess_ids()):
            self._changed.set()

    async def run(self) -> None:
        """Write checkpoints as they become due, until cancelled.

        Raises:
            CorruptRecord: expired ids cannot be read from the log.
        """
        if self._state.has_chores:
            self._save_soon()
        while True:
            due_ms = None if self._changed_ms is None else self._changed_ms + self._interval_ms
            if due_ms is None and self._state.age.is_ahead:
                with trio.move_on_after(_AGE_INTERVAL_S):
                    await self._changed.wait()
                self.changed()
            else:
                await self._env.clock.wait(self._changed, due_ms)
            if self._corruption is not None:
                raise self._corruption
            if self._is_due() and not self._has_space():
                self._warn_disk_full()
                await trio.sleep(_FULL_DISK_PAUSE_S)
            elif self._is_due():
                await self._save_in_turn()
                await self._save_log_index()

    async def _save_log_index(self) -> None:
        """Spare the next start from reading the log's open segment from its beginning."""
        log = self._state.index.log
        if log.has_unsaved_index:
            async with self._lock.files:
                await self._env.threads.run(log.save_index)

    async def _save_in_turn(self) -> None:
        """Write a checkpoint: as a chore if it is due only by time, and otherwise ahead of those."""
        while not (self._is_full() or self.is_lagging):
            with trio.move_on_after(_CHORE_WAIT_S) as waiting:
                async with self._env.heavy.chore():
                    waiting.deadline = inf
                    await self.save()
                    return
        async with self._env.heavy.step():
            await self.save()

    async def save_if_full(self) -> None:
        """Write a checkpoint if one is due by size. That bounds the memory of a long replay."""
        if self._is_full() and self._has_space():
            async with self._env.heavy.step():
                await self.save()

    async def save(self) -> None:
        """Write a checkpoint now. Once started, the write cannot be cancelled.

        Raises:
            CorruptRecord: the log could not be read to find the expired message ids.
        """
        async with self.saving:
            if self._corruption is not None:
                raise self._corruption
            began_s = trio.current_time()
            try:
                prepared = await read_retrying(self._prepare)
                self._changed_ms = None
                self._has_warned = False
                with trio.CancelScope(shield=True):
                    checkpoint = self._state.begin_checkpoint(prepared)
                    await self._env.threads.run(checkpoint.write)
                    self._state.end_checkpoint(checkpoint)
            except CorruptRecord as error:
                self._corruption = error
                self._changed.set()
                raise
        self._timings.add(trio.current_time() - began_s)
        if self._state.has_chores:
            self._save_soon()

    def _save_soon(self) -> None:
        """Schedule a checkpoint for a view that does its work in steps."""
        since_ms = self._env.clock.now_ms() - max(0, self._interval_ms - _CHORE_PAUSE_MS)
        self._changed_ms = min(since_ms, self._changed_ms or since_ms)
        self._changed.set()

    def _prepare(self) -> Place:
        """Make the reads that the snapshot needs. This is an attempt, which may be repeated."""
        self.observe_time()
        self.before()
        return self._state.prepare_checkpoint()

    def _warn_disk_full(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "partition %s: no disk space for a checkpoint; the next startup will be slower",
                self._name,
            )

    def _is_full(self) -> bool:
        """Tell whether enough log or enough ids are unsaved to make a checkpoint due at once."""
        state = self._state
        return state.applied_lsn - state.saved_lsn >= self._nbytes or state.has_excess_ids()

    def _is_due(self) -> bool:
        if self._changed_ms is None:
            return False
        if self._is_full() or self.is_lagging:
            return True
        # Also due after the clock was set back: the deadline may be years away now.
        return not 0 <= self._env.clock.now_ms() - self._changed_ms < self._interval_ms
