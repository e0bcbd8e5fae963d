"""Keeps a replica's key index up to date, and searches it."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final

import trio

from chronosdb.node.partition.stored.due import NOTHING, Due
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.wal import OutOfRange, WalError

logger = logging.getLogger(__name__)

#: A search first indexes the log's unindexed part itself. If that is larger than this, the search
#: gives up and leaves it to the indexer.
_BACKLOG_BYTES_MAX: Final = 128 * 1024 * 1024
#: A search returns at most this many entries.
FOUND_MAX: Final = 1024 * 1024
#: The indexer ignores an unindexed part that is smaller than this. Searches read it themselves.
_BACKLOG_BYTES_MIN: Final = 1024 * 1024
#: The log that one call of a thread reads, and the limits of one run.
_STEP_BYTES: Final = 256 * 1024
_RUN_BYTES: Final = 32 * 1024 * 1024
_RUN_ENTRIES: Final = 128 * 1024
_RETRY_S: Final = 60.0


async def find_key(
    state: PartitionState,
    in_thread: Callable[[Callable[[], Any]], Awaitable[Any]],
    key: bytes,
    first_offset: int,
) -> Due | None:
    """Search the key index; see `Fetcher.with_key`."""
    keys = state.keys
    if keys.lacks(key):
        return NOTHING
    goal_lsn = state.keys.keyed_lsn
    if keys.backlog_bytes > _BACKLOG_BYTES_MAX:
        state.index.missed = True
        state.index.on_change()
        return None
    async with keys.lock:
        # Retention may meanwhile replace unread records with copies beyond the goal.
        while keys.read_lsn < min(keys.keyed_lsn, max(goal_lsn, state.rewritten_lsn)):
            with suppress(OutOfRange):
                keys.add(await in_thread(partial(keys.read, STEP_BYTES)))
        found: Due = await in_thread(partial(keys.find, key, first_offset, FOUND_MAX))
    return found


class KeyIndexer:
    """The indexer's chore that moves keys from the log into the store, and builds their filter."""

    def __init__(self, env: Environment, state: PartitionState, name: str) -> None:
        self._env = env
        self._keys = state.keys
        self._index = state.index
        self._name = name
        self._retry_s = -inf

    def due_s(self) -> float:
        """Return when `run` has work, on trio's clock."""
        return self._retry_s if self._has_run_to_store() or self._keys.wants_filter else inf

    def _has_run_to_store(self) -> bool:
        least = min(_BACKLOG_BYTES_MIN, self._index.file_bytes)
        return self._keys.backlog_bytes >= least or self._keys.has_garbage

    async def run(self, building: trio.Lock) -> None:
        """Index the keys that the log holds now."""
        goal_lsn = self._keys.keyed_lsn
        if self._has_run_to_store():
            while await self._try_run(building) and self._keys.saved_lsn < goal_lsn:
                pass
        if self._keys.wants_filter:
            try:
                await self._build_filter()
            except WalError as error:
                logger.warning(
                    "partition %s: cannot filter keys, will retry: %s", self._name, error
                )
                self._keys.drop_filter()
                self._retry_s = trio.current_time() + _RETRY_S
        self._index.log.release_files()

    async def _build_filter(self) -> None:
        """Fill a new filter. No entry moves to the store meanwhile, because only `run` does that."""
        keys = self._keys
        heavy = self._env.heavy
        if keys.backlog_bytes > _BACKLOG_BYTES_MAX:
            keys.drop_filter()
            return
        built = keys.begin_filter()
        goal_lsn = keys.keyed_lsn
        while keys.read_lsn < min(goal_lsn, keys.keyed_lsn):
            async with heavy.chore(), keys.lock:
                with suppress(OutOfRange):
                    keys.add(await self._env.threads.run(keys.read, _STEP_BYTES))
        for hashes in keys.unsaved_hashes():
            async with heavy.chore():
                built.add(hashes)
        after: bytes | None = b""
        while after is not None and keys.filter is built:
            hashes, after = await heavy.run_chore(keys.stored_hashes, after)
            built.add(hashes)
        built.is_complete = True
        keys.wants_filter = False

    async def _try_run(self, building: trio.Lock) -> bool:
        """Store one run of the index. Return False if that failed, and must be retried later."""
        if self._index.log.has_space():
            try:
                async with building:
                    await self._store_run()
            except OutOfRange:
                return True
            except WalError as error:
                logger.warning("partition %s: cannot index keys, will retry: %s", self._name, error)
            else:
                return True
        self._retry_s = trio.current_time() + _RETRY_S
        return False

    async def _store_run(self) -> None:
        """Read one run's keys from the log in small steps, and write them to the store.

        With a large backlog, the steps are larger, and go ahead of the chores.
        """
        keys = self._keys
        heavy = self._env.heavy
        run = self._env.threads.run
        stop_lsn = min(keys.keyed_lsn, max(keys.read_lsn, self._index.log.start_lsn) + _RUN_BYTES)
        while keys.read_lsn < stop_lsn and keys.unsaved < _RUN_ENTRIES:
            is_urgent = keys.backlog_bytes > _RUN_BYTES
            async with heavy.step() if is_urgent else heavy.chore(), keys.lock:
                keys.add(await run(keys.read, STEP_BYTES if is_urgent else _STEP_BYTES))
        async with heavy.chore(), keys.lock:
            keys.written(await run(keys.write))
