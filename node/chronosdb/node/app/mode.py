"""The interface that standalone and clustered nodes both implement."""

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
from chronosdb.node.peers.peers import Peers
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.scrub.targets import ScrubTarget


class NodeMode(Protocol):
    """The components and lifecycle steps that differ between standalone and clustered nodes."""

    @property
    def is_standalone(self) -> bool:
        """Whether this is a machine outside any cluster, or one of its workers.

        No other machine can then take over from it.
        """
        ...

    @property
    def metadata(self) -> Metadata:
        """The store of topic, group and node metadata."""
        ...

    @property
    def partition_manager(self) -> PartitionManager:
        """This node's partitions."""
        ...

    @property
    def fanout(self) -> Fanout:
        """The component that sends requests to all nodes, including this one."""
        ...

    @property
    def peers(self) -> Peers | None:
        """The connections to the other nodes; None if there can be none."""
        ...

    @property
    def owners(self) -> Owners:
        """The component that assigns partitions to consumers in groups with ordered delivery."""
        ...

    @property
    def scheduler_leadership(self) -> SchedulerLeadership:
        """The component that tells whether this node should run the recurring schedules."""
        ...

    def administration(self) -> Administration:
        """Build the components for status and cluster administration. Call only once."""
        ...

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the metadata store and, in a cluster, the controller and replication.

        Calls `task_status.started()` once the metadata is loaded.
        """
        ...

    async def register_incarnation(self, address: str) -> None:
        """Record this start of the node, and its client `address`, in the metadata."""
        ...

    async def start_heartbeats(self) -> None:
        """Make the node eligible for leadership. Call once all its replicas are open."""
        ...

    def is_cut_off(self) -> bool:
        """Return whether this node has lost touch with the majority, whose clients it would mislead."""
        ...

    def is_rebuilding(self) -> bool:
        """Return whether a replica of this serving node is still rebuilding its views."""
        ...

    def may_lead(self) -> bool:
        """Return whether this node may currently lead partitions.

        In a cluster, the node needs an unexpired lease from the controller.
        """
        ...

    def has_slow_disk(self) -> bool:
        """Return whether the controller finds this node's disk far slower than its peers'."""
        ...

    async def metrics(self) -> Sequence[Metric]:
        """Return the metrics that only this kind of node (standalone or clustered) has."""
        ...

    def scrub_targets(self) -> Sequence[ScrubTarget]:
        """List the local partitions to scan for corruption, by topic id and partition number."""
        ...

    async def run_services(self, consumers: Consumers, /) -> None:
        """Run the background tasks specific to a standalone or clustered node until cancelled."""
        ...

    async def transfer_leadership(self) -> None:
        """Transfer this node's leaderships to other nodes before shutdown."""
        ...

    async def leave(self) -> None:
        """Tell the other nodes that this one serves no more. It may be called again."""
        ...
