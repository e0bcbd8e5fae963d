"""Keeps a partition from accepting what was issued for another log that had the same positions."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.raft import ClusterView

#: The sum of a fork id and a time must stay exact in JSON.
_FORK_BYTES: Final = 5


def fork_id(view: ClusterView, partition: PartitionId) -> int:
    """Return a number that changes whenever a log may have lost committed records; at first 0.

    It is the same on all nodes, and neither a restart nor a failover changes it.
    """
    topic = view.topics.get(partition.topic)
    epochs = topic.unclean_epochs if topic and topic.id == partition.topic_id else ()
    epoch = epochs[partition.partition] if epochs else 0
    if not (epoch or view.is_forked):
        return 0
    origin = f"{view.instance}/{epoch}".encode()
    return int.from_bytes(blake2b(origin, digest_size=_FORK_BYTES).digest())


class Lineage:
    """Gives each partition that this node leads what makes its delivery tokens unique."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        #: The topic that was last closed here, and the latest incarnation of its groups.
        self._closed_topic = ""
        self._closed_ms = 0

    def led(self, partition: Partition) -> None:
        """Prepare a partition, before any of its groups is opened."""
        partition.set_fork_id(fork_id(self._metadata.view, partition.id))
        # Under a test's clock, a topic can be used, deleted and created again in one millisecond.
        if partition.id.topic == self._closed_topic:
            partition.groups.retire(self._closed_ms)

    def deposed(self, partition: Partition) -> None:
        """Remember the incarnations of a partition that this node no longer leads."""
        if partition.id.topic != self._closed_topic:
            self._closed_topic = partition.id.topic
            self._closed_ms = 0
        groups = partition.groups
        self._closed_ms = max(self._closed_ms, groups.retired_ms, *map(groups.used_ms, groups))
