"""The indexer: the background task that keeps a replica's event index up to date, and runs its chores.

Followers run it too, so that a new leader starts with a complete index. It never fails the partition,
and it gives disk space back before the logs run out of it.
"""

import logging
from collections.abc import Iterator, Sequence
from itertools import islice
from math import inf
from typing import Final, Protocol

import trio

from chronosdb.node.partition.index.builder import Builder
from chronosdb.node.partition.index.event_index import EventIndex, Plan
from chronosdb.node.partition.index.index_file import UnusableIndex
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import LogClosed, OutOfRange, WalError

logger = logging.getLogger(__name__)

#: Indexing starts when the log has not grown for `_QUIET_S`, or after `_WAITS_MAX` such waits. A
#: short burst of publishes or deliveries thus has the interpreter to itself.
_QUIET_S: Final = 0.25
_WAITS_MAX: Final = 20
#: Indexing is a chore, unless a reader has missed a file or this many are missing. It then takes
#: several of the builder's steps at a time, as it does while other replicas wait to build.
_BEHIND_FILES: Final = 3
_URGENT_STEPS: Final = 4
_RETRY_S: Final = 60.0
#: In units of a full index file: the free space that a build needs, and the free space below which
#: index files are deleted.
_BUILD_SPACE: Final = 16
_EVICT_SPACE: Final = 8


class Indexers:
    """The state that the indexers of a node share."""

    def __init__(self) -> None:
        #: One file is built at a time, which bounds memory.
        self.building = trio.Lock()
        #: One segment at a time is cleaned of a split's copies, which bounds the rate.
        self.cleaning = trio.Lock()
        #: The replicas whose cleaning waits for disk space.
        self.short_of_space: set[PartitionId] = set()
        self.indexes: list[EventIndex] = []

    @property
    def nbytes(self) -> int:
        """The total size of all index files on this node, in bytes."""
        return sum(index.nbytes for index in self.indexes)


class Chore(Protocol):
    """Other background work on a replica's files, which must not overlap with an index build."""

    def due_s(self) -> float:
        """Return when `run` has work, on trio's clock. Asked again after `EventIndex.on_change`."""

    async def run(self, building: trio.Lock) -> None:
        """Do the work, and hold `building` for the part that needs much memory or disk space."""


class LongChore(Protocol):
    """Rare work on a replica's files that takes so long that indexing must go on beside it."""

    def has_work(self) -> bool:
        """Tell whether to call `run`. Asked again after `EventIndex.on_change`."""

    async def run(self) -> None:
        """Do all the work."""


class Indexer:
    """Builds and deletes the index files of one replica."""

    def __init__(
        self,
        env: Environment,
        index: EventIndex,
        shared: Indexers,
        name: str,
        chores: Sequence[Chore] = (),
        *,
        times: LogTime,
        long_chore: LongChore,
        delay_s: float = 0,
    ) -> None:
        #: The wait before the first work.
        self._delay_s = delay_s
        self._long_chore = long_chore
        self._times = times
        self._chores = chores
        self._threads = env.threads
        self._heavy = env.heavy
        self._index = index
        self._shared = shared
        self._name = name
        self._wake = Signal()
        #: When to retry the gaps that could not be indexed, by their first lsn.
        self._retry_s: dict[int, float] = {}

    async def run(self) -> None:
        """Keep the index up to date until cancelled."""
        index = self._index
        index.on_change = self._wake.set
        self._shared.indexes.append(index)
        try:
            if self._delay_s:
                await trio.sleep(self._delay_s)
            if next(index.plans(tail=True), None):
                self._wake.set()
            while not self._long_chore.has_work():
                await self._round()
            async with trio.open_nursery() as nursery:  # Only the few replicas that need it pay.
                while True:
                    if not nursery.child_tasks and self._long_chore.has_work():
                        nursery.start_soon(self._long_chore.run)
                    await self._round()
        finally:
            self._shared.indexes.remove(index)

    async def _round(self) -> None:
        """Wait until there may be work, and do it."""
        times_s = [*self._retry_s.values(), *(chore.due_s() for chore in self._chores)]
        with trio.move_on_at(min(times_s, default=inf)):
            await self._wake.wait()
        await self._delete(self._index, self._index.remove_unusable())
        tail = await self._wait_for_quiet()
        await self._run_chores()
        await self._catch_up(tail=tail)

    async def _run_chores(self) -> None:
        for chore in self._chores:
            if chore.due_s() <= trio.current_time():
                await chore.run(self._shared.building)

    async def _wait_for_quiet(self) -> bool:
        """Wait, for a limited time, until writes pause or a reader needs a missing index file.

        Return True if the newest records should be indexed even if they do not fill a file.
        """
        index = self._index
        events_lsn = index.events_lsn
        for _ in range(_WAITS_MAX):
            end_lsn = index.log.end_lsn
            await self._free_space()
            await trio.sleep(_QUIET_S)
            if index.missed or index.log.end_lsn == end_lsn:
                return True
        return index.events_lsn == events_lsn

    async def _catch_up(self, *, tail: bool) -> None:
        """Build files until no range lacks one. With `tail`, also index the log's short end."""
        index = self._index
        now_s = trio.current_time()
        goal_lsn = index.events_lsn
        self._retry_s = {lsn: at_s for lsn, at_s in self._retry_s.items() if at_s > now_s}
        while True:
            await self._delete(index, index.remove_unusable())
            plans = (plan for plan in index.plans(tail=tail) if plan.new_lsn not in self._retry_s)
            if (plan := next(plans, None)) is None:
                break
            async with self._shared.building:
                if not await self._try_to_build(plan):
                    self._retry_s[plan.new_lsn] = now_s + _RETRY_S
            await self._run_chores()  # This loop need not end while events keep coming.
            if index.files and index.files[-1].header.stop_lsn >= goal_lsn:
                tail = False
        index.missed = False
        index.log.release_files()

    async def _try_to_build(self, plan: Plan) -> bool:
        """Build an index file and start using it. Return False if space is short, or on an error."""
        index = self._index
        free = self._free_bytes()
        if free < _BUILD_SPACE * index.file_bytes:
            return False
        # Copies never take more than half of the space that the logs leave.
        builder = Builder(
            index.log,
            plan,
            may_copy=free > self._shared.nbytes,
            offset_ms=self._times.offset_ms,
            hidden=index.hidden(),
        )
        steps = builder.steps()
        try:
            while await self._take_step(steps):
                pass
        except (OSError, WalError, UnusableIndex) as error:
            if not isinstance(error, OutOfRange | LogClosed):
                logger.warning(
                    "partition %s: cannot build an index file, will retry: %s", self._name, error
                )
            await self._threads.run(builder.abandon)
            return False
        assert builder.result is not None
        await self._delete(index, index.add(builder.result))
        return True

    async def _take_step(self, steps: Iterator[None]) -> bool:
        """Advance a build as heavy work, and return whether it is unfinished."""
        index = self._index
        if index.missed or index.unindexed_bytes > _BEHIND_FILES * index.file_bytes:
            return await self._heavy.run(_advance, steps, _URGENT_STEPS)
        others_wait = self._shared.building.statistics().tasks_waiting
        return await self._heavy.run_chore(_advance, steps, _URGENT_STEPS if others_wait else 1)

    async def _free_space(self) -> None:
        """Delete the oldest files of the largest indexes while the disk is nearly full."""
        while self._free_bytes() < _EVICT_SPACE * self._index.file_bytes and self._shared.nbytes:
            largest = max(self._shared.indexes, key=lambda index: index.nbytes)
            logger.warning("the disk is nearly full: deleting index file %s", largest.files[0].path)
            await self._delete(largest, largest.remove(largest.files[:1]))
            largest.on_change()

    def _free_bytes(self) -> float:
        try:
            return self._index.log.spendable(emergency=False)
        except OSError:  # the next write reports it
            return inf

    async def _delete(self, index: EventIndex, paths: list[str]) -> None:
        if paths:
            await self._threads.run(index.delete, paths)


def _advance(steps: Iterator[None], count: int) -> bool:
    """Run up to `count` steps of an index build; return False once the build has finished."""
    return len(list(islice(steps, count))) == count
