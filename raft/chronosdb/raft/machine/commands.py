"""The commands of the metadata state machine. `encoding.py` serializes them."""

from __future__ import annotations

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
    """Register a node's client address. Fails with `conflict` if the node has restarted since."""

    node: str
    address: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class RegisterIncarnation:
    """Register a cluster node after a start, and leave the partitions it led without a leader.

    The node may have missed changes while it was down, so those partitions need an election.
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
class EnrollNode:
    """Record a node's peer address and the permanent id of its data directory (`birth`).

    A different id under the same name results in `conflict`: that node has lost its disk and votes.
    """

    node: str
    peer_address: str
    birth: str


@dataclass(frozen=True, slots=True)
class SetNodeState:
    """Set a node's lifecycle state. Fails with `conflict` if the node has restarted since."""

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
    """A partition's new leader, replicas and ISR, conditional on its current `version`.

    The epoch increases if the leader changes or is re-elected (`anew`). `unclean` allows a leader
    from outside the ISR, and skips an epoch.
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

    The node also takes over leaderless partitions if it is in their ISR or they have no replicas.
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
    """Delete a schedule. A later schedule with the same name gets a new generation."""

    name: str


@dataclass(frozen=True, slots=True)
class AdvanceSchedules:
    """Record the time of each schedule's last completed occurrence, keyed "name/generation"."""

    marks: Settings


@dataclass(frozen=True, slots=True)
class Noop:
    """A read barrier: once it is applied, the local metadata includes every earlier commit."""


ScheduleCommand: TypeAlias = (
    PutSchedule | PauseSchedule | ResumeSchedule | DeleteSchedule | AdvanceSchedules
)
NodeCommand: TypeAlias = (
    RegisterNode | RegisterIncarnation | AdmitNode | EnrollNode | SetNodeState | RemoveNode
)
NODE_COMMANDS = (RegisterNode, RegisterIncarnation, AdmitNode, EnrollNode, SetNodeState, RemoveNode)
GroupCommand: TypeAlias = PutGroup | DeleteGroup | PutAssignment
GROUP_COMMANDS = (PutGroup, DeleteGroup, PutAssignment)
Command: TypeAlias = (
    CreateTopic
    | DeleteTopic
    | SetReplication
    | UpdateTopic
    | GroupCommand
    | NodeCommand
    | ChangeVoters
    | AlterPartitions
    | PlanMoves
    | PutClusterSettings
    | BumpEpochs
    | ScheduleCommand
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
