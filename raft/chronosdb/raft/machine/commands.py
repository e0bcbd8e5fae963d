"""The commands of the metadata state machine. `encoding.py` serializes them."""

from dataclasses import dataclass, field
from typing import TypeAlias

from chronosdb.raft.machine.settings import Settings


@dataclass(frozen=True, slots=True)
class CreateTopic:
    """Create a topic. If it exists, succeed only if its partitions and settings match."""

    name: str
    partitions: int
    settings: Settings = field(default_factory=dict)
    #: The minimum number of nodes available for replicas. With fewer, the result is `not_now`.
    fewest: int = 0


@dataclass(frozen=True, slots=True)
class DeleteTopic:
    """Delete a topic with its groups and schedules. Its id is never reused."""

    name: str
    #: If nonzero, only this id matches, so a delayed command cannot delete a recreated topic.
    id: int = 0


@dataclass(frozen=True, slots=True)
class SetReplication:
    """Set a topic's replication factor. The controller then adds or removes replicas."""

    topic: str
    replication: int


@dataclass(frozen=True, slots=True)
class UpdateTopic:
    """Replace a topic's settings, only if they still equal `expected` (compare-and-set)."""

    name: str
    id: int
    expected: Settings
    settings: Settings


@dataclass(frozen=True, slots=True)
class PutGroup:
    """Create a group or replace its settings. Its mode, 'ordered' or 'shared', cannot change."""

    topic: str
    group: str
    mode: str
    settings: Settings = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class DeleteGroup:
    """Delete a consumer group."""

    topic: str
    group: str


@dataclass(frozen=True, slots=True)
class UpdateGroup:
    """Set the controls in `changes` and remove those in `reset`. The group keeps its others."""

    topic: str
    group: str
    changes: Settings
    reset: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PauseGroup:
    """Pause or resume a group. Pausing it again changes only the reason, if one is given."""

    topic: str
    group: str
    paused: bool
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ResumeRestore:
    """Resume the groups that a paused restore has paused, and let retention run again."""


@dataclass(frozen=True, slots=True)
class PutAssignment:
    """Assign a topic's partitions to the members of an ordered group.

    The result is `conflict` unless `generation` matches the previous assignment's (0 if none).
    """

    topic: str
    group: str
    generation: int
    #: Sorted and unique.
    members: tuple[str, ...]
    #: Per partition: an index into `members`, or -1 if unassigned.
    owners: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RegisterNode:
    """Record the address at which clients reach a node.

    `incarnation` counts the node's starts. If it is out of date, the result is `conflict`.
    """

    node: str
    address: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class RegisterIncarnation:
    """Record that a cluster node has started. `incarnation` counts the node's starts.

    The node loses the leadership of its partitions, because it may have missed changes while it was
    down. Those partitions then need an election.
    """

    node: str
    address: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class AdmitNode:
    """Add a node with its peer address and rack."""

    node: str
    peer_address: str
    rack: str


@dataclass(frozen=True, slots=True)
class SetMachine:
    """Record the machine that a known node shares with other nodes. Empty: it shares none."""

    node: str
    machine: str


@dataclass(frozen=True, slots=True)
class EnrollNode:
    """Record a node's peer address and the permanent id of its data directory.

    Fails with `conflict` if the node is already known with another directory id. Such a node has
    lost its original disk, and with it the record of its Raft votes.
    """

    node: str
    peer_address: str
    directory_id: str


@dataclass(frozen=True, slots=True)
class SetNodeState:
    """Set a node's lifecycle state.

    `incarnation` counts the node's starts. If it is out of date, the result is `conflict`.
    """

    node: str
    incarnation: int
    state: str


@dataclass(frozen=True, slots=True)
class RemoveNode:
    """Remove a node and ban its name. Fails with `conflict` if it is a voter or has replicas."""

    node: str


@dataclass(frozen=True, slots=True)
class ChangeVoters:
    """Add or remove at most one Raft voter. `base` is the log index of the previous change.

    The change takes effect when it is appended, not when it is committed (`voters.py`).
    """

    voters: tuple[str, ...]
    base: int


@dataclass(frozen=True, slots=True)
class PartitionChange:
    """A new leader, replica list and ISR for one partition.

    The change applies only if the partition is still at `version`. A new leader raises the leader
    epoch; `anew` raises it even for the same leader. `unclean` allows a leader from outside the
    ISR, and makes the epoch rise by two.
    """

    topic: str
    partition: int
    version: int
    leader: str
    replicas: tuple[str, ...]
    isr: tuple[str, ...]
    unclean: bool = False
    anew: bool = False


@dataclass(frozen=True, slots=True)
class AlterPartitions:
    """Change several partitions atomically. Any version mismatch results in `conflict`."""

    changes: tuple[PartitionChange, ...]


@dataclass(frozen=True, slots=True)
class Move:
    """A partition's target replicas, preferred leader first. An empty target cancels the move."""

    topic: str
    partition: int
    target: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PlanMoves:
    """Record partition reassignments atomically, for the controller to carry out."""

    moves: tuple[Move, ...]


@dataclass(frozen=True, slots=True)
class PutClusterSettings:
    """Replace the cluster-wide settings."""

    settings: Settings


@dataclass(frozen=True, slots=True)
class BumpEpochs:
    """Start a new leader epoch in each partition that a restarted standalone node leads.

    The node also becomes the leader of a leaderless partition in two cases: the node is in the
    partition's ISR, or the partition has no replicas yet.
    """

    node: str


@dataclass(frozen=True, slots=True)
class PutSchedule:
    """Create a schedule, or replace it if it differs. `definition` is opaque to this package.

    Occurrences begin after `now_ms`, the submitter's wall clock time.
    """

    name: str
    topic: str
    definition: bytes
    paused: bool
    now_ms: int


@dataclass(frozen=True, slots=True)
class PauseSchedule:
    """Pause a schedule. Idempotent."""

    name: str


@dataclass(frozen=True, slots=True)
class ResumeSchedule:
    """Resume a paused schedule from `now_ms`. A running schedule is unchanged."""

    name: str
    now_ms: int


@dataclass(frozen=True, slots=True)
class DeleteSchedule:
    """Delete a recurring schedule. Its name can be reused, but its version number never is."""

    name: str


@dataclass(frozen=True, slots=True)
class PauseOverdueSchedule:
    """Pause a schedule, and keep its unpublished occurrences up to `now_ms` as `OverdueRuns`."""

    name: str
    now_ms: int


@dataclass(frozen=True, slots=True)
class NoteDelayedRuns:
    """Replace the occurrences that a pause has cancelled while their jitter still delayed them."""

    name: str
    occurrences: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RewindSchedules:
    """Take back the progress that schedules have made under a clock that was ahead.

    `marks` is as in `AdvanceSchedules`. A schedule that was put after its mark counts as put then.
    """

    marks: Settings


@dataclass(frozen=True, slots=True)
class AdvanceSchedules:
    """Record how far each recurring schedule has published its events.

    `marks` maps a schedule's name and version number, joined by "/", to the last time handled.
    """

    marks: Settings


@dataclass(frozen=True, slots=True)
class RecordRuns:
    """Record the latest event of schedules whose runs must not overlap.

    `runs` maps an event's id, which begins with its schedule's name and "/", to its partition.
    """

    runs: Settings


@dataclass(frozen=True, slots=True)
class PutOwnedSchedule(PutSchedule):
    """A `PutSchedule` that also records the user on whose behalf the schedule publishes."""

    owner: str


@dataclass(frozen=True, slots=True)
class ResumeOwnedSchedule(ResumeSchedule):
    """A `ResumeSchedule` that also records the user on whose behalf the schedule publishes."""

    owner: str


@dataclass(frozen=True, slots=True)
class SwapAccount:
    """Replace the record of a user or role, only if it still equals `expected` (compare-and-set).

    Empty bytes stand for an absent record.
    """

    key: str
    expected: bytes
    record: bytes


@dataclass(frozen=True, slots=True)
class SwapWebhook:
    """Replace a group's webhook, only if its definition still equals `expected` (compare-and-set).

    An empty definition stands for no webhook.
    """

    topic: str
    group: str
    expected: bytes
    definition: bytes
    keys: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class BeginSplit:
    """Begin to split the topic with this `id` into `partitions`, unless that is under way."""

    topic: str
    id: int
    partitions: int
    max_pause_ms: int


@dataclass(frozen=True, slots=True)
class AdvanceSplit:
    """Move a split to another phase, if it still has this `version`. A failure has a `reason`."""

    topic: str
    version: int
    phase: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class CommitSplit:
    """Give a topic its new partitions, if neither the split nor any partition has changed.

    The tuples of numbers have one item per present partition: its version, and the end of its log.
    """

    topic: str
    version: int
    versions: tuple[int, ...]
    lsns: tuple[int, ...]
    offsets: tuple[int, ...]
    positions: tuple[int, ...]
    #: The nodes whose copies are complete. Only they are in sync in the new partitions.
    ready: tuple[str, ...]
    #: Whether all partitions need a new leader. A standalone node keeps leading them.
    elects: bool


@dataclass(frozen=True, slots=True)
class Noop:
    """A read barrier: once it is applied, the local metadata includes every earlier commit."""


ScheduleCommand: TypeAlias = (
    PutSchedule
    | PauseSchedule
    | ResumeSchedule
    | DeleteSchedule
    | AdvanceSchedules
    | RewindSchedules
    | RecordRuns
    | NoteDelayedRuns
    | PauseOverdueSchedule
    | PutOwnedSchedule
    | ResumeOwnedSchedule
)
NodeCommand: TypeAlias = (
    RegisterNode
    | RegisterIncarnation
    | AdmitNode
    | SetMachine
    | EnrollNode
    | SetNodeState
    | RemoveNode
)
NODE_COMMANDS = (
    RegisterNode,
    RegisterIncarnation,
    AdmitNode,
    SetMachine,
    EnrollNode,
    SetNodeState,
    RemoveNode,
)
GroupCommand: TypeAlias = PutGroup | DeleteGroup | PutAssignment | UpdateGroup | PauseGroup
GROUP_COMMANDS = (PutGroup, DeleteGroup, PutAssignment, UpdateGroup, PauseGroup)
SplitCommand: TypeAlias = BeginSplit | AdvanceSplit | CommitSplit
SPLIT_COMMANDS = (BeginSplit, AdvanceSplit, CommitSplit)
Command: TypeAlias = (
    CreateTopic
    | SplitCommand
    | DeleteTopic
    | SetReplication
    | UpdateTopic
    | GroupCommand
    | NodeCommand
    | ChangeVoters
    | AlterPartitions
    | PlanMoves
    | PutClusterSettings
    | ResumeRestore
    | BumpEpochs
    | ScheduleCommand
    | SwapAccount
    | SwapWebhook
    | Noop
)


@dataclass(frozen=True, slots=True)
class Request:
    """A command with its request id.

    Retries must reuse `(client_id, seq)` to be deduplicated; `seq` starts at 1. `ts_ms` is the
    submitter's wall clock time, because replicas never read a wall clock.
    """

    client_id: str
    seq: int
    ts_ms: int
    command: Command
