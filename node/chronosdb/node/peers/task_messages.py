"""Peer messages with which the HTTP API awaits and learns the ends of jobs."""

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta, Struct, field

from chronosdb.node.peers.stateless_messages import MAX_WAIT_MS
from chronosdb.wire import messages as m
from chronosdb.wire.choices import JobStatus
from chronosdb.wire.messages.base import Count, Message, Millis, Name, PartitionId
from chronosdb.wire.messages.stories import RawId

MAX_RESULTS: Final = 2048
MAX_TALLY_EVENTS: Final = 100_000


class Results(Message, frozen=True, array_like=True, tag=876):
    """For each position, a word that only nodes of level 9 read, and the start of the reason for its last failure."""

    rows: list[tuple[str, str]]
    #: The status of each.
    statuses: list[JobStatus]
    #: The cause of each one's last failure, or "".
    causes: list[str]


class ReadResults(m.Call[Results], frozen=True, array_like=True, tag=875):
    """Ask what has become of some fired events."""

    topic: Name
    partition: PartitionId
    positions: Annotated[list[Count], Meta(max_length=MAX_RESULTS)]


class Stretch(Message, frozen=True, array_like=True, tag=883):
    """Some positions that begin and end with a job that may have failed.

    If there is none, they are empty, and lie where the search has stopped.
    """

    start: Count
    stop: Count


class FindFailures(m.Call[Stretch], frozen=True, array_like=True, tag=882):
    """Find the first or the last failed, terminated or lost jobs of any group in a range."""

    topic: Name
    partition: PartitionId
    start: Count
    stop: Count
    newest_first: bool


class FailedJob(Struct, frozen=True, array_like=True):
    """A job in one group, with the id and the attempts of its dead letter if that names it."""

    offset: Count
    message_id: bytes
    group: str
    letter_id: bytes = b""
    attempts: Count = 0


#: "passed" if a job has had such a change already, or has not failed after all. "unfit" if it is
#: gone, or cannot be changed in its place; "unnamed" if no event has its id either.
#: "superseded" if its id was sent again. Only the rerun of a typed task's job gets those two.
Resolution: TypeAlias = Literal["done", "passed", "unfit", "unnamed", "superseded"]
#: "repeated" is "redriven" for the jobs that 0.12.0 has run again over HTTP. The others are "unfit".
ResolveAction: TypeAlias = Literal["rerun", "purged", "redriven", "repeated"]


class JobsResolved(Message, frozen=True, array_like=True, tag=931):
    """What a `ResolveJobs` has done with each job."""

    resolutions: list[Resolution]


class ResolveJobs(m.Call[JobsResolved], frozen=True, array_like=True, tag=930):
    """Run failed jobs again, or note that their dead letters were purged or redriven."""

    large = True
    level = 10
    feature = "running a job again in its place"

    topic: Name
    partition: PartitionId
    action: ResolveAction
    jobs: Annotated[list[FailedJob], Meta(max_length=MAX_RESULTS)]
    dry_run: bool = False


class RerunJob(m.Call[m.Done], frozen=True, array_like=True, tag=932):
    """Run an event again where it has failed. The node that is asked does that, and never sends this."""

    topic: Name
    partition: PartitionId
    offset: Count
    message_id: RawId
    group: Name | None


class Tally(Struct, array_like=True):
    """The fired events of one name by their status, and the attempts whose duration is known."""

    #: Only nodes of feature level 9 read this coarser form of `statuses`.
    outcomes: dict[str, Count] = field(default_factory=dict)
    timed: Count = 0
    total_ms: Count = 0
    max_ms: Count = 0
    statuses: dict[JobStatus, Count] = field(default_factory=dict)
    #: When the last of them has failed or was lost, or 0.
    failed_ms: Millis = 0
    #: Nor do they count the durations by their value, rounded up by at most an eighth.
    durations: dict[Count, Count] = field(default_factory=dict)
    #: Or the first attempts, and for how long these had been due in all.
    started: Count = 0
    waited_ms: Count = 0

    @property
    def p95_ms(self) -> int | None:
        """The duration that 95 % of the attempts have kept to, if that is known."""
        left = sum(self.durations.values()) // 20
        for duration_ms, count in sorted(self.durations.items(), reverse=True):
            if (left := left - count) < 0:
                return min(duration_ms, self.max_ms)
        return None

    def add_duration(self, duration_ms: int) -> None:
        """Count an attempt's duration."""
        self.timed += 1
        self.total_ms += duration_ms
        self.max_ms = max(self.max_ms, duration_ms)
        bound_ms = duration_ms + -duration_ms % (1 << max(0, duration_ms.bit_length() - 4))
        self.durations[bound_ms] = self.durations.get(bound_ms, 0) + 1

    def add(self, other: Tally) -> None:
        """Include another tally in this one."""
        for status, count in other.statuses.items():
            self.statuses[status] = self.statuses.get(status, 0) + count
        for duration_ms, count in other.durations.items():
            self.durations[duration_ms] = self.durations.get(duration_ms, 0) + count
        self.started += other.started
        self.waited_ms += other.waited_ms
        self.failed_ms = max(self.failed_ms, other.failed_ms)
        self.timed += other.timed
        self.total_ms += other.total_ms
        self.max_ms = max(self.max_ms, other.max_ms)


class Tallies(Message, frozen=True, array_like=True, tag=878):
    """The tallies by name, which is "" for events without one.

    `cut_ms` is the first event's fire time, if older ones of the period are left out.
    """

    cut_ms: Millis | None
    by_task: dict[str, Tally] = field(default_factory=dict)
    #: The events that are not counted, because there were too many names.
    uncounted: Count = 0
    #: Those that are not counted because they are deep in a backlog.
    backlog: Count = 0


class TallyTasks(m.Call[Tallies], frozen=True, array_like=True, tag=877):
    """Tally the events that have fired since a time, but only `limit` up to where groups are.

    With `dry_run`, only find `cut_ms`.
    """

    topic: Name
    partition: PartitionId
    since_ms: Millis
    limit: Annotated[int, Meta(ge=1, le=MAX_TALLY_EVENTS)]
    dry_run: bool


class WatchEnd(m.Call[m.Done], frozen=True, array_like=True, tag=880):
    """Have a leader send `NoteEnd` to `node` if a story ends within `wait_ms`, or if it stops."""

    topic: Name
    partition: PartitionId
    offset: Count
    message_id: RawId
    group: Name | None
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)]
    node: str = ""
    number: Count = 0

    @property
    def story(self) -> m.GetStory:
        """The request for that story."""
        return m.GetStory(
            0, self.topic, self.partition, self.message_id, 0, self.offset, self.group
        )


class NoteEnd(Message, frozen=True, array_like=True, tag=881):
    """Tell a node to read the story of its `WatchEnd` again. Response: `Done`."""

    topic: Name
    partition: PartitionId
    number: Count
