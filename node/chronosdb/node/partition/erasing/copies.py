"""Frees the disk space of the events that a split has moved away. Every replica does this by itself.

Each segment from before the split is replaced with a packed copy, in which the hidden events are
blanked as erased ones are. No record moves, so everything that is read from the log stays as it was:
ids and their window, stories, cancels, cursors and replays. The dedup index drops the hidden ids in
its checkpoints, which an idle partition is made to write.

A packed segment's tag is the partition count for which it was cleaned. That is the only record of
progress, and it changes with the file, by one rename. A segment that comes back plain, from a backup,
another replica or a repair, is therefore cleaned again.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio

from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.erasing.blanking import hidden_changes
from chronosdb.node.partition.index.indexer import Indexers
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DiskFull, OutOfRange, SegmentInfo, WalError
from chronosdb.wal.disk import full_disk_is_clean

logger = logging.getLogger(__name__)

#: The work begins this long after the replica's indexer has, which leaves the time to waiting clients.
_DELAY_S: Final = 5.0
#: A node cleans at most this many bytes of log per second.
_RATE: Final = 64 * 1024 * 1024
#: The wait for the HIDE records, and after an error.
_RECHECK_S: Final = 10.0
_RETRY_S: Final = 60.0
#: A checkpoint counts as this much log. So many of them delete the tables of 100 million ids.
_CHECKPOINT_BYTES: Final = 4 * 1024 * 1024
_GARBAGE_CHECKPOINTS: Final = 64


class CopyRemover:
    """Removes a split's copies from one replica's files."""

    def __init__(
        self,
        env: Environment,
        state: PartitionState,
        identity: PartitionId,
        *,
        ancestry: Callable[[], Ancestry],
        shared: Indexers,
        lock: LogLock,
        rewriting: trio.Lock,
        save: Callable[[], Awaitable[None]],
    ) -> None:
        """`lock` is held for every change to the log, and `rewriting` while a segment is copied.

        `save` writes a checkpoint.
        """
        self._save = save
        self._run = env.threads.run
        self._heavy = env.heavy
        self._state = state
        self._log = state.index.log
        self._identity = identity
        self._name = f"{identity.topic}/{identity.partition}"
        self._ancestry = ancestry
        self._shared = shared
        self._lock = lock
        self._rewriting = rewriting

    def has_work(self) -> bool:
        """Tell whether the replica's files may hold copies."""
        state = self._state
        return state.hidden.partitions > 0 and (
            state.dedup.has_hidden or bool(self._next_segment())
        )

    async def run(self) -> None:
        """Remove copies until none is left."""
        wait_s = _DELAY_S
        try:
            while self.has_work():
                await trio.sleep(wait_s)
                wait_s = await self._try_step()
        finally:
            self._shared.short_of_space.discard(self._identity)

    def _next_segment(self) -> SegmentInfo | None:
        """Return the oldest segment from before the last split that was not cleaned since."""
        ancestry = self._ancestry()
        copied_lsn = ancestry.copied_lsn(self._identity.partition)
        log = self._log
        copied = (one for one in log.segments() if one.start.lsn < min(copied_lsn, one.end.lsn))
        left = (one for one in copied if log.packed_with(one.start.lsn) != ancestry.partitions)
        return next(left, None)

    async def _try_step(self) -> float:
        """Clean a segment or the ids if that is possible now, and return how long to wait afterwards."""
        if self._state.hidden.partitions != self._ancestry().partitions:
            return _RECHECK_S
        self._shared.short_of_space.discard(self._identity)
        try:
            if (segment := self._next_segment()) is None:
                async with self._shared.cleaning:
                    await self._drop_ids()
            else:
                # First, so that new events do not go into a segment that waits for its turn.
                async with self._lock:
                    await self._run(self._log.seal, segment.start.lsn)
                async with self._shared.cleaning, self._rewriting:
                    await self._clean(segment.start.lsn)
        except OutOfRange:
            return _RECHECK_S
        except (OSError, WalError) as error:
            if isinstance(error, DiskFull):
                self._shared.short_of_space.add(self._identity)
            logger.warning(
                "partition %s: cannot free the space of the split's copies, will retry: %s",
                self._name,
                error,
            )
            return _RETRY_S
        finally:
            self._log.release_files()
        return 0

    async def _clean(self, base_lsn: int) -> None:
        """Replace a segment with its blanked and packed copy, and delete its index files."""
        log = self._log
        hidden = self._state.hidden
        async with self._lock:
            tag = hidden.partitions
            copied_lsn = self._ancestry().copied_lsn(self._identity.partition)
            wanted = hidden.offsets, hidden.visible, copied_lsn
            copy = await self._run(lambda: log.copy_segment(base_lsn, tag=tag))
        try:
            with full_disk_is_clean("copy a segment"):
                await self._run_paced(copy.build(hidden_changes(log, copy.segment, *wanted)))
            index = self._state.index
            async with self._shared.building:
                await self._run(index.delete, index.remove_within(copy.segment))
                async with self._lock:
                    await self._run(log.install, copy)
            index.on_change()
        finally:
            with trio.CancelScope(shield=True):
                await self._run(copy.close)
        logger.info("partition %s: removed the split's copies at lsn %d", self._name, base_lsn)

    async def _drop_ids(self) -> None:
        """Write checkpoints until the dedup index has dropped the hidden ids, and free their space."""
        dedup = self._state.dedup
        while dedup.has_hidden:
            await self._checkpoint()
        # A busy partition always has new garbage, but then its store also compacts by itself.
        for _ in range(_GARBAGE_CHECKPOINTS):
            if dedup.has_garbage:
                await self._checkpoint()
        await self._run(dedup.compact)

    async def _checkpoint(self) -> None:
        if not self._log.has_space():
            raise DiskFull("the disk is full: free some space")
        began_s = trio.current_time()
        async with self._heavy.chore():
            await self._save()
        await trio.sleep_until(began_s + _CHECKPOINT_BYTES / _RATE)

    async def _run_paced(self, steps: Iterator[int]) -> None:
        """Run steps as a chore, within the rate. Each yields the bytes that it has copied."""
        began_s = trio.current_time()
        while (nbytes := await self._heavy.run_chore(next, steps, None)) is not None:
            await trio.sleep_until(began_s + nbytes / _RATE)
            began_s = trio.current_time()
