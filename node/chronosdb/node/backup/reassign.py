"""Rewriting metadata for a new set of nodes (no I/O)."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from chronosdb.node.datadir.instance import forked
from chronosdb.raft import ClusterView, NodeInfo, SortedMap, TopicInfo


def reassign(
    view: ClusterView,
    nodes: Iterable[NodeInfo],
    replicas_of: Callable[[TopicInfo, int], tuple[str, ...]],
    used_epochs: Mapping[tuple[int, int], int],
) -> ClusterView:
    """Return metadata in which every partition is placed on a new set of nodes.

    All new replicas count as in sync. Consumers lose their partition assignments.

    Each partition gets a leader epoch that it has never used. A log can hold a newer epoch than the
    metadata, so `used_epochs` gives the last epoch in each log.
    """

    def moved(topic: TopicInfo) -> TopicInfo:
        replicas = tuple(replicas_of(topic, index) for index in range(topic.partitions))
        epochs = tuple(
            max(epoch, used_epochs.get((topic.id, index), 0)) + 1
            for index, epoch in enumerate(topic.epochs)
        )
        leaders = tuple(holders[0] for holders in replicas)
        return replace(
            topic,
            leaders=leaders,
            epochs=epochs,
            replicas=replicas,
            isrs=replicas,
            targets=(),
            split=None,
        )

    return replace(
        forked(view),
        nodes={node.node: node for node in nodes},
        topics={name: moved(topic) for name, topic in view.topics.items()},
        groups=SortedMap((key, replace(group, owners=())) for key, group in view.groups.items()),
    )
