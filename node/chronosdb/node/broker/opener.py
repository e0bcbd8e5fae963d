"""Opening and removal of this node's partitions on disk."""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from chronosdb.node.broker.counters import NodeCounters
from chronosdb.node.partition.context import PartitionContext
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.division import Division
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition, options_for, retention_for
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.removal import removal_steps, remove_orphans
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.views.dedup_memory import DedupMemory
from chronosdb.node.partition.views.state import saved_meta
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.sched import RetryPolicy
from chronosdb.wal import DiskFull, KeyValue, LogOptions
from chronosdb.wal.layout import DataDir


@dataclass(frozen=True, slots=True)
class PartitionDefaults:
    """The node's default partition settings, which a topic's settings override."""

    log: LogOptions
    commit: CommitOptions
    retry: RetryPolicy
    retention: RetentionLimits
    cache_bytes: int
    timer_bytes: int
    filter_bytes: int
    cursor_bytes: int
    wheel_size: int
    #: Default replication factor; 0 derives it from the cluster size.
    replication: int = 0


class PartitionOpener:
    """Locates, configures and deletes the partitions in a data directory."""

    def __init__(
        self, env: Environment, data_dir: DataDir, views: KeyValue, defaults: PartitionDefaults
    ) -> None:
        self._env = env
        self.forwarding = env.forwarding
        self.data_dir = data_dir
        self.views = views
        self._reads = ReadResources(defaults.cache_bytes)
        #: The replicas that cannot remove a split's copies for lack of disk space.
        self.short_of_space = self._reads.indexers.short_of_space
        self._timer_memory = TimerMemory(
            defaults.timer_bytes, DedupMemory(defaults.filter_bytes), wheel_size=defaults.wheel_size
        )
        self.node_counters = NodeCounters()
        self.loop = CommitLoop(env, self.node_counters.disk)
        self.defaults = defaults
        #: See `OpenPartition.divisions`.
        self.divisions: dict[tuple[bytes, int], Division] = {}
        #: Called with deliveries that exhausted their attempts. Set before opening a partition.
        self.on_dead_letters: Callable[[Partition, Sequence[DeadLetter]], None]
        #: Returns a partition's context. Set before opening a partition.
        self.context: Callable[[PartitionId], PartitionContext]

    def opening(self, identity: PartitionId, info: TopicInfo) -> OpenPartition:
        """Return the parameters for opening a partition or replica."""
        self._timer_memory.join(identity.directory)
        return OpenPartition(
            env=self._env,
            loop=self.loop,
            identity=identity,
            directory=self.data_dir.partition(identity.directory),
            views=self.views,
            reads=self._reads,
            log_options=self.defaults.log,
            options=options_for(self.defaults.commit, info.settings),
            on_dead_letters=self.on_dead_letters,
            context=self.context,
            counters=self.node_counters.join(identity),
            retention=retention_for(self.defaults.retention, info.name, info.settings),
            timer_memory=self._timer_memory,
            divisions=self.divisions,
        )

    def reconfigure(self, plan: OpenPartition, info: TopicInfo) -> None:
        """Give an open replica its topic's changed settings."""
        plan.options = options_for(self.defaults.commit, info.settings)
        plan.retention = retention_for(self.defaults.retention, info.name, info.settings)

    def check_capacity(self) -> None:
        """Check that the disk has space for a new partition. Does blocking I/O.

        Raises:
            DiskFull: there is too little space for the partition's first write.
        """
        log = self.defaults.log
        free = self._env.disk.free_bytes(self.data_dir.partitions)
        if free < log.disk_floor_bytes + log.allocate_min_bytes:
            raise DiskFull(
                f"cannot create a new partition: the data disk has only {free} bytes free;"
                " delete unused topics or enlarge the disk"
            )

    def spare_bytes(self) -> int:
        """Return the free disk space beyond the reserve. Does blocking I/O."""
        free = self._env.disk.free_bytes(self.data_dir.partitions)
        return max(0, free - self.defaults.log.disk_reserve_bytes)

    def used(self, cluster: ClusterView, synced: Container[bytes]) -> list[tuple[TopicInfo, int]]:
        """Return the partitions that have any data on this node's disk. Does blocking I/O.

        A partition counts even if only its views remain, or its log's id is among the `synced`.
        Opening such a partition then reports that its log is missing. Every partition of a split
        topic counts, because none of them is opened on first use.
        """
        folders = set(self._env.disk.listdir(self.data_dir.partitions))
        every = (
            (PartitionId(topic.name, topic.id, index), topic)
            for topic in cluster.topics.values()
            for index in range(topic.partitions)
        )
        return [
            (topic, one.partition)
            for one, topic in every
            if topic.past_splits
            or one.directory in folders
            or one.log_id in synced
            or saved_meta(self.views.namespaced(one.log_id))
        ]

    async def remove(self, identity: PartitionId) -> None:
        """Delete a partition that is not open."""
        steps = removal_steps(self._env.disk, self.data_dir, self.views, identity)
        while await self._env.heavy.run(next, steps, False):
            pass
        self._timer_memory.leave(identity.directory)
        self._timer_memory.dedup.release(identity.log_id)
        self.node_counters.leave(identity)

    def remove_orphans(self, cluster: ClusterView, node_id: str | None = None) -> None:
        """Delete the data of partitions that were deleted or reassigned. Does blocking I/O."""
        remove_orphans(self._env.disk, self.data_dir, self.views, cluster, node_id)
