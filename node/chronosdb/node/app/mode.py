"""What a node wants of its place in a cluster, be it a cluster of one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import trio

from chronosdb.node.api.backend import Administration
from chronosdb.node.broker.partition_manager import PartitionManager
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.owners import Owners
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.scrub.targets import ScrubTarget


class NodeMode(Protocol):
    """One node, as a member of its cluster."""

    @property
    def metadata(self) -> Metadata:
        """Topics, groups and nodes."""
        ...

    @property
    def partition_manager(self) -> PartitionManager:
        """This node's partitions."""
        ...

    @property
    def fanout(self) -> Fanout:
        """Requests to all nodes, including this one."""
        ...

    @property
    def owners(self) -> Owners:
        """The assignment of partitions to the members of ordered groups."""
        ...

    @property
    def scheduler_leadership(self) -> SchedulerLeadership:
        """Whether this node publishes the events of recurring schedules."""
        ...

    def administration(self) -> Administration:
        """Once."""
        ...

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Take part, until cancelled; started when this node knows what is committed."""
        ...

    async def register_incarnation(self, address: str) -> None:
        """Let the cluster know that this node is there, and that clients reach it at `address`."""
        ...

    async def start_heartbeats(self) -> None:
        """Let the cluster count on this node from now on: all that it holds is open."""
        ...

    def may_lead(self) -> bool:
        """Whether the cluster hears this node, so that it may lead partitions."""
        ...

    async def metrics(self) -> Sequence[Metric]:
        """The metrics of it."""
        ...

    def scrub_targets(self) -> Sequence[ScrubTarget]:
        """List the partitions stored on this node, by topic id and number."""
        ...

    async def run_services(self, consumers: Consumers, /) -> None:
        """Run this mode's background tasks until cancelled."""
        ...

    async def transfer_leadership(self) -> None:
        """Before a stop: let others lead what this node leads, as far as there are others."""
        ...
