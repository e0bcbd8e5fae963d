"""The ChronosDB client: publish events with a due time and consume them when they are due.

It runs on trio and asyncio; start with `connect`. The blocking API is `chronosdb.client.sync`.
"""

from chronosdb.client.administration.auth import AuthAdmin, IssuedToken
from chronosdb.client.administration.dead_letters import DeadLetter
from chronosdb.client.administration.schedules import Schedule, ScheduleWarning
from chronosdb.client.administration.timing import check_timing
from chronosdb.client.administration.webhooks import IssuedSecret, Webhooks
from chronosdb.client.client import Client
from chronosdb.client.connect import connect
from chronosdb.client.consuming.delivery import Delivery, DeliveryBatch
from chronosdb.client.consuming.outcomes import Reject, RetryLater
from chronosdb.client.consuming.subscription import Subscription
from chronosdb.client.publishing.buffered import BufferedPublisher, Sent
from chronosdb.client.publishing.guard import Guard
from chronosdb.client.publishing.hooks import Publication, add_publish_hook
from chronosdb.client.publishing.new_event import prepare_event
from chronosdb.client.releases import Releases
from chronosdb.client.replay.event import ReplayedEvent
from chronosdb.client.replay.replay import Replay
from chronosdb.client.replay.tail import Tail
from chronosdb.client.results import (
    ChangeResult,
    EraseResult,
    GroupEvent,
    PublishResult,
    RestoreResult,
    StoredEvent,
    Story,
)
from chronosdb.client.runtime.seams import Seams, StreamFactory
from chronosdb.client.transaction import Transaction
from chronosdb.client.worker.consumer import WorkerStuck
from chronosdb.client.worker.handler import CallReport, Job
from chronosdb.client.worker.handler_thread import interruptible, shared_threads
from chronosdb.client.worker.signals import on_signals
from chronosdb.client.worker.startup_retry import StartupRetry
from chronosdb.client.worker.supervisor import WorkerStatus
from chronosdb.client.worker.worker import Worker, add_worker_middleware
from chronosdb.common.bulk import CancelPeriod
from chronosdb.common.retention import RetentionWarning
from chronosdb.common.reuse import JobSend, check_reuse
from chronosdb.common.time_warning import ImplausibleTimeWarning
from chronosdb.wire.errors import (
    AuthError,
    ChronosError,
    Conflict,
    ConnectionLost,
    InvalidArgument,
    LeaseLost,
    NotFound,
    NotLeader,
    Overloaded,
    ProtocolError,
    Timeout,
    TlsError,
)
from chronosdb.wire.event import Event
from chronosdb.wire.messages import (
    Access,
    Attempt,
    ErasureStatus,
    ErrorTrace,
    FailedAttempt,
    GroupControls,
    GroupInfo,
    GroupMember,
    GroupMove,
    GroupOutcome,
    GroupPartition,
    GroupSummary,
    NodeStats,
    RoleInfo,
    SplitStatus,
    TopicInfo,
    TopicStats,
    UserInfo,
    Webhook,
    WebhookStatus,
    WorkerInfo,
)
from chronosdb.wire.traces import error_trace

__all__ = [
    "Access",
    "Attempt",
    "AuthAdmin",
    "AuthError",
    "BufferedPublisher",
    "CallReport",
    "CancelPeriod",
    "ChangeResult",
    "ChronosError",
    "Client",
    "Conflict",
    "ConnectionLost",
    "DeadLetter",
    "Delivery",
    "DeliveryBatch",
    "EraseResult",
    "ErasureStatus",
    "ErrorTrace",
    "Event",
    "FailedAttempt",
    "GroupControls",
    "GroupEvent",
    "GroupInfo",
    "GroupMember",
    "GroupMove",
    "GroupOutcome",
    "GroupPartition",
    "GroupSummary",
    "Guard",
    "ImplausibleTimeWarning",
    "InvalidArgument",
    "IssuedSecret",
    "IssuedToken",
    "Job",
    "JobSend",
    "LeaseLost",
    "NodeStats",
    "NotFound",
    "NotLeader",
    "Overloaded",
    "ProtocolError",
    "Publication",
    "PublishResult",
    "Reject",
    "Releases",
    "Replay",
    "ReplayedEvent",
    "RestoreResult",
    "RetentionWarning",
    "RetryLater",
    "RoleInfo",
    "Schedule",
    "ScheduleWarning",
    "Seams",
    "Sent",
    "SplitStatus",
    "StartupRetry",
    "StoredEvent",
    "Story",
    "StreamFactory",
    "Subscription",
    "Tail",
    "Timeout",
    "TlsError",
    "TopicInfo",
    "TopicStats",
    "Transaction",
    "UserInfo",
    "Webhook",
    "WebhookStatus",
    "Webhooks",
    "Worker",
    "WorkerInfo",
    "WorkerStatus",
    "WorkerStuck",
    "add_publish_hook",
    "add_worker_middleware",
    "check_reuse",
    "check_timing",
    "connect",
    "error_trace",
    "interruptible",
    "on_signals",
    "prepare_event",
    "shared_threads",
]
