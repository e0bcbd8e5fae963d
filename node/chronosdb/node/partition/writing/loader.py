"""The loader: refills the timing wheel from the store in a worker thread.

Loading starts when the wheel is half empty. If the loader falls behind, `Timers.expire` loads
synchronously, so no timer is missed.
"""

import trio

from chronosdb.node.partition.views.hidden import SPLIT_OPENING_S
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.checkpointer import Checkpointer
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment


class Loader:
    """Refills one partition's timing wheel."""

    def __init__(self, env: Environment, state: PartitionState, checkpointer: Checkpointer) -> None:
        self._env = env
        self._timers = state.timers
        self._follows_split = state.hidden.is_new
        self._checkpointer = checkpointer
        self._wake = Signal()

    def changed(self) -> None:
        """Wake the loader if the wheel is low on timers."""
        if self._timers.has_capacity:
            self._wake.set()

    async def run(self) -> None:
        """Load more timers from disk whenever the timing wheel runs low, until cancelled.

        Raises:
            ViewsCorrupt: the timers in the key-value store cannot be read.
        """
        if self._follows_split:
            await trio.sleep(SPLIT_OPENING_S)
        while True:
            while self._timers.has_capacity:
                await self._load()
            await self._wake.wait()

    async def _load(self) -> None:
        # A concurrent checkpoint could move in-memory timers into rows that this read misses.
        async with self._env.heavy.chore(), self._checkpointer.saving:
            if self._timers.has_capacity:
                with self._timers.missing() as view:
                    portion = await self._env.threads.run(self._timers.read, view)
                self._timers.load_portion(portion)
