"""Removes erased bytes from one replica's files. Every replica does this by itself.

The steps are ordered so that nothing brings the bytes back, and a pass may be repeated:

1. Write a checkpoint, which saves the ERASE records' contents and the outbox as it is now.
2. Wait for the journal to be trimmed. It holds copies of records, and a replay would restore them.
3. For each segment with erased bytes, delete its index files and replace it with a blanked copy.
4. Do the same with the partition's saved tails.
5. Have the view store drop its old versions of the outbox, and record the progress.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing
from itertools import chain, islice, takewhile
from math import inf
from typing import Final

import trio

from chronosdb.node.partition.erasing.blanking import Blanking, Effects, tail_changes
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import (
    Change,
    DiskFull,
    Log,
    OutOfRange,
    SegmentCopy,
    SegmentInfo,
    WalError,
    layout,
)

logger = logging.getLogger(__name__)


#: Separates the name of a partition's directory from the time of a saved tail.
TAIL: Final = ".tail-"

_PAUSE_S: Final = 0.001
_RETRY_S: Final = 60.0
#: The wall clock is read again at this interval, because it may have been set.
_RECHECK_S: Final = 60.0


class Remover:
    """The indexer's chore that finishes a replica's erasures."""

    def __init__(
        self,
        env: Environment,
        state: PartitionState,
        *,
        loop: CommitLoop,
        lock: LogLock,
        rewriting: trio.Lock,
        save: Callable[[], Awaitable[None]],
        delay_ms: int,
        name: str,
    ) -> None:
        self._clock = env.clock
        self._run = env.threads.run
        self._heavy = env.heavy
        self._state = state
        self._log = state.index.log
        self._loop = loop
        #: Held for every change to the log.
        self._lock = lock
        #: Held during a pass, because a split's copies are also removed by replacing segments.
        self._rewriting = rewriting
        #: Writes a checkpoint.
        self._save = save
        self._delay_ms = delay_ms
        self._name = name
        self._topic = name.rpartition("/")[0]
        self._retry_s = -inf
        #: The oldest unfinished erasure's time, and when it is due even if the clock is set back.
        self._latest: tuple[int, float] | None = None

    def due_s(self) -> float:
        """Return when `run` has work, on trio's clock."""
        if (since_ms := self._state.erasures.since_ms) is None:
            return inf
        now_s = trio.current_time()
        left_ms = self._state.times.to_clock(since_ms) + self._delay_ms - self._clock.now_ms()
        if self._latest is None or self._latest[0] != since_ms:
            self._latest = since_ms, now_s + self._delay_ms / 1000
        due_s = now_s + min(left_ms / 1000, _RECHECK_S) if left_ms > 0 else -inf
        return max(self._retry_s, min(due_s, self._latest[1]))

    async def run(self, building: trio.Lock) -> None:
        """Finish the oldest erasures, or arrange to try again later."""
        try:
            async with self._rewriting:
                await self._pass(building)
        except (OSError, WalError) as error:
            if not isinstance(error, OutOfRange):
                logger.warning(
                    "partition %s: cannot remove erased events from the disk, will retry: %s",
                    self._name,
                    error,
                )
                self._retry_s = trio.current_time() + _RETRY_S
        finally:
            self._log.release_files()

    async def _pass(self, building: trio.Lock) -> None:
        """Remove the bytes of the oldest erasures, in the steps that the module's docstring lists.

        If `Erasures.redo` is called meanwhile, no progress is recorded, so the pass is repeated.
        """
        state = self._state
        erasures = self._state.erasures
        log = self._log
        if not log.has_space():
            raise DiskFull("the disk is full: free some space")
        redone = erasures.redone
        goal_lsn = erasures.end_lsn
        effects = Effects.of(state)
        applied_lsn = state.applied_lsn
        await self._save()
        # The checkpoint may include later erasures, whose events lie beyond `applied_lsn`.
        jobs = takewhile(lambda job: job.end_lsn <= goal_lsn, erasures.saved_jobs())
        blanking = await self._run(Blanking, log, state.carried, jobs, effects, applied_lsn)
        await self._loop.wait_for_trim()
        if blanking.end_lsn is not None:
            await self._run_steps(blanking.locate())
            for segment in log.segments():
                await self._rewrite(segment, blanking.changes(segment), building)
            await self._run_steps(self._blank_tails(blanking.digests))
        await self._run(state.drop_old_outboxes)
        end_lsn = blanking.end_lsn or goal_lsn
        if redone == erasures.redone:
            await self._run(erasures.save_removed, end_lsn, log.start_lsn)
        if redone == erasures.redone:
            erasures.removed(end_lsn)
            logger.info("partition %s: the erasures up to lsn %d are finished", self._name, end_lsn)

    async def _rewrite(
        self, segment: SegmentInfo, steps: Iterator[Change], building: trio.Lock
    ) -> None:
        """Replace a segment with a copy that has the changes in `steps`, if there are any."""
        if (first := await self._run_steps(steps)) is None:
            return
        log = self._log
        index = self._state.index
        async with building:
            async with self._lock:
                copy = await self._run(log.copy_segment, segment.start.lsn)
            try:
                await self._run_steps(_build(copy, first, steps))
                await self._run(index.delete, index.remove_within(copy.segment))
                async with self._lock:
                    await self._run(log.install, copy)
            finally:
                with trio.CancelScope(shield=True):
                    await self._run(copy.close)

    def _blank_tails(self, digests: Mapping[bytes, int]) -> Iterator[None]:
        """Blank the copies of records that this replica has truncated. Does blocking I/O."""
        disk = self._log.disk
        directory = self._log.directory
        prefix = layout.base_name(directory) + TAIL
        parent = layout.parent(directory)
        for name in disk.listdir(parent) if digests else ():
            if not name.startswith(prefix):
                continue
            path = layout.join(parent, name)
            log = self._log
            with closing(Log.open(disk, path, log.options, log_id=log.log_id)) as tail:
                for segment in tail.segments():
                    steps = tail_changes(tail, segment, self._topic, digests, tail.start_lsn)
                    if first := next(filter(None, steps), None):
                        with closing(tail.copy_segment(segment.start.lsn)) as copy:
                            yield from _build(copy, first, steps)
                            tail.install(copy)

    async def _run_steps[T](self, steps: Iterator[T | None]) -> T | None:
        """Run steps in a thread up to the first that has a result, and return that."""
        while done := await self._heavy.run(list, islice(steps, 1)):
            if done[0] is not None:
                return done[0]
            await trio.sleep(_PAUSE_S)
        return None


def _build(copy: SegmentCopy, first: Change, others: Iterator[Change]) -> Iterator[None]:
    """Write a segment's copy with some changes. Yields between steps."""
    return (None for _ in copy.build(chain([first], others)))
