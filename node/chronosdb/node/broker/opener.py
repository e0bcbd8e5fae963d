"""Partitions of this node on disk: opened with their topic's settings over the node's, and removed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from chronosdb.node.broker.counters import NodeCounters
from chronosdb.node.partition.dispatcher import DeadLetter
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition, options_for, retention_for
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.removal import remove_orphans, remove_partition
from chronosdb.node.partition.trimming.trimmer import RetentionLimits
from chronosdb.node.partition.views.state import saved_meta
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.sched import RetryPolicy
from chronosdb.wal import DiskFull, KeyValue, LogOptions
from chronosdb.wal.layout import DataDir


@dataclass(frozen=True, slots=True)
class PartitionDefaults:
    """The node's defaults for its partitions; a topic's settings go over them."""

    log: LogOptions
    commit: CommitOptions
    retry: RetryPolicy
    retention: RetentionLimits
    cache_bytes: int
    timer_bytes: int
    #: Copies of a topic that does not say how many; 0: as many as a cluster should have.
    replication: int = 0


class PartitionOpener:
    """Where partitions are, what they are opened with, and how they are deleted."""

    def __init__(
        self, env: Environment, data_dir: DataDir, views: KeyValue, defaults: PartitionDefaults
    ) -> None:
        self._env = env
        self._data_dir = data_dir
        self._views = views
        self._reads = ReadResources(defaults.cache_bytes)
        self._timer_memory = TimerMemory(defaults.timer_bytes)
        self.node_counters = NodeCounters()
        self.defaults = defaults
        #: Told of deliveries that used up their attempts. Set before the first `open`.
        self.on_dead_letters: Callable[[Partition, Sequence[DeadLetter]], None]

    def opening(self, identity: PartitionId, info: TopicInfo) -> OpenPartition:
        """What it takes to open a partition, or a copy of one."""
        self._timer_memory.join(identity.directory)
        return OpenPartition(
            env=self._env,
            identity=identity,
            directory=self._data_dir.partition(identity.directory),
            views=self._views,
            reads=self._reads,
            log_options=self.defaults.log,
            options=options_for(self.defaults.commit, info.settings),
            on_dead_letters=self.on_dead_letters,
            counters=self.node_counters.join(identity),
            retention=retention_for(self.defaults.retention, info.name, info.settings),
            timer_memory=self._timer_memory,
        )

    def reconfigure(self, plan: OpenPartition, info: TopicInfo) -> None:
        """Give an open replica its topic's changed settings."""
        plan.options = options_for(self.defaults.commit, info.settings)
        plan.retention = retention_for(self.defaults.retention, info.name, info.settings)

    def check_capacity(self) -> None:
        """See that a partition can begin. Blocks.

        Raises:
            DiskFull: its first record would wait for room, and with it whoever wants to use it.
        """
        log = self.defaults.log
        free = self._env.disk.free_bytes(self._data_dir.partitions)
        if free < log.disk_floor_bytes + log.allocate_min_bytes:
            raise DiskFull(f"{free} bytes are free, too few for a new partition: free some")

    def used(self, cluster: ClusterView) -> list[tuple[TopicInfo, int]]:
        """The partitions of which there is anything here. Blocks: call it in a thread.

        That may be views alone: then the log is lost, as who opens it will find out.
        """
        folders = set(self._env.disk.listdir(self._data_dir.partitions))
        every = (
            (PartitionId(topic.name, topic.id, index), topic)
            for topic in cluster.topics.values()
            for index in range(topic.partitions)
        )
        return [
            (topic, one.partition)
            for one, topic in every
            if one.directory in folders or saved_meta(self._views.namespaced(one.log_id))
        ]

    async def remove(self, identity: PartitionId) -> None:
        """Delete a partition that is not open."""
        await self._env.threads.run(
            remove_partition, self._env.disk, self._data_dir, self._views, identity
        )
        self._timer_memory.leave(identity.directory)
        self.node_counters.leave(identity)

    def remove_orphans(self, cluster: ClusterView, node_id: str | None = None) -> None:
        """Delete what a crash left of partitions that are nobody's, or are not `node_id`'s. Blocks."""
        remove_orphans(self._env.disk, self._data_dir, self._views, cluster, node_id)
