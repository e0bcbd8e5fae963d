"""Has the partitions that this node leads correct their log times, even if they are idle."""

from __future__ import annotations

from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.clock import Clock


class LogTimeKeeper:
    """Looks at a partition when this node begins to lead it, and whenever the time jumps."""

    def __init__(self, clock: Clock, metadata: Metadata, broker: Broker) -> None:
        self._metadata = metadata
        self._broker = broker
        clock.on_step.append(self._review_all)

    def led(self, partition: Partition) -> None:
        """Tell a partition what it needs from the metadata to judge and correct its log time."""
        topic = self._metadata.view.topics.get(partition.id.topic)
        created_ms = None if topic is None else topic.created_ms
        partition.use_metadata(lambda: self._metadata.view.feature_level, created_ms)
        partition.review_time()

    def _review_all(self) -> None:
        for partition in self._broker.open_partitions():
            partition.review_time()
