"""The kinds of problem that a cluster reports.

`chronos cluster status`, the metric `chronosdb_problem` and the alert rules all derive from this
list.
"""

from enum import Enum

from chronosdb.wire.messages import Problem

#: The severity of what status reports although it needs no operator, and fails no check.
NOTICE = "notice"
#: The kind of the notice about a node that answers pings, but gave no report in time.
NODE_SLOW = "node_slow"


class ProblemKind(Enum):
    """A kind of cluster problem, with its severity, alert delay and summary."""

    NO_MAJORITY = "critical", "1m", "A majority of the voters is unreachable."
    NO_METADATA_LEADER = "critical", "1m", "The metadata has no reachable Raft leader."
    NO_LEADER = "critical", "1m", "A partition has no serving leader."
    NO_QUORUM = "critical", "1m", "A partition has too few reachable replicas to commit."
    DISK_STALLED = "critical", "1m", "A write to a node's disk has not returned."
    PARTITION_STALLED = "critical", "1m", "A partition has work and commits nothing."
    DISK_FULL = "critical", "1m", "A node's free space is down to its disk reserve."
    CORRUPT_LOG = "critical", "5m", "A log has corruption that has not been repaired."
    QUARANTINED_RECORDS = "critical", "0m", "A node holds quarantined records."
    CERTIFICATE_INVALID = "critical", "0m", "A node's TLS certificate is expired or not yet valid."
    NODE_DOWN = "warning", "5m", "A node is unreachable or fenced."
    DISK_SLOW = "warning", "1m", "A node's disk is far slower than those of its peers."
    PATH_BROKEN = "warning", "1m", "Two running nodes cannot exchange all of their messages."
    NODE_UNSTEADY = "warning", "1m", "A node keeps failing, so its partitions stay with others."
    NODE_LATE = (
        "warning",
        "5m",
        "A node keeps delaying events. If it is busy, add workers or nodes; if not, check disks.",
    )
    UNDER_REPLICATED = "warning", "5m", "A partition has fewer in-sync replicas than configured."
    SINGLE_REPLICA = "warning", "15m", "A topic has one replica in a cluster of several nodes."
    SINGLE_POINT_OF_FAILURE = (
        "warning",
        "15m",
        "The loss of one machine or rack would stop the metadata or a partition.",
    )
    GROUP_UNSERVED = "warning", "15m", "Due events wait, and their group has no worker."
    LOG_PINNED = "warning", "15m", "A consumer group keeps a log from shrinking to its retention."
    LOOK_AHEAD_FULL = "warning", "15m", "A keyed or fair group has too many waiting events."
    DISK_FILLING = "warning", "15m", "A disk is nearly full."
    CERTIFICATE_EXPIRING = "warning", "15m", "A node's TLS certificate expires soon."
    CERTIFICATE_NOT_RELOADED = "warning", "5m", "A node's TLS files have changed but are unusable."
    WEBHOOK_STOPPED = "warning", "0m", "A webhook is blocked, or was paused by a 410 response."
    WEBHOOK_DOWN = "warning", "5m", "A webhook's endpoint is unavailable."
    WEBHOOK_FAILING = "warning", "5m", "All recent calls of a webhook have failed."
    CALENDAR_MISMATCH = "warning", "1h", "Nodes use different releases of tzdata or cronsim."

    def __init__(self, severity: str, alert_after: str, summary: str) -> None:
        self.severity = severity
        self.alert_after = alert_after
        self.summary = summary

    @property
    def code(self) -> str:
        """The name of this kind of problem, as used in messages, metric labels and the CLI."""
        return self.name.lower()

    def problem(self, message: str, *, node: str = "", topic: str = "", group: str = "") -> Problem:
        """Build a problem of this kind; `message` states the fault and its remedy."""
        return Problem(self.code, self.severity, node, topic, message, group)
