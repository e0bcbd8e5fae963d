"""Cluster administration: membership, replica placement and upgrades."""

import logging
from typing import Final

from chronosdb.client.network.cluster import Cluster
from chronosdb.common.arguments import check_count, check_name, check_text
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict
from chronosdb.wire.limits import MAX_ADDRESS_CHARS, MAX_PARTITIONS_PER_TOPIC, MAX_REPLICATION
from chronosdb.wire.messages import ClusterState, PartitionState, UpgradeStatus

#: It has no NullHandler, so that warnings reach stderr even if logging is not configured.
_log: Final = logging.getLogger("chronosdb.cluster")


class ClusterAdmin:
    """Cluster administration, available as `Client.cluster`. All methods are idempotent.

    Methods that move replicas between nodes do not wait: they return the number of moves still to
    be done. Use `status` to follow their progress.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._last_warning = ""

    async def status(self) -> ClusterState:
        """Return the state of each node, partition health counts, and current problems."""
        return (await self._describe(None)).cluster

    async def topic(self, name: str) -> list[PartitionState]:
        """Return the leader, replicas and replication lag of each partition of a topic.

        Raises:
            NotFound: no such topic.
        """
        return (await self._describe(check_name("topic", name))).topic

    async def add(self, node: str, peer_address: str, *, rack: str = "", machine: str = "") -> None:
        """Register a new node and its peer address. Start the node after this call.

        `machine` is only for a node with the setting of that name. A machine with workers is added
        as one node, and adds its further workers by itself.

        Raises:
            Conflict: the name belongs to a removed node.
        """
        check_name("node", node)
        check_text("peer_address", peer_address, MAX_ADDRESS_CHARS)
        check_text("rack", rack, MAX_ADDRESS_CHARS)
        check_text("machine", machine, MAX_ADDRESS_CHARS)
        await self._cluster.call(m.AddNode(0, node, peer_address, rack, machine))

    async def drain(self, node: str, *, undo: bool = False) -> int:
        """Start moving all replicas off a machine or node, and return the number of moves left.

        With `undo`, let the node receive replicas again.

        Raises:
            NotFound: no such node.
        """
        check_name("node", node)
        return self._moves_left(await self._cluster.call(m.DrainNode(0, node, bool(undo))))

    async def remove(self, node: str, *, force: bool = False) -> int:
        """Drain a machine or node and remove it for good; return the replica moves left.

        Call this repeatedly until it returns 0. Use `force` only for a node that will never return:
        data with no replica on another node is lost.

        Raises:
            Conflict: no other node can take its replicas.
            NotFound: no such node.
        """
        check_name("node", node)
        return self._moves_left(await self._cluster.call(m.RemoveNode(0, node, bool(force))))

    def _moves_left(self, response: m.Moves) -> int:
        """Log a response's warning, unless it repeats the last one, and return its count."""
        if response.warning not in {"", self._last_warning}:
            _log.warning("%s", response.warning)
        self._last_warning = response.warning
        return response.left

    async def transfer(
        self, to: str, *, topic: str | None = None, partition: int = 0, unclean: bool = False
    ) -> None:
        """Make node `to` the leader of a partition, or the Raft leader if `topic` is None.

        A lagging replica takes over once it has caught up. With `unclean` it takes over
        immediately, and the events it lacks are lost.

        Raises:
            NotFound: no such partition.
            InvalidArgument: the node has no replica of the partition.
        """
        check_name("node", to)
        if topic is not None:
            check_name("topic", topic)
        check_count("partition", partition, 0, MAX_PARTITIONS_PER_TOPIC - 1)
        await self._cluster.call(m.TransferLeader(0, topic, partition, to, bool(unclean)))

    async def rebalance(self, *, cancel: bool = False) -> int:
        """Start spreading replicas and leaders evenly across nodes and racks.

        Return the number of moves between nodes that are still to be done. With `cancel`, stop a
        rebalance in progress instead.
        """
        return (await self._cluster.call(m.Rebalance(0, bool(cancel)))).left

    async def set_replication(self, topic: str, replication: int) -> int:
        """Set the replication factor of a topic and its dead-letter topic.

        Return the number of replica moves between nodes that are still to be done.

        Raises:
            NotFound: no such topic.
            InvalidArgument: `replication` exceeds the node count or is below `min_insync`.
        """
        check_name("topic", topic)
        check_count("replication", replication, 1, MAX_REPLICATION)
        reply = await self._cluster.call(m.SetReplication(0, topic, replication))
        return reply.left

    async def upgrade_status(self) -> UpgradeStatus:
        """Return the feature level (data format version) in use and each node's highest level."""
        status = (await self._cluster.call(m.DescribeUpgrade(0))).status
        if blocker := _unnoticed_upgrade(status):
            status.blockers.append(blocker)
        return status

    async def finalize_upgrade(self) -> UpgradeStatus:
        """Enable the new version's data formats. Afterwards no node can be downgraded.

        Raises:
            Conflict: a node runs an older version, or is unreachable.
        """
        status = (await self._cluster.call(m.FinalizeUpgrade(0))).status
        if blocker := _unnoticed_upgrade(status):
            raise Conflict(f"cannot finalize the upgrade: {blocker}")
        return status

    async def resume_restore(self) -> int:
        """End a restore that was made with `--paused`, and return the number of resumed groups.

        Its groups and webhooks get events again, and retention runs again. Groups that were paused
        for another reason stay paused. If no restore is paused, this does nothing.
        """
        return (await self._cluster.call(m.ResumeRestore(0))).groups

    async def _describe(self, topic: str | None) -> m.ClusterReply:
        return await self._cluster.call(m.DescribeCluster(0, topic))


def _unnoticed_upgrade(status: UpgradeStatus) -> str:
    """Say what blocks an upgrade that the answering node is too old to notice, or return ""."""
    if status.newest_level == status.supported_level:
        return ""
    older = [node.name for node in status.nodes if (node.level or 0) < status.newest_level]
    return f"these nodes still have to be upgraded: {', '.join(older)}"
