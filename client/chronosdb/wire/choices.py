"""The types of arguments and fields that hold one of a few words.

Type checkers see the words and catch a misspelling. At run time the types are `str`, so that a client
can decode a word that a later version adds.
"""

from typing import TYPE_CHECKING, Literal, TypeAlias

if TYPE_CHECKING:
    AckLevel: TypeAlias = Literal["leader", "quorum", "all"]
    IfPending: TypeAlias = Literal["keep"]
    Until: TypeAlias = Literal["due", "started"]
    #: The modes that a client can ask for, and those that a group can have.
    Mode: TypeAlias = Literal["ordered", "shared", "keyed", "fair"]
    GroupMode: TypeAlias = Literal[Mode, "kafka"]
    EventState: TypeAlias = Literal["pending", "fired", "cancelled"]
    #: The answer to a lookup, which is empty for an unknown id.
    FoundState: TypeAlias = Literal[EventState, ""]
    #: What has become of a fired event in one group.
    ActiveState: TypeAlias = Literal["running", "retrying"]
    OutcomeState: TypeAlias = Literal[
        ActiveState,
        "waiting",
        "acked",
        "expired",
        "withdrawn",
        "stopped",
        "dead",
        "skipped",
        "finished",
    ]
    #: What a worker can report, and what a job can be; see `statuses.py`.
    ReportedEnding: TypeAlias = Literal[
        "succeeded", "failed", "retried", "ignored", "cancelled", "terminated", "expired"
    ]
    ListedStatus: TypeAlias = Literal[ActiveState, "failed", "lost"]
    JobStatus: TypeAlias = Literal[
        ReportedEnding, ListedStatus, "waiting", "purged", "skipped", "unknown"
    ]
    #: Why a job can be released, and how any attempt can end.
    ReleaseReason: TypeAlias = Literal["interrupted", "nacked", "timed_out", "worker_lost"]
    AttemptEnding: TypeAlias = Literal[
        ReportedEnding, ReleaseReason, "started", "crashed", "unreported", "silent", "evicted"
    ]
else:
    AckLevel = Mode = GroupMode = EventState = FoundState = ActiveState = OutcomeState = str
    IfPending = Until = ReleaseReason = AttemptEnding = str
    ReportedEnding = ListedStatus = JobStatus = str
