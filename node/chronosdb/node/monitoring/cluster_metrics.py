"""Metrics of a clustered node: replicas, replication lag, leadership and peers."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.replication.replica_manager import ReplicaManager, ReplicaStatus
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.raft import ClusterView, TopicInfo

#: The approximate limit on per-partition lag series. Further partitions are summed.
PARTITIONS_MAX: Final = 1_000
#: A label value that is not a valid topic name.
OTHERS: Final = "(other)"
_ROLES: Final = ("leader", "follower", "opening", "damaged")


@dataclass(slots=True)
class ReplicaCounts:
    """Counts of the replicas on one node."""

    roles: Counter[str] = field(default_factory=Counter)
    #: Lag in bytes by (topic, partition, follower), for the partitions that this node leads.
    lags: dict[tuple[str, str, str], int] = field(default_factory=dict)
    #: The number of under-replicated partitions that this node leads.
    behind: int = 0
    #: In-sync and desired replicas of the partitions that this node leads.
    in_sync: int = 0
    wanted: int = 0

    def add(self, status: ReplicaStatus, info: TopicInfo, partition: int) -> None:
        """Add one replica's status to this node's totals."""
        self.roles[status.role] += 1
        if status.role != "leader":
            return
        in_sync = len(info.isrs[partition])
        wanted = max(len(info.replicas[partition]), info.settings.get("replication", 1))
        self.in_sync += in_sync
        self.wanted += wanted
        if in_sync < wanted:
            self.behind += 1
        own = len(self.lags) < PARTITIONS_MAX
        for node, nbytes in status.lag.items():
            key = (info.name, str(partition), node) if own else (OTHERS, "", node)
            self.lags[key] = self.lags.get(key, 0) + nbytes


async def count_replicas(replica_manager: ReplicaManager, view: ClusterView) -> ReplicaCounts:
    """Count this node's replicas, yielding to the event loop periodically."""
    counts = ReplicaCounts()
    yielder = Yielder()
    for identity in replica_manager.held():
        status = replica_manager.status(identity)
        info = view.topics.get(identity.topic)
        if status is not None and info is not None and info.id == identity.topic_id:
            counts.add(status, info, identity.partition)
        await yielder.step()
    return counts


def replica_metrics(counts: ReplicaCounts) -> Sequence[Metric]:
    """Convert replica counts to metrics."""
    roles = [((role,), float(counts.roles[role])) for role in _ROLES]
    lags = [(key, float(nbytes)) for key, nbytes in counts.lags.items()]
    return [
        Metric(
            "copies",
            "Partition replicas on this node, by role; `damaged` replicas await repair.",
            ["role"],
            roles,
        ),
        Metric(
            "copy_lag_bytes",
            "Log bytes by which a follower trails this leader.",
            ["topic", "partition", "node"],
            lags,
        ),
        single_metric(
            "partitions_behind",
            "Under-replicated partitions led by this node.",
            counts.behind,
        ),
        single_metric(
            "copies_in_sync", "In-sync replicas of partitions led by this node.", counts.in_sync
        ),
        single_metric(
            "copies_wanted", "Desired replicas of partitions led by this node.", counts.wanted
        ),
    ]


def node_metrics(details: Mapping[str, float]) -> Sequence[Metric]:
    """Build the node-level metrics from `details`, which maps each metric name to its value."""
    return [
        single_metric(name, text, details[name], counts=counts)
        for name, text, counts in _NODE_METRICS
    ]


_NODE_METRICS: Final = (
    ("copies_set_aside", "Replicas that were quarantined and replicated again.", True),
    ("leaderships", "Times that this node began to lead a partition.", True),
    ("lease_held", "1 while this node may lead partitions.", False),
    ("metadata_leads", "1 while this node is the Raft leader.", False),
    ("metadata_term", "The latest Raft term known to this node.", False),
    ("metadata_version", "The Raft index of the last metadata change on this node.", False),
    ("partitions_leaderless", "Partitions in the cluster that have no leader.", False),
    ("peers", "Other nodes of the cluster.", False),
    ("peers_up", "Other nodes that this one is connected to.", False),
    ("records_mended", "Corrupt records repaired from another replica.", True),
)
