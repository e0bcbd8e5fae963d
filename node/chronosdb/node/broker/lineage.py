"""Keeps a partition from accepting what was issued for another log that had the same positions."""

from hashlib import blake2b
from typing import Final

from chronosdb.node.partition.delivering.fork import Fork
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.raft import ClusterView

#: The sum of a fork id and a time must stay exact in JSON.
_FORK_BYTES: Final = 5
#: The number of closed topics that are remembered. Only the last millisecond's matter.
_CLOSED_MAX: Final = 1024


def last_fork(view: ClusterView, partition: PartitionId) -> Fork:
    """Return the last occasion on which a log may have lost committed records.

    It is the same on all nodes, and neither a restart nor a failover changes it.
    """
    topic = view.topics.get(partition.topic)
    epochs = topic.unclean_epochs if topic and topic.id == partition.topic_id else ()
    epoch = epochs[partition.partition] if epochs else 0
    if not (epoch or view.is_forked):
        return Fork()
    origin = f"{view.instance}/{epoch}".encode()
    fork_id = int.from_bytes(blake2b(origin, digest_size=_FORK_BYTES).digest())
    return Fork(fork_id, at_ms=0 if epoch else view.forked_ms)


class Lineage:
    """Keeps the groups of a recreated topic from repeating the generations of the deleted one."""

    def __init__(self) -> None:
        #: For each topic that was recently closed here, the latest incarnation of its groups.
        self._closed_ms: dict[str, int] = {}

    def led(self, partition: Partition) -> None:
        """Prepare a partition, before any of its groups is opened."""
        # Under a test's clock, a topic can be used, deleted and created again in one millisecond.
        partition.groups.retire(self._closed_ms.get(partition.id.topic, 0))

    def deposed(self, partition: Partition) -> None:
        """Remember the incarnations of a partition that this node no longer leads."""
        topic = partition.id.topic
        groups = partition.groups
        earlier_ms = self._closed_ms.pop(topic, 0)
        self._closed_ms[topic] = max(earlier_ms, groups.retired_ms, *map(groups.used_ms, groups))
        if len(self._closed_ms) > _CLOSED_MAX:
            del self._closed_ms[next(iter(self._closed_ms))]
