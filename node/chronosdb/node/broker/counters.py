"""Per-topic counters that survive leadership changes.

If a partition took its counts with it to another node, the totals would drop, and monitoring
systems would mistake that for a restart.
"""

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.writing.counters import Counters, DiskCounters


class NodeCounters:
    """Counters per topic, kept while this node hosts any replica of the topic."""

    def __init__(self) -> None:
        self.disk = DiskCounters()
        #: By topic id, with the hosted partitions. Invariant: the set is never empty.
        self._topics: dict[int, tuple[Counters, set[int]]] = {}

    def join(self, identity: PartitionId) -> Counters:
        """Register a hosted partition and return its topic's counters."""
        counters, hosted = self._topics.setdefault(
            identity.topic_id, (Counters(disk=self.disk), set())
        )
        hosted.add(identity.partition)
        return counters

    def leave(self, identity: PartitionId) -> None:
        """Record that this node no longer hosts a partition. Unknown partitions are ignored."""
        if identity.topic_id in self._topics:
            _, hosted = self._topics[identity.topic_id]
            hosted.discard(identity.partition)
            if not hosted:
                del self._topics[identity.topic_id]

    def of(self, topic_id: int) -> Counters | None:
        """Return a topic's counters, or None if this node hosts no replica of it."""
        return self._topics[topic_id][0] if topic_id in self._topics else None
