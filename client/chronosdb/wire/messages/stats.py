"""Node and topic statistics."""

from msgspec import Struct

from chronosdb.wire.messages.base import AdminRequest, Answer


class TopicStats(Struct, frozen=True, array_like=True):
    """Statistics of a topic, summed over its partitions on one node.

    `published`, `fired` (came due), `delivered` and `settled` (finished by a consumer group) count
    events since the node started.

    Attributes:
        overdue_ms: How long the earliest due event has been waiting to fire.
        lag: The number of fired events that the slowest group has not finished with.
        lateness: A histogram of how late first deliveries were. The buckets are those of
            `NodeStats.lateness_bounds_ms`, plus an overflow bucket.
        upcoming: The pending events due in each of the next 60 minutes. The list ends early
            at a minute that has too many to count.
    """

    name: str
    partitions: int
    published: int
    fired: int
    delivered: int
    settled: int
    pending: int
    overdue_ms: int
    lag: int
    leased: int
    log_bytes: int
    lateness: list[int]
    upcoming: list[int]


class NodeStats(Struct, frozen=True, array_like=True):
    """Statistics of a node. `log_bytes` covers all partitions; `free_bytes` is usable space."""

    node_id: str
    cluster_id: str
    version: str
    started_ms: int
    now_ms: int
    connections: int
    inflight_bytes: int
    log_bytes: int
    free_bytes: int
    lateness_bounds_ms: list[int]
    topics: list[TopicStats]
    #: The share of the last ten seconds in which the event loop was busy; None if unknown.
    busy: float | None = None


class StatsReply(Answer, frozen=True, array_like=True, tag=71):
    """The response to `Stats`."""

    large = True

    node: NodeStats


class Stats(AdminRequest[StatsReply], frozen=True, array_like=True, tag=70):
    """Request the node's statistics."""
