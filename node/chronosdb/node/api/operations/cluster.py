"""Operations that inspect, change and back up the cluster."""

from collections import defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from chronosdb.node.api.access import (
    ACCOUNTS,
    Action,
    Kind,
    Permission,
    Resource,
)
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.machines import Machines
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import (
    on_cluster,
    on_topic,
)
from chronosdb.node.controller.operations import Operations
from chronosdb.node.groups.controls import in_force
from chronosdb.node.health.overload import NODE_OVERLOADED
from chronosdb.node.health.report import TOKEN_EXPIRING
from chronosdb.node.monitoring.history import History
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.raft import ResumeRestore
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.problems import ProblemKind

__all__ = ["ClusterOperations", "History"]


def _describe_topic(_: BaseSession, topic: str | None = None) -> tuple[Permission, ...]:
    return () if topic is None else (Permission(Action.DESCRIBE, Resource(Kind.TOPIC, topic)),)


def _read_all(*_args: object, **_kwargs: object) -> tuple[Permission, ...]:
    """Return the permission to read every topic, because a backup contains all payloads."""
    return (Permission(Action.READ, Resource(Kind.TOPIC, "*")),)


class ClusterOperations(BaseSession):
    """The `Session` methods that inspect, change and back up the cluster."""

    @operation(Action.DESCRIBE, on_cluster, m.Stats)
    async def stats(self) -> m.NodeStats:
        """Return this node's statistics, limited to the topics that the principal may describe."""
        await self._broker.wait_for_deferred()
        stats = await self._backend.stats.read()
        topics = [topic for topic in stats.topics if self._may_describe_topic(topic.name)]
        return replace(stats, topics=topics, log_bytes=sum(topic.log_bytes for topic in topics))

    @operation(Action.DESCRIBE, on_cluster, m.ReadTimeline, also=_describe_topic)
    async def timeline(self, topic: str | None = None) -> m.Timeline:
        """Return the cluster's timeline for `topic`, or for all that the principal may describe."""
        if topic is not None:
            self._broker.topic(topic)
        await self._broker.wait_for_deferred()
        timeline = await self._backend.timelines.read(
            lambda name: topic in {None, name} and self._may_describe_topic(name)
        )
        topics = []
        paused = defaultdict(list)
        all_groups = self._backend.metadata.view.groups
        for (name, group), info in all_groups.items():
            is_paused = in_force(info, all_groups).paused_ms
            if is_paused and self._may(Action.DESCRIBE, Kind.GROUP, name, group):
                paused[name].append(group)
        for one in timeline.topics:
            groups = [g for g in one.lag if self._may(Action.DESCRIBE, Kind.GROUP, one.name, g)]
            lag = {group: one.lag[group] for group in groups}
            topics.append(replace(one, lag=lag, paused=sorted(paused[one.name])))
        return replace(timeline, topics=topics)

    @operation(Action.DESCRIBE, on_cluster, m.ReadTimeline, also=_describe_topic)
    async def history(self, topic: str | None = None) -> History:
        """Return the last hour's activity in `topic`, or in all that the principal may describe."""
        topics = list(self._broker.topics()) if topic is None else [self._broker.topic(topic)]
        visible = [info.id for info in topics if self._may_describe_topic(info.name)]
        sees_all = topic is None and len(visible) == len(topics) and self._may_describe_topic("*")
        return await self._backend.histories.read(None if sees_all else visible)

    @operation(Action.DESCRIBE, on_cluster, m.DescribeCluster, also=_describe_topic)
    async def describe_cluster(self, topic: str | None = None) -> m.ClusterReply:
        """Return the cluster's nodes and problems, and the replicas of `topic` if given."""
        if topic is not None:
            await self._open(topic)
        cluster, partitions = await self._backend.admin.overview.describe(topic)
        problems = self._visible_findings(cluster.problems or ())
        notices = self._visible_findings(cluster.notices or ())
        if not self._may_describe_topic("*"):  # A node's problem may name any topic in its text.
            hidden = "the details need the grant describe:*"
            problems = [p if p.topic else replace(p, message=hidden) for p in problems]
            names_topics = {
                ProblemKind.SINGLE_POINT_OF_FAILURE.code,
                ProblemKind.DISK_FILLING.code,
                NODE_OVERLOADED,
            }
            notices = [replace(n, message=hidden) if n.kind in names_topics else n for n in notices]
        if not self.policy.allows(self.principal, Permission(Action.ADMINISTER, ACCOUNTS)):
            hidden = "a user's token will soon expire; the details need the role admin"
            notices = [
                replace(n, message=hidden) if n.kind == TOKEN_EXPIRING else n for n in notices
            ]
        cluster = replace(cluster, problems=problems, notices=notices)
        return m.ClusterReply(NO_REQUEST, cluster, partitions)

    def _visible_findings(self, findings: Iterable[m.Problem]) -> list[m.Problem]:
        """Leave out those of hidden topics, and the details of those that name a hidden group."""
        hidden = "the details need a grant for another group of this topic"
        return [
            replace(one, message=hidden, group="")
            if one.group and not self._may(Action.DESCRIBE, Kind.GROUP, one.topic, one.group)
            else one
            for one in findings
            if not one.topic or self._may_describe_topic(one.topic)
        ]

    @operation(Action.OPERATE, on_cluster, m.AddNode)
    async def add_node(
        self, node: str, peer_address: str, rack: str = "", machine: str = ""
    ) -> None:
        """Admit a node to the cluster, or update its peer address, rack and machine."""
        await self._machines.add(node, peer_address, rack, machine)

    @operation(Action.OPERATE, on_cluster, m.DrainNode)
    async def drain_node(self, node: str, *, undo: bool = False) -> m.Moves:
        """Start or stop draining a machine or node. Return the number of reassignments left."""
        if undo:
            await self._machines.undrain(node)
            return m.Moves(NO_REQUEST, 0)
        warning = self._operations.departure_warning(node, is_removal=False)
        return m.Moves(NO_REQUEST, await self._machines.drain(node), warning)

    @operation(Action.OPERATE, on_cluster, m.RemoveNode)
    async def remove_node(self, node: str, *, force: bool = False) -> m.Moves:
        """Remove a machine or node. Return the number of reassignments left."""
        warning = self._operations.departure_warning(node, is_removal=True)
        left = await self._machines.remove(node, force=force)
        if left and force:
            warning = self._operations.forced_removal_warning(node) or warning
        return m.Moves(NO_REQUEST, left, warning)

    @operation(Action.OPERATE, on_cluster, m.TransferLeader)
    async def transfer_leader(
        self, topic: str | None, partition: int, to: str, *, unclean: bool = False
    ) -> None:
        """Make node `to` the leader of a partition, or the Raft leader if `topic` is None."""
        if topic is None:
            await self._operations.transfer_metadata(to)
        elif unclean:
            await self._operations.elect_unclean(topic, partition, to)
        else:
            await self._operations.transfer_partition(topic, partition, to)

    @operation(Action.OPERATE, on_cluster, m.Rebalance)
    async def rebalance(self, *, cancel: bool = False) -> int:
        """Start or cancel a rebalance of replicas. Return the number of reassignments left."""
        if cancel:
            await self._operations.cancel_moves()
            return 0
        return await self._operations.rebalance()

    @operation(Action.ADMINISTER, on_topic, m.SetReplication)
    async def set_replication(self, topic: str, replication: int) -> int:
        """Change a topic's replication factor. Return the number of reassignments left."""
        await self._operations.set_replication(topic, replication)
        return await self._operations.moves_left()

    @operation(Action.DESCRIBE, on_cluster, m.DescribeUpgrade)
    async def describe_upgrade(self) -> m.UpgradeStatus:
        """Return the cluster's feature level (format version) and each node's highest level."""
        return self._backend.admin.finalizer.status()

    @operation(Action.OPERATE, on_cluster, m.FinalizeUpgrade)
    async def finalize_upgrade(self) -> m.UpgradeStatus:
        """Finish a rolling upgrade by enabling the new version's formats. Cannot be undone."""
        await self._backend.admin.finalizer.finalize()
        return self._backend.admin.finalizer.status()

    @operation(Action.OPERATE, on_cluster, m.ResumeRestore)
    async def resume_restore(self) -> m.RestoreResumed:
        """Resume the groups, webhooks and retention that a paused restore holds."""
        metadata = self._backend.metadata
        view = await metadata.read()
        groups = [group for group in view.groups.values() if group.is_paused_by_restore]
        await metadata.submit(ResumeRestore())
        return m.RestoreResumed(NO_REQUEST, len(groups))

    @operation(Action.OPERATE, on_cluster, m.ReadMetadata, also=_read_all)
    async def read_metadata(self, version: int | None = None, skip: int = 0) -> m.MetadataPage:
        """Return part of a serialized metadata snapshot, starting at byte `skip`.

        If `version` is None, take a new snapshot. Otherwise continue reading that version.
        """
        return await self._backend.exporter.read_metadata(m.ReadMetadata(NO_REQUEST, version, skip))

    @operation(Action.OPERATE, on_cluster, m.DescribeLog, audited=False)
    async def describe_log(self, log: m.LogName, pause_ms: int | None = None) -> m.LogRange:
        """Return the start and end of a partition's committed log.

        If the partition has never been used, this call does not create a log for it.
        """
        return await self._backend.exporter.describe_log(m.DescribeLog(NO_REQUEST, log, pause_ms))

    @operation(Action.OPERATE, on_cluster, m.ReadLog, also=_read_all, audited=False)
    async def read_log(
        self, log: m.LogName, start: m.LogPoint, max_bytes: int, skip: int = 0
    ) -> m.LogPage:
        """Return a page of committed log records, beginning at `start`."""
        request = m.ReadLog(NO_REQUEST, log, start, max_bytes, skip)
        return await self._backend.exporter.read_log(request)

    @property
    def _machines(self) -> Machines:
        return Machines(self._backend.metadata, self._operations)

    @property
    def _operations(self) -> Operations:
        operations = self._backend.admin.operations
        if operations is None:
            raise InvalidArgument(
                "this operation needs a cluster, but the node is standalone; see"
                " docs/machines.md to convert it"
            )
        return operations
