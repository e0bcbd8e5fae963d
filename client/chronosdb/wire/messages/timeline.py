"""The cluster's pending events by due time, and its recent lateness."""

from msgspec import Struct, field

from chronosdb.wire.messages.base import AdminRequest, Answer, Name


class TimeAxis(Struct, frozen=True, array_like=True):
    """`size` consecutive time buckets of `step_ms`. The first one contains the present."""

    name: str
    start_ms: int
    step_ms: int
    size: int


class TopicTimeline(Struct, frozen=True, array_like=True):
    """A topic's counts, summed over the cluster.

    Attributes:
        unknown: The number of partitions that did not report, and are missing from the counts.
        overdue_ms: How long the earliest due event has been waiting to fire.
        dead_letters: For a dead-letter topic, the letters not yet retried, redriven or purged.
        lag: The fired events that each consumer group has not finished with.
        due: The pending events in each bucket, one axis after another; empty if none is pending.
        paused: The consumer groups that are paused.
        log_bytes: The size of one replica of its logs.
    """

    name: str
    partitions: int
    unknown: int
    pending: int
    overdue_ms: int
    dead_letters: int
    lag: dict[str, int]
    due: list[int]
    paused: list[str] = field(default_factory=list)
    log_bytes: int = 0


class Activity(Struct, frozen=True, array_like=True):
    """The events published and fired in a short period, and the lateness of first deliveries.

    The percentiles are upper bounds of histogram buckets, at most an hour. They are None if nothing
    was delivered.
    """

    end_ms: int
    duration_ms: int
    published: int
    fired: int
    p50_ms: int | None
    p99_ms: int | None


class Timeline(Struct, frozen=True, array_like=True):
    """The counts as of `now_ms`. `activity` covers only periods in which it was being polled."""

    now_ms: int
    axes: list[TimeAxis]
    topics: list[TopicTimeline]
    activity: list[Activity]


class TimelineReply(Answer, frozen=True, array_like=True, tag=191):
    """The response to `ReadTimeline`."""

    large = True

    timeline: Timeline


class ReadTimeline(AdminRequest[TimelineReply], frozen=True, array_like=True, tag=190):
    """Request the timeline of one topic, or of all. Any node accepts the request."""

    topic: Name | None
