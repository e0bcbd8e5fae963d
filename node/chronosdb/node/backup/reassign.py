"""Rewriting metadata for a new set of nodes (pure)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from chronosdb.raft import ClusterView, NodeInfo, TopicInfo


def reassign(
    view: ClusterView,
    nodes: Iterable[NodeInfo],
    replicas_of: Callable[[TopicInfo, int], tuple[str, ...]],
    used_epochs: Mapping[tuple[int, int], int],
) -> ClusterView:
    """Give every partition new replicas, all in sync, and a new epoch; unassign all consumers.

    `used_epochs` has the epochs found in logs, by topic id and partition: a log can be ahead of the
    view.
    """

    def moved(topic: TopicInfo) -> TopicInfo:
        replicas = tuple(replicas_of(topic, index) for index in range(topic.partitions))
        epochs = tuple(
            max(epoch, used_epochs.get((topic.id, index), 0)) + 1
            for index, epoch in enumerate(topic.epochs)
        )
        leaders = tuple(holders[0] for holders in replicas)
        return replace(
            topic, leaders=leaders, epochs=epochs, replicas=replicas, isrs=replicas, targets=()
        )

    return replace(
        view,
        nodes={node.node: node for node in nodes},
        topics={name: moved(topic) for name, topic in view.topics.items()},
        groups={key: replace(group, owners=()) for key, group in view.groups.items()},
    )
