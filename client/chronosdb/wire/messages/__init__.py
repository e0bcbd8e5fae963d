"""The protocol messages, one frozen struct each.

A message is a msgpack array `[tag, field, …]` in field order. Decoding is typed, so a malicious
frame cannot create other objects. Arrays of numbers (columns) are packed little-endian into `bin`
values. A request carries a client-chosen number, `request`, which exactly one response repeats.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from chronosdb.wire.messages.accounts import (
    Access,
    AccessReply,
    CheckAccess,
    CreateUser,
    DeleteRole,
    DeleteUser,
    ListRoles,
    ListUsers,
    PutRole,
    RevokeGrants,
    RoleInfo,
    RolesPage,
    RotateToken,
    TokenInfo,
    UpdateUser,
    UserInfo,
    UserReply,
    UsersPage,
)
from chronosdb.wire.messages.backup import (
    DescribeLog,
    LogName,
    LogPage,
    LogPoint,
    LogRange,
    MetadataPage,
    ReadLog,
    ReadMetadata,
)
from chronosdb.wire.messages.base import (
    Answer,
    Count,
    Credits,
    Key,
    Message,
    Millis,
    Name,
    PartitionId,
    Reason,
    RequestId,
    SubscriptionId,
)
from chronosdb.wire.messages.cluster import (
    AddNode,
    ClusterReply,
    ClusterState,
    CopyState,
    DescribeCluster,
    DrainNode,
    Moves,
    NodeState,
    PartitionState,
    Problem,
    Rebalance,
    RemoveNode,
    SetReplication,
    TransferLeader,
)
from chronosdb.wire.messages.connection import Closing, Done, Failed, Hello, Ping, Pong, Welcome
from chronosdb.wire.messages.consuming import (
    Ack,
    Claim,
    Claimed,
    Credit,
    Deliver,
    DeliverSuspects,
    Extend,
    Idle,
    Nack,
    Recall,
    Recalled,
    Reclaim,
    Release,
    ReleaseCause,
    Subscribe,
    Unsubscribe,
)
from chronosdb.wire.messages.dead_letters import (
    REDRIVE_GROUP,
    DeadLettersPage,
    DeadLettersRetried,
    ListDeadLetters,
    RetryDeadLetters,
    SettleDeadLetters,
)
from chronosdb.wire.messages.events import Get, GetReply, Publish, Published, Replace
from chronosdb.wire.messages.groups import (
    DeleteGroup,
    DescribeGroup,
    GroupInfo,
    GroupMember,
    GroupMove,
    GroupMoved,
    GroupPartition,
    GroupReply,
    GroupsReply,
    GroupSummary,
    ListGroups,
    ResetGroup,
)
from chronosdb.wire.messages.pending import (
    CancelledWhere,
    CancelWhere,
    Change,
    Changed,
    Counted,
    CountPending,
    ListPending,
    PendingPage,
)
from chronosdb.wire.messages.replay import (
    CommittedRange,
    FollowerReplay,
    LocateReplay,
    Replay,
    ReplayCredit,
    Replayed,
    ReplayEnd,
    ReplayLocated,
    ReplayOpened,
    ReplayPlace,
)
from chronosdb.wire.messages.schedules import (
    DeleteSchedule,
    GetSchedule,
    ListSchedules,
    PauseSchedule,
    Preview,
    PreviewSchedule,
    PutSchedule,
    Schedule,
    ScheduleReply,
    SchedulesPage,
    ScheduleSpec,
    Timetable,
)
from chronosdb.wire.messages.stats import NodeStats, Stats, StatsReply, TopicStats
from chronosdb.wire.messages.timeline import (
    Activity,
    ReadTimeline,
    TimeAxis,
    Timeline,
    TimelineReply,
    TopicTimeline,
)
from chronosdb.wire.messages.topics import (
    CreateTopic,
    DeleteTopic,
    DescribeTopic,
    LeadersChanged,
    ListTopics,
    TopicInfo,
    TopicReply,
    TopicsReply,
    UpdateTopic,
)
from chronosdb.wire.messages.transactions import Commit, Committed, TopicEffects, Transact
from chronosdb.wire.messages.upgrade import (
    DescribeUpgrade,
    FinalizeUpgrade,
    NodeLevel,
    UpgradeReply,
    UpgradeStatus,
)

ClientMessage: TypeAlias = (
    Hello
    | Ping
    | Pong
    | Closing
    | CreateTopic
    | DescribeTopic
    | ListTopics
    | Publish
    | Replace
    | Commit
    | Transact
    | Get
    | ListPending
    | CountPending
    | Change
    | CancelWhere
    | Subscribe
    | Unsubscribe
    | Credit
    | Recall
    | Ack
    | PutSchedule
    | GetSchedule
    | ListSchedules
    | PauseSchedule
    | DeleteSchedule
    | PreviewSchedule
    | Nack
    | Extend
    | Release
    | Claim
    | Idle
    | ListGroups
    | DescribeGroup
    | ResetGroup
    | DeleteGroup
    | DeleteTopic
    | ListDeadLetters
    | SettleDeadLetters
    | RetryDeadLetters
    | Replay
    | LocateReplay
    | FollowerReplay
    | ReplayCredit
    | ReplayEnd
    | Stats
    | ReadTimeline
    | DescribeCluster
    | AddNode
    | DrainNode
    | RemoveNode
    | TransferLeader
    | Rebalance
    | SetReplication
    | UpdateTopic
    | DescribeUpgrade
    | FinalizeUpgrade
    | CreateUser
    | UpdateUser
    | RevokeGrants
    | RotateToken
    | DeleteUser
    | ListUsers
    | PutRole
    | DeleteRole
    | ListRoles
    | CheckAccess
    | ReadMetadata
    | DescribeLog
    | ReadLog
)
ServerMessage: TypeAlias = (
    Welcome
    | Ping
    | Pong
    | Closing
    | Done
    | Failed
    | TopicReply
    | TopicsReply
    | LeadersChanged
    | Published
    | Committed
    | GetReply
    | PendingPage
    | Counted
    | Changed
    | CancelledWhere
    | ScheduleReply
    | SchedulesPage
    | Preview
    | Deliver
    | DeliverSuspects
    | Claimed
    | Reclaim
    | Recalled
    | GroupsReply
    | GroupReply
    | GroupMoved
    | DeadLettersPage
    | DeadLettersRetried
    | ReplayOpened
    | ReplayLocated
    | Replayed
    | ReplayEnd
    | StatsReply
    | TimelineReply
    | ClusterReply
    | Moves
    | UpgradeReply
    | UserReply
    | UsersPage
    | RolesPage
    | AccessReply
    | MetadataPage
    | LogRange
    | LogPage
)

#: Messages that may exceed MAX_CONTROL_FRAME_BYTES: those with columns, and listings that only
#: clients decode.
LARGE_TAGS: Final = frozenset(
    {
        13,
        14,
        20,
        21,
        23,
        25,
        33,
        34,
        36,
        42,
        46,
        48,
        51,
        56,
        57,
        64,
        71,
        81,
        101,
        105,
        140,
        141,
        142,
        191,
    }
    | {120, 121, 122, 123}
)
#: Requests that a node below feature level 1 cannot decode, and the feature that each belongs to.
NEEDS_LEVEL_1: Final[dict[type[Message], str]] = {
    LocateReplay: "replay from followers",
    FollowerReplay: "replay from followers",
    Replace: "replacing events",
    Commit: "a transaction",
    Transact: "a transaction",
}

encode = msgspec.msgpack.Encoder().encode
decode_from_client = msgspec.msgpack.Decoder(ClientMessage).decode
decode_from_server = msgspec.msgpack.Decoder(ServerMessage).decode

__all__ = [
    "LARGE_TAGS",
    "NEEDS_LEVEL_1",
    "REDRIVE_GROUP",
    "Access",
    "AccessReply",
    "Ack",
    "Activity",
    "AddNode",
    "Answer",
    "CancelWhere",
    "CancelledWhere",
    "Change",
    "Changed",
    "CheckAccess",
    "Claim",
    "Claimed",
    "ClientMessage",
    "Closing",
    "ClusterReply",
    "ClusterState",
    "Commit",
    "Committed",
    "CommittedRange",
    "CopyState",
    "Count",
    "CountPending",
    "Counted",
    "CreateTopic",
    "CreateUser",
    "Credit",
    "Credits",
    "DeadLettersPage",
    "DeadLettersRetried",
    "DeleteGroup",
    "DeleteRole",
    "DeleteSchedule",
    "DeleteTopic",
    "DeleteUser",
    "Deliver",
    "DeliverSuspects",
    "DescribeCluster",
    "DescribeGroup",
    "DescribeLog",
    "DescribeTopic",
    "DescribeUpgrade",
    "Done",
    "DrainNode",
    "Extend",
    "Failed",
    "FinalizeUpgrade",
    "FollowerReplay",
    "Get",
    "GetReply",
    "GetSchedule",
    "GroupInfo",
    "GroupMember",
    "GroupMove",
    "GroupMoved",
    "GroupPartition",
    "GroupReply",
    "GroupSummary",
    "GroupsReply",
    "Hello",
    "Idle",
    "Key",
    "LeadersChanged",
    "ListDeadLetters",
    "ListGroups",
    "ListPending",
    "ListRoles",
    "ListSchedules",
    "ListTopics",
    "ListUsers",
    "LocateReplay",
    "LogName",
    "LogPage",
    "LogPoint",
    "LogRange",
    "Message",
    "MetadataPage",
    "Millis",
    "Moves",
    "Nack",
    "Name",
    "NodeLevel",
    "NodeState",
    "NodeStats",
    "PartitionId",
    "PartitionState",
    "PauseSchedule",
    "PendingPage",
    "Ping",
    "Pong",
    "Preview",
    "PreviewSchedule",
    "Problem",
    "Publish",
    "Published",
    "PutRole",
    "PutSchedule",
    "ReadLog",
    "ReadMetadata",
    "ReadTimeline",
    "Reason",
    "Rebalance",
    "Recall",
    "Recalled",
    "Reclaim",
    "Release",
    "ReleaseCause",
    "RemoveNode",
    "Replace",
    "Replay",
    "ReplayCredit",
    "ReplayEnd",
    "ReplayLocated",
    "ReplayOpened",
    "ReplayPlace",
    "Replayed",
    "RequestId",
    "ResetGroup",
    "RetryDeadLetters",
    "RevokeGrants",
    "RoleInfo",
    "RolesPage",
    "RotateToken",
    "Schedule",
    "ScheduleReply",
    "ScheduleSpec",
    "SchedulesPage",
    "ServerMessage",
    "SetReplication",
    "SettleDeadLetters",
    "Stats",
    "StatsReply",
    "Subscribe",
    "SubscriptionId",
    "TimeAxis",
    "Timeline",
    "TimelineReply",
    "Timetable",
    "TokenInfo",
    "TopicEffects",
    "TopicInfo",
    "TopicReply",
    "TopicStats",
    "TopicTimeline",
    "TopicsReply",
    "Transact",
    "TransferLeader",
    "Unsubscribe",
    "UpdateTopic",
    "UpdateUser",
    "UpgradeReply",
    "UpgradeStatus",
    "UserInfo",
    "UserReply",
    "UsersPage",
    "Welcome",
    "decode_from_client",
    "decode_from_server",
    "encode",
]
