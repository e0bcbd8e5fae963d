"""Applies changed topic settings to the partitions that this node leads."""

import logging
from collections.abc import Callable
from functools import partial

from chronosdb.node.broker.opener import PartitionDefaults
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition, options_for, policy_for, retention_for
from chronosdb.raft import Settings
from chronosdb.wire.errors import InvalidArgument

logger = logging.getLogger(__name__)


class LiveSettings:
    """Applies changes of topic settings to running partitions.

    It calls `on_retention` after applying retention limits, and when a compacted log has grown.
    """

    def __init__(
        self, metadata: Metadata, defaults: PartitionDefaults, on_retention: Callable[[], None]
    ) -> None:
        self._metadata = metadata
        self._defaults = defaults
        self._on_retention = on_retention
        #: The partitions led here, with the settings last applied to each.
        self._applied: dict[Partition, Settings | None] = {}

    def add(self, partition: Partition) -> None:
        """Apply current and future topic settings to a partition that this node now leads."""
        self._applied[partition] = None
        partition.trimmer.is_kafka_group = partial(self._is_kafka_group, partition.id.topic)
        partition.trimmer.on_growth = self._on_retention
        self._apply(partition)

    def remove(self, partition: Partition) -> None:
        """Stop applying topic setting changes to a partition."""
        self._applied.pop(partition, None)

    async def run(self) -> None:
        """Apply setting changes until cancelled."""
        seen = None
        while True:
            changed = self._metadata.changed
            topics = self._metadata.view.topics
            if topics is not seen:
                seen = topics
                for partition, applied in self._applied.items():
                    topic = topics.get(partition.id.topic)
                    if topic is not None and topic.settings is not applied:
                        self._apply(partition)
            await changed.wait()

    def _is_kafka_group(self, topic: str, name: str) -> bool:
        group = self._metadata.view.groups.get((topic, name))
        return group is not None and group.mode == "kafka"

    def _apply(self, partition: Partition) -> None:
        topic = self._metadata.view.topics.get(partition.id.topic)
        defaults = self._defaults
        if topic is None or topic.id != partition.id.topic_id:
            return
        self._applied[partition] = settings = topic.settings
        retention = retention_for(defaults.retention, topic.name, settings)
        partition.reconfigure(options_for(defaults.commit, settings), retention)
        if retention:
            self._on_retention()
        try:
            partition.deliveries.set_policy(policy_for(defaults.retry, topic.name, settings))
        except InvalidArgument as error:
            logger.warning(
                "the retry settings of topic %s conflict with this node's defaults: %s",
                topic.name,
                error,
            )
