"""Pure rules for changing a partition's replicas, leader and in-sync replica set (ISR)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from chronosdb.raft.limits import REPLICAS_MAX, REPLICAS_TOTAL_MAX
from chronosdb.raft.machine.commands import Move, PartitionChange
from chronosdb.raft.machine.names import quoted
from chronosdb.raft.machine.view import NO_LEADER, TopicInfo


def change_problem(
    topic: TopicInfo, change: PartitionChange, may_hold: Callable[[str], bool]
) -> str | None:
    """Return why a partition change is invalid, or None. Its version is not checked here."""
    replicas = change.replicas
    isr = change.isr
    leader = change.leader
    if not 1 <= len(replicas) <= REPLICAS_TOTAL_MAX or len(set(replicas)) != len(replicas):
        return f"a partition must have 1 to {REPLICAS_TOTAL_MAX} replicas on different nodes"
    unknown = [node for node in replicas if not may_hold(node)]
    if unknown:
        return f"node {quoted(unknown[0])} is not known, or was removed"
    if not isr or len(set(isr)) != len(isr) or not set(isr) <= set(replicas):
        return "the in-sync set must be a non-empty subset of the replicas"
    if leader != NO_LEADER and leader not in isr:
        return f"leader {quoted(leader)} is not in sync"
    before = topic.isrs[change.partition]
    return None if change.unclean or not before else _data_loss_problem(before, change)


def _data_loss_problem(in_sync_before: tuple[str, ...], change: PartitionChange) -> str | None:
    """Return an error message if a change could lose acknowledged events, otherwise None.

    A safe change keeps a member of the old ISR in sync, and elects only such a member.
    """
    survivors = set(in_sync_before) & set(change.isr)
    if survivors and change.leader in {NO_LEADER, *survivors}:
        return None
    return (
        f"acknowledged events may be lost unless an in-sync replica ({', '.join(in_sync_before)}) "
        "leads; allow an unclean election if those replicas are permanently lost"
    )


def target_problem(target: Sequence[str], may_hold: Callable[[str], bool]) -> str | None:
    """Return why a reassignment's list of target replicas is invalid, or None. It may be empty."""
    if len(target) > REPLICAS_MAX or len(set(target)) != len(target):
        return f"a partition must have 1 to {REPLICAS_MAX} replicas on different nodes"
    unknown = [node for node in target if not may_hold(node)]
    return f"node {quoted(unknown[0])} is not known, or was removed" if unknown else None


def changed(topic: TopicInfo, changes: Sequence[PartitionChange], index: int) -> TopicInfo:
    """Return a copy of the topic with the partition changes of Raft entry `index` applied.

    An unclean election raises the leader epoch by two instead of one. A failed election may have
    left the skipped epoch on the new leader's disk. After a restart, that node would refuse to lead
    in an epoch that it had already stored.
    """
    by = {change.partition: change for change in changes}
    new_epochs = {
        p: topic.epochs[p] + (2 if one.unclean else 1)
        for p, one in by.items()
        if one.anew or one.leader != topic.leaders[p]
    }
    arrived = {p: () for p, one in by.items() if topic.target(p) == one.replicas}
    return replace(
        topic,
        leaders=_with(topic.leaders, {p: one.leader for p, one in by.items()}),
        epochs=_with(topic.epochs, new_epochs),
        replicas=_with(topic.replicas, {p: one.replicas for p, one in by.items()}),
        isrs=_with(topic.isrs, {p: one.isr for p, one in by.items()}),
        versions=_with(topic.versions, dict.fromkeys(by, index)),
        targets=_targets(topic, arrived),
    )


def with_unclean_epochs(topic: TopicInfo, changes: Sequence[PartitionChange]) -> TopicInfo:
    """Return a copy of a `changed` topic that records which of the changes were unclean."""
    epochs = {one.partition: topic.epochs[one.partition] for one in changes if one.unclean}
    if not epochs:
        return topic
    before = topic.unclean_epochs or (0,) * topic.partitions
    return replace(topic, unclean_epochs=_with(before, epochs))


def with_targets(topic: TopicInfo, moves: Sequence[Move]) -> TopicInfo:
    """Return a copy of the topic that records the partition reassignments in `moves`.

    A partition that is already on the requested replicas is left with no reassignment.
    """
    targets = {
        one.partition: one.target if one.target != topic.replicas[one.partition] else ()
        for one in moves
    }
    return replace(topic, targets=_targets(topic, targets))


def without_moves_to(topic: TopicInfo, node: str) -> TopicInfo:
    """Return the topic without the reassignments that target a removed node."""
    lost = {p: () for p, target in enumerate(topic.targets) if node in target}
    return replace(topic, targets=_targets(topic, lost)) if lost else topic


def with_new_epochs(topic: TopicInfo, node: str, index: int) -> TopicInfo:
    """Return a copy of the topic in which a standalone `node` leads every partition that it may.

    The leader epoch of each of those partitions increases by one.
    """
    taken = [p for p in range(topic.partitions) if _may_lead(topic, p, node)]
    if not taken:
        return topic
    return replace(
        topic,
        leaders=_with(topic.leaders, dict.fromkeys(taken, node)),
        epochs=_with(topic.epochs, {p: topic.epochs[p] + 1 for p in taken}),
        replicas=_with(topic.replicas, {p: topic.replicas[p] or (node,) for p in taken}),
        isrs=_with(topic.isrs, {p: topic.isrs[p] or (node,) for p in taken}),
        versions=_with(topic.versions, dict.fromkeys(taken, index)),
    )


def _may_lead(topic: TopicInfo, partition: int, node: str) -> bool:
    if topic.leaders[partition] != NO_LEADER:
        return topic.leaders[partition] == node
    return node in topic.isrs[partition] or not topic.replicas[partition]


def vacated(topic: TopicInfo, node: str, index: int) -> TopicInfo:
    """Return a copy of the topic in which `node` no longer leads any partition.

    Each partition that the node led is left without a leader, and its leader epoch increases.
    """
    left = [p for p, leader in enumerate(topic.leaders) if leader == node]
    if not left:
        return topic
    return replace(
        topic,
        leaders=_with(topic.leaders, dict.fromkeys(left, NO_LEADER)),
        epochs=_with(topic.epochs, {p: topic.epochs[p] + 1 for p in left}),
        versions=_with(topic.versions, dict.fromkeys(left, index)),
    )


def _targets(
    topic: TopicInfo, changes: Mapping[int, tuple[str, ...]]
) -> tuple[tuple[str, ...], ...]:
    """Return the replica list that each partition is moving to, with `changes` applied.

    The result is an empty tuple if no partition is being reassigned.
    """
    if not changes:
        return topic.targets
    targets = _with(topic.targets or ((),) * topic.partitions, changes)
    return targets if any(targets) else ()


def _with[T](column: tuple[T, ...], changes: Mapping[int, T]) -> tuple[T, ...]:
    after = list(column)
    for p, value in changes.items():
        after[p] = value
    return tuple(after)
