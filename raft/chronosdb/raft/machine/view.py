"""Immutable views of the cluster's metadata, safe to share between readers."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import takewhile
from typing import Final, NamedTuple

from chronosdb.raft.machine.by_machine import SEPARATE, MachineOf, by_machine
from chronosdb.raft.machine.features import LEVEL_SETTING
from chronosdb.raft.machine.settings import (
    FOLLOWS_SETTING,
    FORKED_MS_SETTING,
    FORKED_SETTING,
    INSTANCE_SETTING,
    KAFKA_SETTINGS,
    RESTORE_PAUSED_SETTING,
    Settings,
)
from chronosdb.raft.machine.sorted_map import SortedMap

#: The leader of a partition that has none.
NO_LEADER = ""
#: How the `pause_reason` of a group begins if a restore paused it.
RESTORE_REASON = "restored from backup"


class NodeState(StrEnum):
    """A node's lifecycle state."""

    #: May host and lead replicas.
    ALIVE = "alive"
    #: Has no recent heartbeat. Leads nothing and gets no new replicas.
    FENCED = "fenced"
    #: Keeps its replicas until they are reassigned, and gets no new ones.
    DRAINING = "draining"
    #: Unreachable and declared lost by an operator. The cluster does not wait for its data.
    LOST = "lost"
    #: Removed. Its name is never accepted again.
    LEFT = "left"


class SplitPhase(StrEnum):
    """How far the split of a topic has come."""

    #: Each replica copies its log for the new partitions. Clients notice nothing.
    COPYING = "copying"
    #: The leaders deliver nothing, and wait for the jobs that could not keep their leases.
    DRAINING = "draining"
    #: The leaders stop writing, and the copies catch up.
    SEALING = "sealing"
    #: The split was given up or cancelled. The topic is as it was.
    FAILED = "failed"


class Split(NamedTuple):
    """A split that is under way, or the last one if it failed. The fields are in snapshot order."""

    #: The log index of its beginning.
    id: int
    #: The partition count that it leads to.
    partitions: int
    #: How long deliveries may wait for running jobs.
    max_pause_ms: int
    phase: SplitPhase
    #: The log index of the last change of phase, which the next one must quote.
    version: int
    #: Why it failed.
    reason: str = ""


#: How long a Kafka producer may send records by a former partition count. By default, librdkafka keeps
#: its metadata for up to 15 minutes, and retries a record for 5.
FORMER_COUNT_MS: Final = 20 * 60_000


class PastSplit(NamedTuple):
    """Where each log ended when a split copied it. The tuples have one item per former partition."""

    lsns: tuple[int, ...]
    offsets: tuple[int, ...]
    positions: tuple[int, ...]

    @property
    def partitions(self) -> int:
        """The partition count before the split."""
        return len(self.lsns)


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic's metadata. Tuples such as `leaders` and `epochs` have one item per partition."""

    name: str
    #: Never reused, even by a later topic with the same name.
    id: int
    settings: Settings
    created_ms: int
    leaders: tuple[str, ...]
    #: Leader epochs, which only increase.
    epochs: tuple[int, ...]
    #: The nodes that host each partition, preferred leader first.
    replicas: tuple[tuple[str, ...], ...]
    #: The replicas that have all committed records. Invariant: includes the leader.
    isrs: tuple[tuple[str, ...], ...]
    #: Log index of each partition's last change, which the next change must quote.
    versions: tuple[int, ...]
    #: Reassignment targets: () for a partition that stays, and empty if all stay.
    #: Invariant: no target equals the current replicas.
    targets: tuple[tuple[str, ...], ...] = ()
    #: Earlier settings, oldest first: the original ones and the latest few.
    former_settings: tuple[Settings, ...] = ()
    #: The epoch of each partition's last unclean election, or 0; empty if there was none.
    unclean_epochs: tuple[int, ...] = ()
    #: The completed splits, oldest first.
    past_splits: tuple[PastSplit, ...] = ()
    split: Split | None = None
    #: When the last split was committed, or 0 if that was not recorded.
    split_ms: int = 0

    @property
    def partitions(self) -> int:
        """The partition count, which only a split changes."""
        return len(self.leaders)

    @property
    def running_split(self) -> Split | None:
        """The split that is under way, if there is one."""
        return None if self.split is None or self.split.phase is SplitPhase.FAILED else self.split

    @property
    def is_sealing(self) -> bool:
        """Whether the partition count may change at any moment."""
        return self.split is not None and self.split.phase is SplitPhase.SEALING

    def was_just_split(self, now_ms: int) -> bool:
        """Tell whether a Kafka producer may still use a former partition count."""
        return self.split_ms > 0 and now_ms < self.split_ms + FORMER_COUNT_MS

    def matches(self, partitions: int, settings: Settings) -> bool:
        """Return whether a create request with these parameters matches this topic.

        A setting's former values match too, so that a program that creates its topic at every start
        keeps working after the topic is updated or split. Kafka's settings count only if the request
        has them.
        """
        history = (self.settings, *self.former_settings)
        counts = (self.partitions, *(split.partitions for split in self.past_splits))
        return partitions in counts and all(
            any(settings.get(key) == known.get(key) for known in history)
            for key in {*settings, *(self.settings.keys() - KAFKA_SETTINGS.keys())}
            - {FOLLOWS_SETTING}
        )

    def target(self, partition: int) -> tuple[str, ...]:
        """Return a partition's target replicas, or () if it is not being reassigned."""
        return self.targets[partition] if self.targets else ()

    def leaving(self, partition: int, machine_of: MachineOf = SEPARATE) -> tuple[str, ...]:
        """Return the followers that a partition's reassignment can now remove from the ISR.

        Until all replicas that the partition is moving to are in sync, those are the `superseded`.
        """
        target = self.target(partition)
        if not target:
            return ()
        is_copied = set(target) <= set(self.isrs[partition])
        old = self.replicas[partition] if is_copied else self.superseded(partition, machine_of)
        stay = {self.leaders[partition], *target}
        return tuple(node for node in old if node not in stay)

    def superseded(self, partition: int, machine_of: MachineOf) -> tuple[str, ...]:
        """Return the replicas that are moving within a machine, and whose successors are in sync.

        They add no redundancy, but give their machine a second place in each majority of the ISR.
        """
        target = self.target(partition)
        if not (target and machine_of):
            return ()
        arrived = set(target).intersection(self.isrs[partition])
        return tuple(
            node
            for nodes in by_machine(self.replicas[partition], machine_of).values()
            for node in nodes
            if node not in target and not arrived.isdisjoint(nodes)
        )


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A consumer group of one topic; `mode` is one of `GROUP_MODES`."""

    topic: str
    group: str
    mode: str
    settings: Settings
    created_ms: int
    #: Log index of the latest partition assignment, or 0 if there is none.
    generation: int = 0
    #: The member that owns each partition, or "". Empty before the first assignment.
    owners: tuple[str, ...] = ()
    #: Its limits and retry settings. Unlike `settings`, a repeated `PutGroup` leaves them alone.
    controls: Settings = field(default_factory=dict)
    #: When it was paused, or 0 if it is running.
    paused_ms: int = 0
    pause_reason: str = ""

    @property
    def is_paused_by_restore(self) -> bool:
        """Whether a paused restore has paused the group, and nobody has resumed it since."""
        return self.pause_reason.startswith(RESTORE_REASON)


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node's metadata. Fields that the node has not reported yet are empty."""

    node: str
    #: The address for clients.
    address: str
    #: Increases with every start of the node.
    incarnation: int
    peer_address: str = ""
    #: The failure domain; empty if the node shares none.
    rack: str = ""
    #: The data directory id. Invariant: never changes once set.
    directory_id: str = ""
    #: Invariant: LEFT is permanent.
    state: NodeState = NodeState.ALIVE
    #: The machine that the node shares with other nodes; empty if the node is a machine by itself.
    machine: str = ""

    @property
    def machine_name(self) -> str:
        """The name of the node's machine. Nodes with the same name here fail together."""
        return self.machine or self.node

    @property
    def has_left(self) -> bool:
        """Whether the node was removed. Its entry remains to prevent it from rejoining."""
        return self.state is NodeState.LEFT


class OverdueRuns(NamedTuple):
    """The occurrences in (`done_ms`, `until_ms`], which were due before a pause and are not stored.

    The other fields are those that the schedule had then.
    """

    topic: str
    definition: bytes
    generation: int
    put_ms: int
    done_ms: int
    owner: str
    until_ms: int


class ScheduleInfo(NamedTuple):
    """A recurring schedule with an opaque definition. The fields are in snapshot order."""

    name: str
    topic: str
    definition: bytes
    paused: bool
    #: Log index of the last definition or resume. Only increases, even across deletion.
    generation: int
    #: The time of the last definition, by the submitting node's clock.
    put_ms: int
    #: Occurrences up to this time are complete. Never decreases within a generation.
    done_ms: int
    #: The user who last defined or resumed the schedule; empty without authentication.
    owner: str = ""
    #: Whether the schedule is paused only because its definition said so.
    draft: bool = False
    #: The id and partition of the latest event, if runs must not overlap.
    run_id: str = ""
    run_partition: int = 0
    #: That event's topic, if the schedule has moved to another since.
    run_topic: str = ""
    #: The past occurrences whose events a pause has cancelled while their jitter delayed them. A
    #: resume publishes those again that are not due yet.
    delayed: tuple[int, ...] = ()
    #: The oldest come first. They outlast a resume and an edit.
    overdue: tuple[OverdueRuns, ...] = ()

    def matches(self, topic: str, definition: bytes, *, paused: bool) -> bool:
        """Return whether the schedule already has this topic, definition and paused state."""
        return (self.topic, self.definition, self.paused) == (topic, definition, paused)


class WebhookRecord(NamedTuple):
    """The webhook of a group."""

    definition: bytes
    #: Key material, which backups leave out.
    keys: bytes = b""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The cluster's metadata. `version` is the log index of the last change."""

    version: int
    topics: Mapping[str, TopicInfo]
    #: Keyed by (topic, group).
    groups: SortedMap[tuple[str, str], GroupInfo]
    nodes: Mapping[str, NodeInfo]
    #: Greater than every topic id ever used.
    next_topic_id: int
    schedules: SortedMap[str, ScheduleInfo]
    #: The voters since log entry `voters_base`; empty until the first change is applied.
    voters: tuple[str, ...] = ()
    voters_base: int = 0
    settings: Settings = field(default_factory=dict)
    #: The encoded users and roles.
    accounts: SortedMap[str, bytes] = field(default_factory=SortedMap, repr=False)
    #: Keyed by (topic, group).
    webhooks: Mapping[tuple[str, str], WebhookRecord] = field(default_factory=dict, repr=False)

    def machine_of(self) -> MachineOf:
        """Return the machine of each node that has named one."""
        return {name: info.machine for name, info in self.nodes.items() if info.machine}

    def is_in_sync(self, node: str) -> bool:
        """Return whether all of a node's replicas are in sync, ignoring leaderless partitions.

        A machine counts once: a replica that has moved to another of its nodes must have left the
        ISR instead.
        """
        machine_of = self.machine_of()
        return all(
            (node in topic.isrs[index]) != (node in topic.superseded(index, machine_of))
            for topic in self.topics.values()
            for index, replicas in enumerate(topic.replicas)
            if node in replicas and topic.leaders[index] != NO_LEADER
        )

    @property
    def feature_level(self) -> int:
        """The format version that every node of the cluster supports. It never decreases."""
        return self.settings.get(LEVEL_SETTING, 0)

    @property
    def instance(self) -> int:
        """A random id that tells this cluster from others of its name; 0 until a node has started."""
        return self.settings.get(INSTANCE_SETTING, 0)

    @property
    def is_restore_paused(self) -> bool:
        """Whether this cluster was restored paused and not resumed yet. Retention waits then."""
        return RESTORE_PAUSED_SETTING in self.settings

    @property
    def is_forked(self) -> bool:
        """Whether this instance began with a part of another's data, as after a restore."""
        return bool(self.settings.get(FORKED_SETTING))

    @property
    def forked_ms(self) -> int:
        """When a forked instance began, or 0 if that was not recorded."""
        return self.settings.get(FORKED_MS_SETTING, 0)


def groups_of(groups: SortedMap[tuple[str, str], GroupInfo], topic: str) -> list[GroupInfo]:
    """Return one topic's groups, sorted by name."""
    return list(takewhile(lambda group: group.topic == topic, groups.after((topic, ""))))
