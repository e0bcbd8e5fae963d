"""A node alone: a cluster of one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import trio

from chronosdb.node.api.cluster_requests import Administration
from chronosdb.node.app.mode import Duties
from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.opener import Opener
from chronosdb.node.broker.standalone_partitions import Everything
from chronosdb.node.configuration.config import Config
from chronosdb.node.datadir.identity import Identity
from chronosdb.node.groups.admin import Groups
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.local import GroupsHere
from chronosdb.node.health.overview import Overview, Readings
from chronosdb.node.health.storage import StorageCheck
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.node.monitoring.metric import Figure
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.schedules import Schedules
from chronosdb.node.scrub.targets import ScrubTarget, StandaloneTarget
from chronosdb.raft import BumpEpochs, RegisterNode


class Alone:
    """Implements `Member`."""

    def __init__(
        self, env: Environment, config: Config, identity: Identity, opener: Opener, directory: str
    ) -> None:
        self._env = env
        self._node_id = identity.node_id
        self.cluster_id = identity.cluster_id
        self.metadata = Metadata(env, directory, identity.node_id)
        self.holding = Everything(env, identity.node_id, self.metadata, opener)
        self.fanout = None
        self._storage = StorageCheck(
            env, directory, opener.defaults, self.metadata, self.holding, self._log_sizes
        )
        self._finalizer = Finalizer(env, config, self.metadata)

    def duties(self, broker: Broker) -> Duties:
        """See `Member.duties`."""
        consumers = Consumers(broker)
        groups = Groups(broker, consumers, GroupsHere(broker, consumers, self._env.clock))
        return Duties(consumers, groups, Schedules(self._env, self.metadata, broker))

    def administration(self) -> Administration:
        """See `Member.administration`."""
        overview = Overview(
            self.cluster_id,
            self._node_id,
            metadata=self.metadata,
            readings=Readings(),
            fanout=None,
            one_machine=True,
        )
        overview.add_check(self._storage)
        return Administration(overview, operations=None, finalizer=self._finalizer)

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """See `Member.run`."""
        await self.metadata.run(task_status)

    async def begin_life(self, address: str) -> None:
        """See `Member.begin_life`."""
        await self._finalizer.finalize_at_start(single_program=True)
        known = self.metadata.view.nodes.get(self._node_id)
        # Counted, not timed: after a clock step back this life would seem older than the last.
        incarnation = 1 if known is None else known.incarnation + 1
        await self.metadata.submit(RegisterNode(self._node_id, address, incarnation))
        await self.metadata.submit(BumpEpochs(self._node_id))

    async def be_counted(self) -> None:
        """See `Member.be_counted`: nobody does."""

    def may_lead(self) -> bool:
        """See `Member.may_lead`."""
        return True

    async def figures(self) -> Sequence[Figure]:
        """See `Member.figures`."""
        return ()

    def scrub_targets(self) -> Sequence[ScrubTarget]:
        """See `Member.scrub_targets`."""
        return [StandaloneTarget(partition) for partition in self.holding.open_partitions()]

    async def run_duties(self) -> None:
        """See `Member.run_duties`."""
        await self._finalizer.run()

    async def hand_over(self) -> None:
        """See `Member.hand_over`: there is nobody."""

    def _log_sizes(self) -> Iterator[tuple[str, int]]:
        return ((one.id.topic, one.log_bytes) for one in self.holding.open_partitions())
