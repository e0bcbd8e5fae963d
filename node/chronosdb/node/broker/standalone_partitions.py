"""The partitions of a standalone node, which hosts and leads all of them.

An unused partition exists only in the metadata. It gets its log, tasks and memory on first use, so
ten thousand idle topics cost almost nothing.

With many stored partitions, a start serves before all are open. The others are *deferred*: they open
in the order of `start_order`, or at once when a request needs them.
"""

import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, override

import trio

from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.partition_manager import PartitionHooks, PartitionManager
from chronosdb.node.broker.start_order import Stored, start_order
from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.opening import OpenPartition, OpenReplica, append_synced
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.replication.applier import Applier
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import TopicInfo
from chronosdb.wal import DiskFull, Log, LogCorrupt
from chronosdb.wire.errors import ChronosError, Overloaded

logger = logging.getLogger(__name__)

_CONCURRENT_OPENS: Final = 4
#: Opening a partition takes some milliseconds, which the first subscription to a topic this wide
#: would notice. Its creation opens them instead, for this long and up to this total.
_WIDE_PARTITIONS: Final = 16
_OPEN_AHEAD_S: Final = 2.0
_OPEN_AHEAD_MAX: Final = 2048
_SPACE_POLL_S: Final = 1.0
_STOPPING: Final = "the node is starting or stopping; try again soon"


class StandalonePartitions(PartitionManager):
    """Hosts every partition, opening each on first use."""

    def __init__(
        self,
        env: Environment,
        node_id: str,
        metadata: Metadata,
        opener: PartitionOpener,
        guard: StandaloneGuard,
    ) -> None:
        self.hooks = PartitionHooks()
        self._env = env
        self._node_id = node_id
        self._metadata = metadata
        self._opener = opener
        self._guard = guard
        self._partitions: dict[tuple[int, int], Partition] = {}
        #: By topic id: the number of its partitions, if all of them are known to be open.
        self._all_open: dict[int, int] = {}
        self._opening = trio.CapacityLimiter(_CONCURRENT_OPENS)
        self._being_opened = KeyedLock[tuple[int, int]]()
        #: Each event is set when its partition has opened, or the node stops.
        self._deferred: dict[tuple[int, int], trio.Event] = {}
        self._nursery: trio.Nursery | None = None
        self._stopping = trio.Event()

    @override
    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Host partitions until stopped; signal startup once all but the deferred ones are open."""
        view = self._metadata.view
        guard = self._guard
        run = self._env.threads.run
        now_ms = self._env.clock.now_ms()
        guard.forget_deleted(view)
        await run(guard.quarantine_unknown, view, self._opener.views, now_ms)
        await run(self._opener.remove_orphans, view)
        synced = guard.logs()
        used = await run(self._opener.used, view, synced)
        first, later = await run(start_order, used, self._opener.views, synced, now_ms)
        self._deferred = {(topic.id, index): trio.Event() for topic, index in later}
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            async with trio.open_nursery() as opening:
                for topic, index in first:
                    opening.start_soon(self._open, topic, index)
            if later:
                logger.info("opening %d partitions; those that requests need go first", len(later))
                queue = iter(later)
                for _ in range(_CONCURRENT_OPENS):
                    nursery.start_soon(self._open_each, queue)
            else:
                self._log_open()
            task_status.started()
            await self._stopping.wait()

    async def _open_each(self, queue: Iterator[Stored]) -> None:
        """Open deferred partitions. An error ends the node, also if a request has led to it."""
        for info, index in queue:
            key = info.id, index
            if key in self._deferred and not self._stopping.is_set():
                await self._open(self._metadata.view.topics[info.name], index)
                if (opened := self._deferred.pop(key, None)) is not None:
                    opened.set()
                    if not self._deferred:
                        self._log_open()

    def _log_open(self) -> None:
        logger.info(
            "%d partitions of %d topics are open; %d events are pending",
            len(self._partitions),
            len(self._metadata.view.topics),
            sum(len(p.timers.pending) for p in self._partitions.values()),
        )

    @override
    def deferred(self) -> Collection[tuple[int, int]]:
        return self._deferred.keys()

    @override
    async def wait_for_deferred(self) -> None:
        for opened in list(self._deferred.values()):
            await opened.wait()
        if self._deferred:
            raise Overloaded(_STOPPING)

    @override
    def stop(self) -> None:
        self._stopping.set()
        for opened in self._deferred.values():
            opened.set()
        for partition in self._partitions.values():
            partition.stop()

    @override
    def leading(self, info: TopicInfo, index: int) -> Partition | None:
        return self._partitions.get((info.id, index))

    @override
    def following(self, _info: TopicInfo, _index: int, /) -> None:
        return None

    @override
    def is_removing(self, _info: TopicInfo, _index: int, /) -> bool:
        return False

    @override
    def committed(self, info: TopicInfo, index: int, /) -> tuple[Log, int] | None:
        partition = self.leading(info, index)
        return None if partition is None else (partition.history().log, partition.applied_lsn)

    @override
    def followers(self, _info: TopicInfo, _index: int, /) -> list[str]:
        return []

    @override
    def not_leader_error(self, info: TopicInfo, index: int) -> ChronosError:
        return Overloaded(f"partition {index} of topic {info.name!r} is not open yet; try again")

    @override
    def open_partitions(self) -> list[Partition]:
        return [self._partitions[key] for key in sorted(self._partitions)]

    @override
    def leaders(self, info: TopicInfo) -> list[str]:
        return [""] * info.partitions

    @override
    def addresses(self) -> list[str]:
        return []

    @override
    def unopened(self, info: TopicInfo, index: int | None = None, /) -> Sequence[int]:
        if (info.id, index) in self._partitions or self._all_open.get(info.id) == info.partitions:
            return ()
        indices = (
            range(info.partitions) if index is None else range(info.partitions)[index : index + 1]
        )
        unopened = [each for each in indices if (info.id, each) not in self._partitions]
        if index is None and not unopened:
            self._all_open[info.id] = info.partitions
        return unopened

    @override
    async def ensure_open(self, info: TopicInfo, indices: Sequence[int]) -> None:
        for index in indices:
            if self._nursery is None or self._stopping.is_set():
                raise Overloaded(_STOPPING)
            if (opened := self._deferred.get((info.id, index))) is not None:
                self._nursery.start_soon(self._open_each, iter([(info, index)]))
                await opened.wait()
            elif (info.id, index) not in self._partitions:
                await self._env.threads.run(self._opener.check_capacity)
                await self._open(info, index)

    @override
    async def created(self, info: TopicInfo) -> None:
        """Open a wide topic's partitions, as far as that is quick. The rest open on first use."""
        until_s = trio.current_time() + _OPEN_AHEAD_S
        with suppress(Overloaded, DiskFull):
            for index in self.unopened(info) if info.partitions >= _WIDE_PARTITIONS else ():
                if trio.current_time() >= until_s or len(self._partitions) >= _OPEN_AHEAD_MAX:
                    break
                await self.ensure_open(info, [index])

    @override
    async def split(self, info: TopicInfo) -> None:
        """Close the sealed partitions, and open all of the topic's, as a change of leader would."""
        error = Overloaded(f"topic {info.name!r} has just been split; try again")
        keys = [(info.id, index) for index in range(info.partitions)]
        self._all_open.pop(info.id, None)
        sealed = [
            self._partitions.pop(key)
            for key in keys
            if key in self._partitions and self._partitions[key].ancestry != Ancestry.of(info)
        ]
        for partition in sealed:
            self.hooks.on_deposed(partition)
            partition.depose(error)
        self.hooks.on_leaders_changed(frozenset({info.name}))
        for partition in sealed:
            await partition.closed.wait()
        async with trio.open_nursery() as opening:
            for index in () if self._stopping.is_set() else self.unopened(info):
                opening.start_soon(self._open, info, index)

    @override
    async def deleted(self, info: TopicInfo) -> None:
        assert self._nursery is not None
        keys = [(info.id, index) for index in range(info.partitions)]
        self._all_open.pop(info.id, None)
        used = [self._partitions.pop(key) for key in keys if key in self._partitions]
        for partition in used:
            self.hooks.on_deposed(partition)
            partition.stop(checkpoint=False)
        if used:
            removed = trio.Event()
            self._nursery.start_soon(self._remove, used, removed)
            await removed.wait()

    async def _remove(self, partitions: list[Partition], removed: trio.Event) -> None:
        """Delete the data of stopped partitions. If the node stops, its next start does the rest."""
        for partition in partitions:
            await partition.closed.wait()
            if not self._stopping.is_set():
                await self._opener.remove(partition.id)
                self._guard.forget(partition.id)
        removed.set()

    async def _open(self, info: TopicInfo, index: int) -> None:
        """Open a partition unless it is open. Two writers would corrupt its log.

        A partition that has opened at the node's start may ask for one that is still opening.
        """
        assert self._nursery is not None
        async with self._being_opened.exclusive((info.id, index)):
            if (info.id, index) not in self._partitions:
                await self._nursery.start(self._serve, info, index)

    async def _serve(self, info: TopicInfo, index: int, task_status: trio.TaskStatus[None]) -> None:
        """Open a partition, signal that it is ready, and run it until it is stopped."""
        identity = PartitionId(info.name, info.id, index)
        await self.hooks.before_open(identity)
        async with self._opening:
            plan = self._opener.opening(identity, info)
            synced = self._guard.synced(identity)
            remedy = self._guard.remedy_for_damage(identity)
            try:
                replica = await self._env.heavy.run(plan.open_replica, None, synced.value, remedy)
            except LogCorrupt as error:
                error.add_note(plan.damage_advice(self._guard.remedy))
                raise
            replica.log.on_synced = lambda lsn, _epoch: synced.set(lsn)
            await self._env.threads.run(synced.set, replica.log.end_lsn)
            await self._finish_split(plan, replica)
            partition = plan.serve(replica, None, may_send=lambda: True)
        await self.hooks.on_opened(partition)
        began = trio.Event()
        partition.begin_epoch(self._node_id, info.epochs[index], lambda _: began.set())
        async with trio.open_nursery() as nursery:
            await nursery.start(partition.serve)
            await began.wait()
            self._partitions[info.id, index] = partition
            self.hooks.on_led(partition)
            if self._stopping.is_set():
                partition.stop()
            task_status.started()

    async def _finish_split(self, plan: OpenPartition, replica: OpenReplica) -> None:
        """Hide the events that a split has moved to other partitions, unless that is done."""
        ancestry = plan.context(plan.identity).ancestry
        run = self._env.threads.run
        while ancestry.splits and (drafts := await run(plan.hiding, replica, ancestry)):
            try:
                await run(append_synced, replica.log, drafts)
            except DiskFull as error:
                logger.warning(
                    "cannot finish the split of topic %s: %s", plan.identity.topic, error
                )
                await trio.sleep(_SPACE_POLL_S)
                await run(replica.log.sync)
            await Applier(self._env.threads, replica).apply_up_to(replica.log.end_lsn)
