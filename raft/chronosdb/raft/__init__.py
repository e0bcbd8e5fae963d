"""ChronosDB's metadata: a replicated, deterministic state machine of topics, groups and nodes.

Submit a `Request` to a `Replica` to get a `Result`; read the state through `ClusterView`. The
caller supplies the event loop, network, clock and randomness. See raft/README.md.
"""

from chronosdb.raft.consensus.library import Random
from chronosdb.raft.consensus.transport import Message, NoPeers, Transport
from chronosdb.raft.disk.storage import File, Storage
from chronosdb.raft.errors import (
    BadMessageError,
    MetadataFailedError,
    NotLeadingError,
    OutcomeUnknownError,
    RaftError,
    RefusedError,
    StorageCorruptError,
)
from chronosdb.raft.machine.commands import (
    AdmitNode,
    AdvanceSchedules,
    AlterPartitions,
    BumpEpochs,
    ChangeVoters,
    Command,
    CreateTopic,
    DeleteGroup,
    DeleteSchedule,
    DeleteTopic,
    EnrollNode,
    Move,
    Noop,
    PartitionChange,
    PauseSchedule,
    PlanMoves,
    PutAssignment,
    PutClusterSettings,
    PutGroup,
    PutOwnedSchedule,
    PutSchedule,
    RecordRuns,
    RegisterIncarnation,
    RegisterNode,
    RemoveNode,
    Request,
    ResumeOwnedSchedule,
    ResumeSchedule,
    SetNodeState,
    SetReplication,
    SwapAccount,
    UpdateTopic,
)
from chronosdb.raft.machine.encoding import decode, encode
from chronosdb.raft.machine.features import (
    LATEST_LEVEL,
    LEVEL_SETTING,
    FeatureLevel,
    required_level,
)
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.settings import (
    CLUSTER_SETTINGS,
    GROUP_SETTINGS,
    TOPIC_SETTINGS,
    Settings,
    settings_problem,
)
from chronosdb.raft.machine.sorted_map import SortedMap
from chronosdb.raft.machine.view import (
    NO_LEADER,
    ClusterView,
    GroupInfo,
    NodeInfo,
    NodeState,
    ScheduleInfo,
    TopicInfo,
)
from chronosdb.raft.options import Options
from chronosdb.raft.outcomes import OnResult, Outcome
from chronosdb.raft.replica import Replica

# Former names, kept for compatibility.
BeginLife = RegisterIncarnation
NOBODY = NO_LEADER
StorageDamagedError = StorageCorruptError

__all__ = [
    "CLUSTER_SETTINGS",
    "GROUP_SETTINGS",
    "LATEST_LEVEL",
    "LEVEL_SETTING",
    "NOBODY",
    "NO_LEADER",
    "TOPIC_SETTINGS",
    "AdmitNode",
    "AdvanceSchedules",
    "AlterPartitions",
    "BadMessageError",
    "BeginLife",
    "BumpEpochs",
    "ChangeVoters",
    "ClusterView",
    "Command",
    "CreateTopic",
    "DeleteGroup",
    "DeleteSchedule",
    "DeleteTopic",
    "EnrollNode",
    "FeatureLevel",
    "File",
    "GroupInfo",
    "Message",
    "MetadataFailedError",
    "Move",
    "NoPeers",
    "NodeInfo",
    "NodeState",
    "Noop",
    "NotLeadingError",
    "OnResult",
    "Options",
    "Outcome",
    "OutcomeUnknownError",
    "PartitionChange",
    "PauseSchedule",
    "PlanMoves",
    "PutAssignment",
    "PutClusterSettings",
    "PutGroup",
    "PutOwnedSchedule",
    "PutSchedule",
    "RaftError",
    "Random",
    "RecordRuns",
    "RefusedError",
    "RegisterIncarnation",
    "RegisterNode",
    "RemoveNode",
    "Replica",
    "Request",
    "Result",
    "ResumeOwnedSchedule",
    "ResumeSchedule",
    "ScheduleInfo",
    "SetNodeState",
    "SetReplication",
    "Settings",
    "SortedMap",
    "Status",
    "Storage",
    "StorageCorruptError",
    "StorageDamagedError",
    "SwapAccount",
    "TopicInfo",
    "Transport",
    "UpdateTopic",
    "decode",
    "encode",
    "required_level",
    "settings_problem",
]
