"""The replicated state of topics and their partitions."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from chronosdb.raft import limits
from chronosdb.raft.machine import former_levels, splits
from chronosdb.raft.machine.balance import Replicas, Wanted, balanced
from chronosdb.raft.machine.commands import (
    AlterPartitions,
    CreateTopic,
    DeleteTopic,
    Move,
    PartitionChange,
    PlanMoves,
    SetReplication,
    SplitCommand,
    UpdateTopic,
)
from chronosdb.raft.machine.features import LEVEL_SETTING
from chronosdb.raft.machine.names import name_problem, quoted
from chronosdb.raft.machine.partitions import (
    change_problem,
    changed,
    target_problem,
    vacated,
    with_new_epochs,
    with_targets,
    with_unclean_epochs,
    without_moves_to,
)
from chronosdb.raft.machine.placement import evenly, place
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.settings import (
    STORED_TOPIC_SETTINGS,
    Settings,
    frozen,
    settings_problem,
    shown,
)
from chronosdb.raft.machine.sites import Sites, count_machines, describe_size
from chronosdb.raft.machine.view import (
    NO_LEADER,
    GroupInfo,
    PastSplit,
    Split,
    SplitPhase,
    TopicInfo,
)

#: Former settings kept for each topic, besides the original ones.
_RECENT_SETTINGS = 8


class Topics:
    """All topics by name."""

    def __init__(self) -> None:
        self._topics: dict[str, TopicInfo] = {}
        #: Invariant: greater than every topic id ever used.
        self.next_id = 1
        #: Invariant: the sum of all topics' partitions.
        self._partition_count = 0
        self._view: Mapping[str, TopicInfo] | None = None

    @property
    def view(self) -> Mapping[str, TopicInfo]:
        """An immutable copy of the topics, cached until the next change."""
        if self._view is None:
            self._view = MappingProxyType(dict(self._topics))
        return self._view

    def get(self, name: str) -> TopicInfo | None:
        """Return the named topic, or None."""
        return self._topics.get(name)

    def create(
        self, c: CreateTopic, index: int, now_ms: int, sites: Sites, cluster: Settings
    ) -> Result:
        """Create a topic. `cluster` holds the cluster's settings.

        If there are too few nodes, the controller adds the missing replicas later.
        """
        replication = c.settings.get("replication", cluster.get("replication", 1))
        problem = (
            name_problem("topic", c.name)
            or _partitions_problem(c.partitions)
            or settings_problem(c.settings, STORED_TOPIC_SETTINGS)
            or _insync_problem(c.settings, replication)
        )
        if problem:
            return Result(Status.INVALID, problem)
        topic = self._topics.get(c.name)
        if topic is not None:
            return _existing(topic, c)
        if count_machines(sites) < c.fewest:
            return _too_few(sites, c.fewest)
        if len(self._topics) >= limits.TOPICS_MAX:
            return too_many("topics", limits.TOPICS_MAX)
        if self._partition_count + c.partitions > limits.PARTITIONS_MAX:
            return too_many("partitions in all topics", limits.PARTITIONS_MAX)
        placed = self._placed(c.partitions, sites, replication, cluster.get(LEVEL_SETTING, 0))
        return self._add(c, index, now_ms, placed)

    def _placed(
        self, partitions: int, sites: Sites, replication: int, level: int
    ) -> tuple[Replicas, ...]:
        """Choose the replicas of the next topic."""
        if level >= former_levels.BALANCED_PLACEMENT and len(sites) > 1:
            wanted = [Wanted(self.next_id, p, (), replication) for p in range(partitions)]
            others = [held for topic in self._topics.values() for held in topic.replicas]
            return tuple(balanced(wanted, sites, others))
        if replication == 1 and sites:
            return tuple((node,) for node in evenly(self.next_id, partitions, sites))
        return tuple(place(self.next_id, p, sites, replication) for p in range(partitions))

    def _add(self, c: CreateTopic, index: int, now_ms: int, placed: tuple[Replicas, ...]) -> Result:
        topic_id = self.next_id
        self.next_id += 1
        self._partition_count += c.partitions
        self._put(
            TopicInfo(
                name=c.name,
                id=topic_id,
                settings=frozen(c.settings),
                created_ms=now_ms,
                leaders=tuple(nodes[0] if nodes else NO_LEADER for nodes in placed),
                epochs=(1,) * c.partitions,
                replicas=placed,
                isrs=placed,
                versions=(index,) * c.partitions,
            )
        )
        return Result(Status.OK, created=True, id=topic_id)

    def delete(self, c: DeleteTopic) -> Result:
        """Delete a topic. Its id is never reused."""
        topic = self._topics.get(c.name)
        if topic is None or c.id not in {0, topic.id}:
            return missing_topic(c.name)
        if topic.settings.get("protected"):
            return Result(
                Status.CONFLICT,
                f"topic {c.name!r} is protected; to delete it, first clear its setting `protected`",
            )
        del self._topics[c.name]
        self._partition_count -= topic.partitions
        self._view = None
        return Result(Status.OK, id=topic.id)

    def set_replication(self, c: SetReplication, sites: Sites) -> Result:
        """Set a topic's desired replication factor, without changing its replicas."""
        topic = self._topics.get(c.topic)
        if topic is None:
            return missing_topic(c.topic)
        settings = frozen({**topic.settings, "replication": c.replication})
        return self._change_settings(topic, settings, topic.former_settings, sites, c.replication)

    def update(self, c: UpdateTopic, sites: Sites) -> Result:
        """Replace a topic's settings and remember the former ones."""
        topic = self._topics.get(c.name)
        if topic is None or topic.id != c.id:
            return missing_topic(c.name)
        if topic.settings != c.expected:
            return Result(
                Status.NOT_NOW, f"topic {quoted(c.name)} was updated meanwhile; try again"
            )
        original, *recent = *topic.former_settings, topic.settings
        former = (original, *recent[-_RECENT_SETTINGS:])
        replication = c.settings.get("replication", 1)
        # Other settings may change while nodes are down.
        needed = 0 if replication == topic.settings.get("replication", 1) else replication
        return self._change_settings(topic, frozen(c.settings), former, sites, needed)

    def _change_settings(
        self,
        topic: TopicInfo,
        settings: Settings,
        former: tuple[Settings, ...],
        sites: Sites,
        nodes_needed: int,
    ) -> Result:
        problem = settings_problem(settings, STORED_TOPIC_SETTINGS) or _insync_problem(
            settings, settings.get("replication", 1)
        )
        if problem:
            return Result(Status.INVALID, problem)
        if nodes_needed > max(count_machines(sites), *map(len, topic.replicas)):
            detail = (
                f"replication={nodes_needed}, but {describe_size(sites)} are alive: add nodes first"
            )
            return Result(Status.LIMIT, detail)
        if settings != topic.settings:
            self._put(replace(topic, settings=settings, former_settings=former))
        return Result(Status.OK, id=topic.id)

    def split(
        self, c: SplitCommand, index: int, groups: Collection[GroupInfo], now_ms: int
    ) -> Result:
        """Apply a step of a split to a topic that has these `groups`. A commit records `now_ms`."""
        topic = self._topics.get(c.topic)
        if topic is None:
            return missing_topic(c.topic)
        room = limits.PARTITIONS_MAX - self._partition_count
        after = splits.applied(topic, c, index, groups, room)
        if isinstance(after, Result):
            return after
        if after.partitions != topic.partitions:
            after = replace(after, split_ms=now_ms)
        self._partition_count += after.partitions - topic.partitions
        self._put(after)
        return Result(Status.OK, id=topic.id)

    def alter(
        self, c: AlterPartitions, index: int, may_hold: Callable[[str], bool], level: int
    ) -> Result:
        """Apply a batch of partition changes atomically."""
        refusal = _batch_problem(c.changes) or _first(
            self._change_refusal(item, may_hold) for item in c.changes
        )
        if refusal is not None:
            return refusal
        by_topic: dict[str, list[PartitionChange]] = defaultdict(list)
        for item in c.changes:
            by_topic[item.topic].append(item)
        for name, changes in by_topic.items():
            topic = changed(self._topics[name], changes, index)
            if any(item.unclean for item in changes):  # The copies may hold the lost records.
                topic = splits.failed(topic, "a partition had an unclean election", index)
            self._put(
                with_unclean_epochs(topic, changes)
                if level >= former_levels.UNCLEAN_EPOCHS
                else topic
            )
        return Result(Status.OK)

    def _change_refusal(
        self, item: PartitionChange, may_hold: Callable[[str], bool]
    ) -> Result | None:
        topic = self._topics.get(item.topic)
        where = _where(item)
        if topic is None:
            return missing_topic(item.topic)
        if not 0 <= item.partition < topic.partitions:
            return Result(Status.NOT_FOUND, f"there is no {where}")
        version = topic.versions[item.partition]
        if item.version != version:
            return Result(Status.CONFLICT, f"{where} has version {version}, not {item.version}")
        problem = change_problem(topic, item, may_hold)
        return Result(Status.INVALID, f"{where}: {problem}") if problem else None

    def plan(self, c: PlanMoves, may_hold: Callable[[str], bool]) -> Result:
        """Record the target replicas of several partition reassignments atomically."""
        refusal = _batch_problem(c.moves) or _first(
            self._move_refusal(item, may_hold) for item in c.moves
        )
        if refusal is not None:
            return refusal
        by_topic: dict[str, list[Move]] = defaultdict(list)
        for item in c.moves:
            by_topic[item.topic].append(item)
        for name, moves in by_topic.items():
            self._put(with_targets(self._topics[name], moves))
        return Result(Status.OK)

    def _move_refusal(self, item: Move, may_hold: Callable[[str], bool]) -> Result | None:
        topic = self._topics.get(item.topic)
        where = _where(item)
        if topic is None:
            return missing_topic(item.topic)
        if not 0 <= item.partition < topic.partitions:
            return Result(Status.NOT_FOUND, f"there is no {where}")
        problem = target_problem(item.target, may_hold)
        return Result(Status.INVALID, f"{where}: {problem}") if problem else None

    def bump_epochs(self, node: str, index: int) -> None:
        """Start new leader epochs for a standalone node's partitions."""
        for topic in list(self._topics.values()):
            self._put(with_new_epochs(topic, node, index))

    def vacate(self, node: str, index: int) -> None:
        """Remove a restarted node from the leadership of all partitions."""
        for topic in list(self._topics.values()):
            self._put(vacated(topic, node, index))

    def cancel_moves_to(self, node: str) -> None:
        """Cancel the reassignments that target a removed node."""
        for topic in list(self._topics.values()):
            self._put(without_moves_to(topic, node))

    def held_by(self, node: str) -> str | None:
        """Return the name of a topic with a replica on `node`, or None."""
        for topic in self._topics.values():
            if any(node in replicas for replicas in topic.replicas):
                return topic.name
        return None

    def _put(self, topic: TopicInfo) -> None:
        if self._topics.get(topic.name) is not topic:
            self._topics[topic.name] = topic
            self._view = None

    def to_plain(self) -> list[Any]:
        """Serialize the topics for a snapshot (FORMAT.md)."""
        return [_plain(topic) for topic in self._topics.values()]

    @classmethod
    def from_plain(cls, plain: list[Any], next_id: int) -> Topics:
        """Load the topics from a snapshot of any supported format version."""
        return cls.from_view({topic[0]: _from_plain(topic) for topic in plain}, next_id)

    @classmethod
    def from_view(cls, view: Mapping[str, TopicInfo], next_id: int) -> Topics:
        """Rebuild the mutable topic state from a read-only copy of the metadata."""
        topics = cls()
        topics.next_id = next_id
        topics._topics = dict(view)
        topics._partition_count = sum(t.partitions for t in topics._topics.values())
        return topics


def missing_topic(name: str) -> Result:
    """Build the `not_found` result for a topic."""
    return Result(Status.NOT_FOUND, f"there is no topic {quoted(name)}")


def too_many(what: str, most: int) -> Result:
    """Build the error result for a command that would exceed a metadata limit."""
    return Result(Status.LIMIT, f"at most {most:,} {what}; delete some first")


def _too_few(sites: Sites, fewest: int) -> Result:
    machines = count_machines(sites)
    unit = "nodes" if machines == len(sites) else "machines"
    detail = (
        f"the topic needs {fewest} available {unit} to survive a disk loss, but has {machines}:"
        " start the nodes that are down, or end a drain"
    )
    return Result(Status.NOT_NOW, detail)


def _partitions_problem(partitions: int) -> str | None:
    if 1 <= partitions <= limits.PARTITIONS_PER_TOPIC_MAX:
        return None
    return f"partitions={partitions} must be between 1 and {limits.PARTITIONS_PER_TOPIC_MAX}"


def _insync_problem(settings: Settings, replication: int) -> str | None:
    least = settings.get("min_insync", 1)
    if least <= replication:
        return None
    return f"min_insync={least} is more than the replication factor, {replication}"


def _existing(topic: TopicInfo, request: CreateTopic) -> Result:
    if topic.matches(request.partitions, request.settings):
        return Result(Status.OK, id=topic.id)
    detail = (
        f"topic {quoted(topic.name)} exists with partitions={topic.partitions}, "
        f"settings={shown(topic.settings)}; asked for partitions={request.partitions}, "
        f"settings={shown(frozen(request.settings))}; pass exist_ok to use it as it is,"
        " or change its settings with update_topic"
    )
    if request.partitions > topic.partitions:
        detail += ", and split it for more partitions"
    return Result(Status.CONFLICT, detail, id=topic.id)


def _batch_problem(batch: tuple[PartitionChange, ...] | tuple[Move, ...]) -> Result | None:
    if not 1 <= len(batch) <= limits.PARTITION_CHANGES_MAX:
        detail = (
            f"a command must change 1 to {limits.PARTITION_CHANGES_MAX} partitions, not "
            f"{len(batch)}"
        )
        return Result(Status.INVALID, detail)
    if len({(item.topic, item.partition) for item in batch}) < len(batch):
        return Result(Status.INVALID, "a partition is named twice")
    return None


def _where(item: PartitionChange | Move) -> str:
    return f"partition {item.partition} of topic {quoted(item.topic)}"


def _first(refusals: Iterable[Result | None]) -> Result | None:
    return next((refusal for refusal in refusals if refusal is not None), None)


def _plain(t: TopicInfo) -> list[Any]:
    columns = [t.leaders, t.epochs, t.replicas, t.isrs, t.versions, t.targets]
    # Absent until they are used, as in the snapshots that earlier releases wrote.
    split = t.split and [str(field) if field is t.split.phase else field for field in t.split]
    optional = [
        list(map(dict, t.former_settings)),
        t.unclean_epochs,
        list(map(list, t.past_splits)),
        split,
        t.split_ms,
    ]
    while optional and not optional[-1]:
        optional.pop()
    return [t.name, t.id, dict(t.settings), t.created_ms, *columns, *optional]


def _split_from_plain(plain: list[Any]) -> Split:
    split = Split(*plain)
    return split._replace(phase=SplitPhase(split.phase))


def _from_plain(plain: list[Any]) -> TopicInfo:
    name, topic_id, settings, created_ms, leaders, epochs, *columns = plain
    # Up to image version 2, the leader was the only replica and partitions had no version.
    single = [[leader] if leader != NO_LEADER else [] for leader in leaders]
    replicas, isrs, versions, *newer = columns or (single, single, [0] * len(leaders))
    return TopicInfo(
        name,
        topic_id,
        frozen(settings),
        created_ms,
        tuple(leaders),
        tuple(epochs),
        tuple(map(tuple, replicas)),
        tuple(map(tuple, isrs)),
        tuple(versions),
        # Images up to version 3 have no reassignment targets.
        tuple(map(tuple, newer[0] if newer else ())),
        tuple(map(frozen, newer[1] if len(newer) > 1 else ())),
        tuple(newer[2] if len(newer) > 2 else ()),
        tuple(PastSplit(*map(tuple, ends)) for ends in (newer[3] if len(newer) > 3 else ())),
        _split_from_plain(newer[4]) if len(newer) > 4 and newer[4] else None,
        newer[5] if len(newer) > 5 else 0,
    )
