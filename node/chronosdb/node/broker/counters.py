"""Everything that a node counts while it runs, whoever leads what meanwhile.

A partition that goes to another node must not take its numbers along: the sums that they are part of would
fall, and whoever draws rates from them would take that for a node that began anew.
"""

from __future__ import annotations

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.writing.counters import Counters, DiskCounters


class NodeCounters:
    """A topic's numbers are kept as long as this node has a copy of any partition of it."""

    def __init__(self) -> None:
        self.disk = DiskCounters()
        #: By topic id, with the partitions that are here. Invariant: there is one.
        self._topics: dict[int, tuple[Counters, set[int]]] = {}

    def join(self, identity: PartitionId) -> Counters:
        """A partition is here from now on; what is to count for it."""
        counters, here = self._topics.setdefault(
            identity.topic_id, (Counters(disk=self.disk), set())
        )
        here.add(identity.partition)
        return counters

    def leave(self, identity: PartitionId) -> None:
        """Nothing is left of this partition here; fine if nothing was."""
        if identity.topic_id in self._topics:
            _, here = self._topics[identity.topic_id]
            here.discard(identity.partition)
            if not here:
                del self._topics[identity.topic_id]

    def of(self, topic_id: int) -> Counters | None:
        """A topic's numbers; None: nothing of it is here."""
        return self._topics[topic_id][0] if topic_id in self._topics else None
