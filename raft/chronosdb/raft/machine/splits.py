"""The rules for splitting a topic's partitions (guarantee I33).

A split multiplies the partition count by a power of two. An event of partition `p` out of `n` then
belongs to one of the partitions `p`, `p + n`, `p + 2n` and so on, which all begin with copies of the
log of `p`. The nodes make the copies first. Only `CommitSplit` changes what clients see.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from chronosdb.raft import limits
from chronosdb.raft.machine.commands import AdvanceSplit, BeginSplit, CommitSplit, SplitCommand
from chronosdb.raft.machine.names import quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.view import (
    NO_LEADER,
    GroupInfo,
    PastSplit,
    Split,
    SplitPhase,
    TopicInfo,
)

REASON_CHARS_MAX: Final = 1024


def count_problem(topic: TopicInfo, partitions: int) -> str | None:
    """Return why a topic cannot be split into `partitions`, naming the nearest valid counts."""
    most = limits.PARTITIONS_PER_TOPIC_MAX
    valid = [count for n in range(1, most.bit_length()) if (count := topic.partitions << n) <= most]
    if partitions in valid:
        return None
    has = f"the partition count of topic {quoted(topic.name)} is {topic.partitions}"
    if not valid:
        return f"{has}, and twice that would exceed the limit of {most}"
    lower = [count for count in valid if count < partitions][-1:]
    higher = [count for count in valid if count > partitions][:1]
    return (
        f"{has}, and a split multiplies that by a power of two, up to {most}; use"
        f" {' or '.join(map(str, lower + higher))} instead of {partitions}"
    )


def kafka_problem(groups: Collection[GroupInfo]) -> str | None:
    """Return why a topic with these groups cannot be split, or None if it can."""
    names = [quoted(group.group) for group in groups if group.mode == "kafka"]
    if not names:
        return None
    return (
        f"Kafka's consumers would read the new partitions from the start; delete the Kafka group"
        f" {names[0]}{' and the others' if names[1:] else ''}, and create it again after the split"
    )


def applied(
    topic: TopicInfo, command: SplitCommand, index: int, groups: Collection[GroupInfo], room: int
) -> TopicInfo | Result:
    """Return a topic after the command at log `index`, or a refusal.

    `groups` are the topic's, and `room` is the number of partitions that the cluster may still add.
    """
    if isinstance(command, BeginSplit):
        return _begun(topic, command, index, groups, room)
    split = topic.running_split
    if split is None or split.version != command.version:
        return Result(Status.CONFLICT, f"the split of topic {quoted(topic.name)} has moved on")
    if isinstance(command, AdvanceSplit):
        return _advanced(topic, split, command, index)
    if problem := _target_problem(topic, split.partitions, groups, room):
        return failed(topic, problem, index)
    return _committed(topic, split, command, index)


def failed(topic: TopicInfo, reason: str, index: int) -> TopicInfo:
    """Return the topic with its running split, if it has one, given up."""
    if (split := topic.running_split) is None:
        return topic
    ended = split._replace(phase=SplitPhase.FAILED, version=index, reason=reason[:REASON_CHARS_MAX])
    return replace(topic, split=ended)


def _target_problem(
    topic: TopicInfo, partitions: int, groups: Collection[GroupInfo], room: int
) -> str | None:
    if partitions - topic.partitions > room:
        return f"a cluster may have at most {limits.PARTITIONS_MAX:,} partitions; delete topics"
    return kafka_problem(groups)


def _begun(
    topic: TopicInfo, command: BeginSplit, index: int, groups: Collection[GroupInfo], room: int
) -> TopicInfo | Result:
    running = topic.running_split
    if command.id != topic.id:
        return Result(Status.NOT_FOUND, f"topic {quoted(topic.name)} was deleted")
    if running is not None and running.partitions != command.partitions:
        detail = (
            f"topic {quoted(topic.name)} is being split into {running.partitions} partitions; wait"
            " for that, or cancel it"
        )
        return Result(Status.CONFLICT, detail)
    if running is not None or command.partitions == topic.partitions:
        return topic
    if problem := count_problem(topic, command.partitions):
        return Result(Status.INVALID, problem)
    if problem := _target_problem(topic, command.partitions, groups, room):
        return Result(Status.CONFLICT, problem)
    split = Split(index, command.partitions, command.max_pause_ms, SplitPhase.COPYING, index)
    return replace(topic, split=split)


def _advanced(
    topic: TopicInfo, split: Split, command: AdvanceSplit, index: int
) -> TopicInfo | Result:
    if command.phase == SplitPhase.FAILED:
        return failed(topic, command.reason, index)
    if command.phase not in set(SplitPhase):
        return Result(Status.INVALID, f"a split has no phase {quoted(command.phase)}")
    return replace(topic, split=split._replace(phase=SplitPhase(command.phase), version=index))


def _committed(
    topic: TopicInfo, split: Split, command: CommitSplit, index: int
) -> TopicInfo | Result:
    ends = PastSplit(command.lsns, command.offsets, command.positions)
    copied_isrs = tuple(tuple(n for n in isr if n in command.ready) for isr in topic.isrs)
    if not topic.is_sealing or any(len(column) != topic.partitions for column in ends):
        return Result(Status.INVALID, "a split needs the end of each of its sealed logs")
    # A new leader may have written beyond the end that its predecessor reported.
    if command.versions != topic.versions or topic.targets:
        return Result(Status.CONFLICT, f"a partition of topic {quoted(topic.name)} has changed")
    if command.elects and not all(copied_isrs):
        return Result(Status.INVALID, "each new partition needs a complete copy")
    factor = split.partitions // topic.partitions
    return replace(
        topic,
        leaders=(NO_LEADER,) * split.partitions if command.elects else topic.leaders * factor,
        epochs=tuple(epoch + command.elects for epoch in topic.epochs) * factor,
        # Each generation of new partitions prefers another leader, which spreads their work.
        replicas=tuple(_rotated(nodes, n) for n in range(factor) for nodes in topic.replicas),
        isrs=topic.isrs + copied_isrs * (factor - 1),
        versions=(index,) * split.partitions,
        unclean_epochs=topic.unclean_epochs * factor,
        past_splits=(*topic.past_splits, ends),
        split=None,
    )


def _rotated[T](items: tuple[T, ...], steps: int) -> tuple[T, ...]:
    at = steps % len(items) if items else 0
    return items[at:] + items[:at]
