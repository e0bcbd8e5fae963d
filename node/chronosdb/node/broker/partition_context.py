"""Gathers from the metadata what a partition needs before it can serve."""

from chronosdb.node.broker.lineage import last_fork
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.context import PartitionContext
from chronosdb.node.partition.delivering.grace import GraceRules
from chronosdb.node.partition.delivering.repeat_log import RepeatLog
from chronosdb.node.partition.partition_id import PartitionId


def partition_context(
    metadata: Metadata, grace_rules: GraceRules, repeat_log: RepeatLog, identity: PartitionId
) -> PartitionContext:
    """Return the context of a partition that this node is about to lead."""
    topic = metadata.view.topics.get(identity.topic)
    return PartitionContext(
        created_ms=0 if topic is None else topic.created_ms,
        fork=last_fork(metadata.view, identity),
        grace_rules=grace_rules,
        repeat_log=repeat_log,
        ancestry=Ancestry.of(topic) if topic and topic.id == identity.topic_id else Ancestry(),
    )
