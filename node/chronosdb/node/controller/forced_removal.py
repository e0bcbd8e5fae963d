"""Says what keeps a removal by force from ending (no I/O)."""

from collections.abc import Collection

from chronosdb.node.replication.quorum import default_min_insync
from chronosdb.raft import NO_LEADER, ClusterView, NodeState, TopicInfo


def removal_obstacle(view: ClusterView, lost: Collection[str]) -> str:
    """Say why replicas of the `lost` nodes do not move, and what to do; "" if they are moving."""
    for topic in view.topics.values():
        for index, replicas in enumerate(topic.replicas):
            if any(node in lost for node in replicas) and (why := _obstacle(view, topic, index)):
                return why
    return ""


def _obstacle(view: ClusterView, topic: TopicInfo, index: int) -> str:
    partition = f"partition {index} of topic {topic.name!r}"
    isr = topic.isrs[index]
    target = topic.target(index)
    has_leader = topic.leaders[index] != NO_LEADER
    awaited = [node for node in target if node not in isr] if has_leader else isr
    for node in awaited:
        if (info := view.nodes.get(node)) is not None and info.state is NodeState.FENCED:
            name = _name_to_remove(view, node)
            return (
                f"node {node}, which {partition} needs; start it, or if it is lost too, run"
                f" `chronos cluster remove {name} --force`"
            )
    if not has_leader:
        survivors = [node for node in target if node in topic.replicas[index]]
        return (
            f"a leader of {partition}. If this lasts, no replica is known to be complete; accept"
            f" what one has with `chronos cluster transfer {survivors[0] if survivors else 'NODE'}"
            f" --topic {topic.name} --partition {index} --unclean`"
        )
    settings = topic.settings
    least = settings.get("min_insync") or default_min_insync(settings.get("replication", 1))
    if target and len(target) < least and not set(isr) <= set(target):
        return (
            f"another machine, because topic {topic.name!r} has min_insync {least}; add one, or run"
            f" `chronos topic update {topic.name} --set min_insync={len(target)}`"
        )
    return ""


def _name_to_remove(view: ClusterView, node: str) -> str:
    """Return the name of a fenced node's machine if all of that is down, or else its own."""
    machine = view.nodes[node].machine_name
    states = {info.state for info in view.nodes.values() if info.machine_name == machine}
    return node if states & {NodeState.ALIVE, NodeState.DRAINING} else machine
