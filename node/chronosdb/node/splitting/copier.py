"""Copies one replica's log for the partitions that a split will add.

The copies follow the committed records of the local log, and each builds its own views as it goes.
They are marked for removal, so a crash discards them, until the split is about to be committed.
"""

import logging
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple, final

import trio

from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.partition.division import Division
from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import mark_for_removal, unmark
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.splitting.survey import NEAR_BYTES
from chronosdb.raft import SplitPhase, TopicInfo
from chronosdb.wal import CorruptRecord, DiskFull, Log, LogClosed, OutOfFiles, OutOfRange, Point
from chronosdb.wal.disk import FLUSH_BYTES

logger = logging.getLogger(__name__)

#: The most that one step copies. The event loop competes with its thread for the interpreter.
_STEP_BYTES: Final = 256 * 1024
_STEP_RECORDS: Final = 128
#: A copy's views are saved after this much of the log, which bounds their memory.
_SAVE_BYTES: Final = 16 * 1024 * 1024
#: They are also saved after this many rows of outcomes, because one step writes them all.
_SAVE_ROWS: Final = 4096
#: Clients wait while a copy is opened, which reads its last segment and applies the records after its
#: checkpoint. Neither is longer than this.
_OPENING_BYTES: Final = 256 * 1024
#: How often a copy that has caught up looks for new records, before and during the sealing.
_FOLLOW_S: Final = 0.1
_SEALING_S: Final = 0.01


class Source(NamedTuple):
    """The log to copy, as it is at one moment of a split."""

    log: Log
    committed_lsn: int
    phase: SplitPhase


@final
class Copier:
    """The copies of one partition on this node."""

    def __init__(
        self,
        env: Environment,
        opener: PartitionOpener,
        topic: TopicInfo,
        parent: int,
        *,
        source: Callable[[], Source | None],
        pace: Callable[[int], float],
    ) -> None:
        """Prepare the copies for the topic's running split.

        `source` returns None while the log is closed, and for good once the split has ended. `pace`
        takes the bytes that were just written, and returns how many seconds to wait.
        """
        assert topic.split is not None
        self._env = env
        self._opener = opener
        self._topic = topic
        self._source = source
        self._pace = pace
        self.parent = PartitionId(topic.name, topic.id, parent)
        self._target = topic.split.partitions
        numbers = range(parent + topic.partitions, self._target, topic.partitions)
        self.children = [replace(self.parent, partition=number) for number in numbers]
        self._copies: list[OpenReplica] = []
        self._division: Division | None = None
        #: The end of the copies; None until they are begun.
        self.end_lsn: int | None = None
        #: The same, but only while the copies are synced and would outlast a crash.
        self.durable_lsn: int | None = None
        #: The same, for reports of progress. It is unchanged during a step, and does not come near
        #: the log's end before the copies have caught up, because the sealing would then begin.
        self.copied_lsn = 0
        self._has_caught_up = False
        self._is_marked = False
        #: Why the copies cannot be made; empty if they can.
        self.failure = ""
        #: None until `finish` is called, and then whether the copies become partitions.
        self._keeps: bool | None = None
        self._wake = Signal()
        #: Set when the copies are closed or removed.
        self.finished = trio.Event()

    @property
    def is_finishing(self) -> bool:
        """Whether `finish` has been called."""
        return self._keeps is not None

    def finish(self, *, keep: bool) -> None:
        """End the copying. The copies are then closed, to be opened as partitions, or removed."""
        if self._keeps is None:
            self._keeps = keep
            self._wake.set()

    def hurry(self) -> None:
        """Look for new records now."""
        self._wake.set()

    async def run(self) -> None:
        """Copy until `finish` is called, and then close or remove the copies."""
        while self._keeps is None:
            source = None if self.failure else self._source()
            pause_s = _FOLLOW_S if source is None else await self._try_step(source)
            with trio.move_on_after(pause_s):
                await self._wake.wait()
        # After a failed step, the views of a copy may not match its log.
        if self._keeps and self._division is not None and self.end_lsn is not None:
            # The parent's leader does not wait for the copies, and would have to read its whole log.
            self._opener.divisions[self.parent.log_id, self._target] = self._division
            await self._env.threads.run(self._hand_over)
        elif not self._keeps or self._is_marked:
            await self._discard()
        self.finished.set()

    async def _try_step(self, source: Source) -> float:
        """Take the next step, and return how long to wait before another."""
        try:
            return await self._step(source)
        except DiskFull as error:
            self.failure = f"has no disk space for the copies ({error}); free some, or add more"
        except (OutOfRange, CorruptRecord, LogClosed, OutOfFiles) as error:
            # The replica is being reopened, repaired or trimmed. The next step will know more.
            logger.info("cannot copy partition %s now: %s", self.parent.directory, error)
        return _FOLLOW_S

    async def _step(self, source: Source) -> float:
        run = self._env.threads.run
        log = source.log
        # The copies also begin anew if retention has overtaken them.
        if self.end_lsn is None or self.end_lsn < log.start_lsn:
            start = log.segments()[0].start
            await self._discard()
            plans = [self._opener.opening(child, self._topic) for child in self.children]
            await run(self._begin, plans, start)
            return 0
        if self.end_lsn < source.committed_lsn:
            self.durable_lsn = None
            began_s = trio.current_time()
            if source.phase is SplitPhase.COPYING:  # After that, clients wait for the copies.
                run = self._env.heavy.run
                for copy in self._copies:
                    if copy.state.outcomes.unsaved >= _SAVE_ROWS:
                        await run(self._save_midway, copy)
            nbytes = await run(self._copy, log, self.end_lsn, source.committed_lsn)
            if self._has_caught_up or source.committed_lsn - self.end_lsn > NEAR_BYTES:
                self.copied_lsn = self.end_lsn
            if source.phase is not SplitPhase.COPYING:
                return 0
            spent_s = trio.current_time() - began_s
            return max(self._pace(nbytes * len(self.children)) - spent_s, 0)
        if source.phase is SplitPhase.SEALING and self.durable_lsn is None:
            await run(self._make_durable)
            self.durable_lsn = self.end_lsn
        return _SEALING_S if source.phase is SplitPhase.SEALING else _FOLLOW_S

    async def _discard(self) -> None:
        self.end_lsn = None
        self.durable_lsn = None
        self.copied_lsn = 0
        self._has_caught_up = False
        self._division = None
        await self._env.threads.run(self._close)
        for child in self.children:
            self._opener.opening(child, self._topic)  # Removing a partition undoes its opening.
            await self._opener.remove(child)
        self._is_marked = False

    # The methods below run in a worker thread.

    def _begin(self, plans: list[OpenPartition], start: Point) -> None:
        """Create empty copies that begin where the log does."""
        self._mark()
        for plan in plans:
            copy = plan.open_replica(0)
            if start.lsn:
                with closing(copy.log):
                    copy.log.reset(start)
                copy = plan.open_replica(start.lsn)
            self._copies.append(copy)
        counts = self._topic.partitions, self._target
        self._division = Division(self.parent.partition, *counts, start.offset)
        self._division.end_lsn = start.lsn
        self.end_lsn = start.lsn

    def _copy(self, log: Log, start_lsn: int, stop_lsn: int) -> int:
        """Append the next records to every copy, and return their size."""
        assert self._division is not None
        raw = log.raw(start_lsn, _STEP_BYTES, _step_end(log, start_lsn, stop_lsn))
        log.release_files()
        if any(copy.log.spendable(emergency=False) < len(raw) for copy in self._copies):
            raise DiskFull("only the reserve is left")
        # From here on, an error leaves the copies with different ends, so they must begin anew.
        self.end_lsn = None
        self._mark()
        # The copies are saved when they first catch up, which is before clients begin to wait.
        catches_up = start_lsn + len(raw) == stop_lsn and not self._has_caught_up
        save_bytes = 0 if catches_up else _SAVE_BYTES
        for copy in self._copies:
            records = copy.log.copy(raw, is_scratch=True)
            if copy.log.end_lsn < start_lsn + len(raw):
                raise DiskFull("the disk is full")
            for record in records:
                copy.state.apply(record)
            copy.state.timers.place()
            if copy.state.applied_lsn - copy.state.saved_lsn >= save_bytes:
                copy.log.sync()
                self._save(copy)
            elif copy.log.end_lsn - copy.log.flushed_lsn >= FLUSH_BYTES:
                copy.log.sync()
        self._division.add(records)
        self._has_caught_up |= catches_up
        self.end_lsn = start_lsn + len(raw)
        return len(raw)

    def _save_midway(self, copy: OpenReplica) -> None:
        """Save a copy between two steps. After an error, the copies must begin anew."""
        end_lsn, self.end_lsn = self.end_lsn, None
        if copy.log.has_space():
            self._mark()
            copy.log.sync()
            self._save(copy)
        self.end_lsn = end_lsn

    def _save(self, copy: OpenReplica) -> None:
        """Write a checkpoint without the timers that have fired, which an opening would have to skip."""
        copy.state.timers.sweep(self._env.clock.now_ms())
        copy.state.save()

    def _mark(self) -> None:
        if not self._is_marked:
            self._is_marked = True
            mark_for_removal(self._env.disk, self._opener.data_dir, *self.children)

    def _make_durable(self) -> None:
        for copy in self._copies:
            copy.log.sync()
        if self._is_marked:
            unmark(self._env.disk, self._opener.data_dir, *self.children)
            self._is_marked = False

    def _hand_over(self) -> None:
        self._make_durable()
        for copy in self._copies:
            unsaved_bytes = copy.state.applied_lsn - copy.state.saved_lsn
            if unsaved_bytes > _OPENING_BYTES and copy.log.has_space():
                self._save(copy)
            if (last := copy.log.segments()[-1]).nbytes > _OPENING_BYTES:
                with suppress(DiskFull):
                    copy.log.seal(last.start.lsn)
        self._close()

    def _close(self) -> None:
        while self._copies:
            self._copies.pop().log.close()


def _step_end(log: Log, start_lsn: int, stop_lsn: int) -> int:
    """Return where a step must end at the latest, if the next records are small."""
    end_lsn = start_lsn
    for record in islice(log.scan(start_lsn, stop_lsn), _STEP_RECORDS):
        if (end_lsn := record.next_lsn) - start_lsn >= _STEP_BYTES:
            break
    return end_lsn
