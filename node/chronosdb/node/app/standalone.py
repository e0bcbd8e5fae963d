"""The wiring of a standalone node."""

from collections.abc import Iterator, Sequence
from functools import partial

import trio

from chronosdb.node.api.backend import Administration
from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.standalone_partitions import StandalonePartitions
from chronosdb.node.configuration.config import Config
from chronosdb.node.datadir.identity import Identity
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.owners import StandaloneOwners
from chronosdb.node.health.overview import LocalStatus, Overview
from chronosdb.node.health.replicas import deferred_partitions
from chronosdb.node.health.storage import StorageCheck
from chronosdb.node.integrity.monitor import QuarantineMonitor
from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.metadata.migration import migrate_standalone
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.scrub.targets import ScrubTarget, StandaloneTarget
from chronosdb.raft import BumpEpochs, RegisterNode
from chronosdb.wal import DataDir


class StandaloneMode:
    """The components and lifecycle of a node that has no peers and leads every partition."""

    def __init__(
        self,
        env: Environment,
        config: Config,
        identity: Identity,
        opener: PartitionOpener,
        directory: str,
    ) -> None:
        self.is_standalone = True
        self._node_id = identity.node_id
        self.cluster_id = identity.cluster_id
        data_dir = DataDir(config.data_dir)
        guard = StandaloneGuard(env.disk, data_dir)
        guard.replay_journal()
        self._quarantine = QuarantineMonitor(env, data_dir.partitions)
        self.metadata = Metadata(env, directory, identity.node_id, guard=guard)
        self.partition_manager = StandalonePartitions(
            env, identity.node_id, self.metadata, opener, guard
        )
        self.fanout = Fanout(identity.node_id, lambda: self.metadata.view, None)
        self.owners = StandaloneOwners()
        self.scheduler_leadership = SchedulerLeadership(self.metadata)
        self._storage = StorageCheck(
            env, directory, opener, self.metadata, self.partition_manager, self._log_sizes
        )
        self._finalizer = Finalizer(env, config, self.metadata)
        opener.loop.use(guard.keeper.create(opener.defaults.log))

    @property
    def peers(self) -> None:
        return None

    def administration(self) -> Administration:
        overview = Overview(
            self.cluster_id,
            self._node_id,
            metadata=self.metadata,
            readings=LocalStatus(disk_bytes=self._storage.disk_bytes),
            fanout=self.fanout,
            one_machine=True,
        )
        overview.add_check(self._storage)
        overview.add_check(partial(deferred_partitions, self.partition_manager))
        overview.add_check(self._quarantine.problems)
        return Administration(overview, operations=None, finalizer=self._finalizer)

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        await self.metadata.run(task_status)

    async def register_incarnation(self, address: str) -> None:
        await migrate_standalone(self._finalizer)
        known = self.metadata.view.nodes.get(self._node_id)
        # A counter, because a timestamp could decrease after a clock step.
        incarnation = 1 if known is None else known.incarnation + 1
        await self.metadata.submit(RegisterNode(self._node_id, address, incarnation))
        await self.metadata.submit(BumpEpochs(self._node_id))

    async def start_heartbeats(self) -> None:
        """Do nothing: a standalone node has no controller."""

    def is_cut_off(self) -> bool:
        return False

    def is_rebuilding(self) -> bool:
        return False

    def may_lead(self) -> bool:
        return True

    def has_slow_disk(self) -> bool:
        return False

    async def metrics(self) -> Sequence[Metric]:
        return ()

    def scrub_targets(self) -> Sequence[ScrubTarget]:
        return [
            StandaloneTarget(partition) for partition in self.partition_manager.open_partitions()
        ]

    async def run_services(self, _consumers: Consumers, /) -> None:
        await self._finalizer.run()

    async def transfer_leadership(self) -> None:
        """Do nothing: a standalone node has no peers."""

    async def leave(self) -> None:
        """Do nothing: a standalone node has no peers."""

    def _log_sizes(self) -> Iterator[tuple[str, int]]:
        return ((one.id.topic, one.log_bytes) for one in self.partition_manager.open_partitions())
