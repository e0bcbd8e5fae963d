"""The checkpointer: saves a partition's views beside the committer, in a thread of its own.

The picture is taken at once, between two write groups; only writing it takes time, and publishing
goes on meanwhile. Losing a checkpoint loses nothing: the log's tail is re-applied at the next start.

Ids and timers stay in memory until they are saved. When checkpoints fall too far behind (`is_lagging`),
a leader refuses publishes and a follower pauses applying.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.histogram import Histogram
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import CorruptRecord

logger = logging.getLogger(__name__)

_FULL_DISK_PAUSE_S: Final = 1.0
#: The limit of unsaved log, in units of `checkpoint_bytes`. A healthy partition stays within two.
_LAG_CHECKPOINTS: Final = 16
_LAG_MIN_BYTES: Final = 16 * 1024 * 1024
#: An unsaved event counts as at least this much: small ones take more memory than log.
_EVENT_BYTES: Final = 256
#: While log time is ahead of the clock, an idle partition saves its `LogAge` this often.
_AGE_INTERVAL_S: Final = 3600.0


class Checkpointer:
    """Saves views after `nbytes` of log, or `interval_ms` after the first change."""

    def __init__(
        self,
        env: Environment,
        state: PartitionState,
        *,
        nbytes: int,
        interval_ms: int,
        has_space: Callable[[], bool],
        timings: Histogram,
        name: str,
    ) -> None:
        self._env = env
        self._state = state
        self._nbytes = nbytes
        self._lag_max_bytes = max(_LAG_CHECKPOINTS * nbytes, _LAG_MIN_BYTES)
        self._interval_ms = interval_ms
        #: LevelDB is done for after a failed write, so nothing is written to a disk that is full.
        self._has_space = has_space
        self._timings = timings
        self._name = name
        #: Whether it was said that there is no space, since the last checkpoint.
        self._has_complained = False
        #: When the first change since the last checkpoint was seen; None: the views are saved.
        self._changed_ms: int | None = None
        self._changed = Signal()
        #: What kept one from being finished: this state can have no other, whoever asked for that one.
        self._damage: CorruptRecord | None = None
        #: Held while a checkpoint is written: it reads the log.
        self.saving = trio.Lock()
        #: Called just before the picture is taken.
        self.before: Callable[[], None] = lambda: None

    @property
    def is_lagging(self) -> bool:
        """Whether unsaved changes have reached their limit."""
        state, limit = self._state, self._lag_max_bytes
        return (
            state.applied_lsn - state.saved_lsn >= limit
            or state.dedup.unsaved * _EVENT_BYTES >= limit
        )

    def observe_time(self) -> None:
        """Let the state read the clocks."""
        self._state.observe_time(self._env.clock.credible_ms(), self._env.clock.monotonic_ms())

    def changed(self) -> None:
        """Records were applied."""
        first = self._changed_ms is None
        if first or self._state.age.is_ahead:
            self.observe_time()
        if first:
            self._changed_ms = self._env.clock.now_ms()
        if first or self._state.applied_lsn - self._state.saved_lsn >= self._nbytes:
            self._changed.set()

    async def run(self) -> None:
        """Save when due, for ever.

        Raises:
            DamagedRecord: ids that are to be forgotten cannot be read.
        """
        while True:
            due_ms = None if self._changed_ms is None else self._changed_ms + self._interval_ms
            if due_ms is None and self._state.age.is_ahead:
                with trio.move_on_after(_AGE_INTERVAL_S):
                    await self._changed.wait()
                self.changed()
            else:
                await self._env.clock.wait(self._changed, due_ms)
            if self._damage is not None:
                raise self._damage
            if self._is_due() and not self._has_space():
                self._complain()
                await trio.sleep(_FULL_DISK_PAUSE_S)
            elif self._is_due():
                await self.save()

    async def save(self) -> None:
        """Save now; raises as `run`.

        Once begun it is not cancelled: what is in the picture is marked as saved.
        """
        async with self.saving:
            if self._damage is not None:
                raise self._damage
            self._changed_ms = None
            self._has_complained = False
            began_s = trio.current_time()
            try:
                with trio.CancelScope(shield=True):
                    self.observe_time()
                    self.before()
                    checkpoint = self._state.begin_checkpoint()
                    await self._env.threads.run(checkpoint.write)
                    self._state.end_checkpoint(checkpoint)
            except CorruptRecord as error:
                self._damage = error
                self._changed.set()
                raise
        self._timings.add(trio.current_time() - began_s)

    def _complain(self) -> None:
        if not self._has_complained:
            self._has_complained = True
            logger.warning(
                "%s: no disk space to save its views; a start would take longer", self._name
            )

    def _is_due(self) -> bool:
        if self._changed_ms is None:
            return False
        if self._state.applied_lsn - self._state.saved_lsn >= self._nbytes or self.is_lagging:
            return True
        # Also due after the clock was set back: the deadline may be years away now.
        return not 0 <= self._env.clock.now_ms() - self._changed_ms < self._interval_ms
