"""Requests and responses that nodes exchange on behalf of clients.

As in `chronosdb.wire.messages`, a message is a msgpack array that starts with its tag. No tag
is used in both. Only the types in `PeerRequest` and `PeerResponse` are accepted.
"""

import operator
from functools import reduce
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias, get_args

import msgspec
from msgspec import Meta, Struct

from chronosdb.node.peers.former_messages import ChangeAt, RescheduleByTask, RescheduleWhere
from chronosdb.node.peers.kafka_messages import (
    FindRepeats,
    FindUnstable,
    HoldItems,
    RelayItems,
    RepeatsFound,
)
from chronosdb.node.peers.split_messages import (
    AskLoans,
    EraseLoans,
    PassAck,
    SplitSurvey,
    StopLoans,
    SurveySplit,
)
from chronosdb.node.peers.stateless_messages import (
    RescheduleEvents,
    StatelessRequest,
    StatelessResponse,
)
from chronosdb.node.peers.task_messages import (
    FindFailures,
    NoteEnd,
    ReadResults,
    ResolveJobs,
    TallyTasks,
    WatchEnd,
)
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.limits import MAX_PAGE_ROWS, MAX_PARTITIONS_PER_TOPIC, MAX_TIME_MS
from chronosdb.wire.messages import Message, Millis, Name, PartitionId
from chronosdb.wire.messages.base import ChosenOf, Count
from chronosdb.wire.messages.dead_letters import LetterIds
from chronosdb.wire.messages.events import Acks, RequestToken
from chronosdb.wire.messages.transactions import AllEffects
from chronosdb.wire.unreadable import UNREADABLE

#: Identifies one group change, from lock to unlock. Starts with a node name.
LockId: TypeAlias = Annotated[str, Meta(min_length=1, max_length=300)]
Partitions: TypeAlias = Annotated[list[PartitionId], Meta(max_length=MAX_PARTITIONS_PER_TOPIC)]
GroupStart: TypeAlias = Annotated[str, Meta(pattern=r"^(earliest|latest)\Z")] | Millis
Limit: TypeAlias = Annotated[int, Meta(ge=1, le=60_000)]


class PublishOccurrence(m.Call[m.Done], frozen=True, array_like=True, tag=200):
    """Publish events of schedules. Only the Raft leader sends it."""

    topic: Name
    partition: PartitionId
    batch: memoryview


class ListGroupParts(Message, frozen=True, array_like=True, tag=201):
    """Request a node's members and lag for each consumer group of a topic.

    Response: `GroupParts`.
    """

    topic: Name


class GroupPart(Struct, frozen=True, array_like=True):
    """A group's members on one node, and its lag in the partitions that the node leads."""

    name: str
    members: list[str]
    lag: int
    leased: int
    retrying: int


class GroupParts(Message, frozen=True, array_like=True, tag=202):
    """A node's report on a topic: the partitions it leads, and each group's members and lag."""

    partitions: list[int]
    groups: list[GroupPart]
    #: Whether committed transactions still wait there for other topics.
    relaying: bool = False


class LockGroup(Message, frozen=True, array_like=True, tag=203):
    """Stop consumers from joining a group for `for_ms`. Needs `force` if the group has members."""

    topic: Name
    group: Name
    lock_id: LockId
    for_ms: Limit
    force: bool


class GroupLocked(Message, frozen=True, array_like=True, tag=204):
    """The response to a request to lock a consumer group against joins.

    It lists the group's members on the responding node. A non-empty list means that the lock was
    refused, unless the request set `force`.
    """

    members: list[str]


class UnlockGroup(Message, frozen=True, array_like=True, tag=205):
    """Let consumers join a group again after it was locked for a change. Response: `Done`."""

    topic: Name
    group: Name
    lock_id: LockId


class ResetCursors(Message, frozen=True, array_like=True, tag=206):
    """Move a consumer group's cursors in the listed partitions that the receiving node leads.

    The group must be locked against joins first, except for a dry run. Response: `GroupMoved`.
    """

    topic: Name
    group: Name
    lock_id: LockId
    partitions: Partitions
    to: GroupStart
    dry_run: bool


class EndGroup(Message, frozen=True, array_like=True, tag=207):
    """A request to delete a consumer group from partitions that the receiving node leads.

    The group must first be locked so that no consumer can join.
    """

    topic: Name
    group: Name
    lock_id: LockId
    partitions: Partitions


class GroupEnded(Message, frozen=True, array_like=True, tag=208):
    """The partitions from which the group has been durably deleted."""

    partitions: list[int]


class ForwardPublish(m.Call[m.Published], frozen=True, array_like=True, tag=209):
    """Forward a client's validated events to their partition's leader.

    Unlike this, a `Publish` between nodes ignores `acks` and returns no offsets.
    """

    topic: Name
    partition: PartitionId
    batch: memoryview
    acks: Acks | None
    partitions: ChosenOf


class ReadNode(Message, frozen=True, array_like=True, tag=220):
    """Request a node's local status, including replica lag for `topic` if given."""

    topic: Name | None


class HeartbeatStatus(Struct, frozen=True, array_like=True):
    """The age of a node's last heartbeat and its clock skew, as seen by the controller."""

    node: str
    silent_ms: int
    ahead_ms: int | None


class Lag(Struct, frozen=True, array_like=True):
    """The number of log bytes by which a replica trails its leader."""

    partition: int
    node: str
    nbytes: int


class NodeReading(Message, frozen=True, array_like=True, tag=221):
    """A node's report of its own status. Only the Raft leader's includes all nodes' heartbeats."""

    version: str
    heard: list[HeartbeatStatus]
    lags: list[Lag]
    #: The problems that only this node can see.
    problems: tuple[m.Problem, ...] = ()
    #: (topic id, partition) pairs that the node should lead but does not serve.
    unserved: tuple[tuple[int, int], ...] = ()
    calendar: str = ""
    #: The free space on the data volume, and the size of the node's logs.
    disk_bytes: tuple[int, int] | None = None
    busy: float | None = None


class RetryLetters(m.Call[m.DeadLettersRetried], frozen=True, array_like=True, tag=230):
    """Retry up to `limit` dead letters in the first page of the [start, stop) range `positions`.

    Without `positions`, only report the range of the partition's open letters.
    """

    topic: Name
    partition: PartitionId
    positions: tuple[Count, Count] | None = None
    ids: LetterIds | None = None
    group: Name | None = None
    limit: Count = 0


class ListLastLetters(m.Call[m.DeadLettersPage], frozen=True, array_like=True, tag=392):
    """Request the last dead letters below position `before`. The page's `next` is the next bound."""

    topic: Name
    partition: PartitionId
    before: Count | None
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS)]


class ForwardTransact(m.Call[m.Committed], frozen=True, array_like=True, tag=235):
    """Forward an authorized `Transact` to the partition that logs it."""

    topic: Name
    partition: PartitionId
    token: RequestToken
    effects: AllEffects


class EffectsApplied(Message, frozen=True, array_like=True, tag=237):
    """The serial of the last entry that the target has committed from this source."""

    serial: tuple[int, int, int]


class RelayEffects(m.Call[EffectsApplied], frozen=True, array_like=True, tag=236):
    """Apply consecutive outbox entries, each a serial, verbs and a batch."""

    source: bytes
    target: m.LogName
    entries: list[tuple[tuple[int, int, int], bytes, bytes]]

    @property
    def topic(self) -> str:
        return self.target.topic

    @property
    def partition(self) -> int:
        return self.target.partition


class EventsFound(Message, frozen=True, array_like=True, tag=239):
    """The (row, partition) of each event that `FindEvents` found."""

    places: list[tuple[Count, PartitionId]]
    #: The rows whose event has ended, and would make a publish of the row store nothing.
    ended: list[Count] = msgspec.field(default_factory=list)
    #: The rows whose id is pending under another key, so that a replacement would be refused.
    taken: list[Count] = msgspec.field(default_factory=list)


class FindEvents(m.Call[EventsFound], frozen=True, array_like=True, tag=238):
    """Look for the ids and keys of a batch in partitions that the receiving node leads.

    Each row is looked for only in its home partition if `at_home`, and otherwise only elsewhere.
    """

    topic: Name
    partition_count: ChosenOf
    partitions: Partitions
    batch: memoryview
    at_home: bool
    #: Whether the rows have their content, which `ended` then compares.
    is_whole: bool = False


class GetKafkaAddress(Message, frozen=True, array_like=True, tag=260):
    """Ask a node where Kafka clients reach it. Response: `KafkaAddress`."""


class KafkaAddress(Message, frozen=True, array_like=True, tag=261):
    """A node's advertised Kafka host and port, or None if it has no Kafka listener."""

    address: (
        tuple[Annotated[str, Meta(max_length=255)], Annotated[int, Meta(ge=0, le=65535)]] | None
    )


class ReportWebhooks(Message, frozen=True, array_like=True, tag=440):
    """Request the status of the webhooks that a node sends. Response: `WebhookReport`."""

    #: The topic and group of the only one that is needed.
    only: tuple[Name, Name] | None = None


class WebhookReport(Message, frozen=True, array_like=True, tag=441):
    """The topic, group and status of each webhook that a node sends."""

    statuses: list[tuple[Name, Name, m.WebhookStatus]]


class ReportTimeline(Message, frozen=True, array_like=True, tag=250):
    """Request a node's part of the timeline at the sender's time. Response: `TimelineReport`."""

    now_ms: Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]


class TimelineReport(Message, frozen=True, array_like=True, tag=251):
    """The counts of the partitions that a node leads."""

    topics: list[m.TopicTimeline]
    #: By topic, since the node started: events published, events fired, the lateness histogram.
    totals: dict[str, list[int]]


class ReportHistory(Message, frozen=True, array_like=True, tag=390):
    """Request a node's last hour for the topics with these ids, or all. Response: `HistoryReport`."""

    topics: list[Count] | None


class HistoryReport(Message, frozen=True, array_like=True, tag=391):
    """A node's counts by the end of their period, and the time from which they are complete."""

    since_ms: int
    periods: dict[int, list[int]]


OFFSET_METADATA_CHARS_MAX: Final = 4096


class Offset(Struct, frozen=True, array_like=True):
    """A Kafka group's next position in a partition, or -1 for none, with the client's own text."""

    position: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1
    metadata: Annotated[str, Meta(max_length=OFFSET_METADATA_CHARS_MAX)] = ""


Offsets: TypeAlias = dict[PartitionId, Offset]


class WriteOffsets(Message, frozen=True, array_like=True, tag=270):
    """Store a Kafka group's offsets. Only its coordinator sends this. Response: `OffsetsReply`."""

    topic: Name
    group: Name
    offsets: Offsets


class ReadOffsets(Message, frozen=True, array_like=True, tag=271):
    """Request a Kafka group's offsets. Response: `OffsetsReply`."""

    topic: Name
    group: Name
    partitions: Partitions


class OfferKafkaGroup(Message, frozen=True, array_like=True, tag=278):
    """Pass a group to its next coordinator. Response: `Done`."""

    group: Name
    #: See `Membership.hand_over`.
    membership: bytes


class OffsetsReply(Message, frozen=True, array_like=True, tag=272):
    """The committed offsets in those requested partitions that the responding node leads."""

    offsets: Offsets


class ScheduleCaller(Struct, frozen=True, array_like=True):
    """A user, and the schedule's topic for which it was authorized (None: no such schedule)."""

    user: Name
    topic: Name | None


class ChangeScheduleAs(Message, frozen=True, array_like=True, tag=280):
    """Forward a user's change of a schedule to the Raft leader. Response: as for `change`."""

    caller: ScheduleCaller
    change: m.PutSchedule | m.PauseSchedule | m.DeleteSchedule | m.TriggerSchedule


class RunsChecked(Message, frozen=True, array_like=True, tag=291):
    """Why each of the events is unfinished, by id. Finished and unknown events are left out."""

    unfinished: dict[str, str]
    #: By id, the group that it waits for, if any.
    groups: dict[str, str] = msgspec.field(default_factory=dict)


class CheckRuns(m.Call[RunsChecked], frozen=True, array_like=True, tag=290):
    """Ask which events of schedules are unfinished."""

    topic: Name
    partition: PartitionId
    ids: Annotated[list[str], Meta(max_length=1024)]


class LetterFound(Message, frozen=True, array_like=True, tag=342):
    """A dead letter's state, if it is stored, and the id of the copy that a retry may make of it."""

    state: str | None
    retry_id: bytes = b""
    #: Its partition and position.
    place: tuple[PartitionId, Count] | None = None
    #: The attempt that has made it. A full disk keeps that from the job's own story.
    attempts: Count = 0


class FindLetter(m.Call[LetterFound], frozen=True, array_like=True, tag=341):
    """Ask a partition of a dead-letter topic what became of a letter."""

    topic: Name
    partition: PartitionId
    letter_id: bytes


class KeyErased(Message, frozen=True, array_like=True, tag=455):
    """The events that an `EraseKey` erased, those that were pending, and the offset to go on at."""

    events: Count
    pending: Count
    next: Count | None


class EraseKey(m.Call[KeyErased], frozen=True, array_like=True, tag=454):
    """Erase a page of a key's events in one partition, from `offset` on."""

    topic: Name
    partition: PartitionId
    key: m.Key
    offset: Count
    dry_run: bool
    #: With a token, the response counts all pages so far that had it.
    token: bytes = b""


class EraseCopies(m.Call[m.Done], frozen=True, array_like=True, tag=456):
    """Erase a key's effects from the transactions that a partition has relayed, or will."""

    topic: Name
    partition: PartitionId
    digest: Annotated[bytes, Meta(min_length=16, max_length=16)]
    #: The topics for which effects that still wait are erased too.
    waiting_for: list[Name] = msgspec.field(default_factory=list)


class SourcesFound(Message, frozen=True, array_like=True, tag=462):
    """The topic and number of each partition found."""

    partitions: list[tuple[Name, PartitionId]]


class FindSources(m.Call[SourcesFound], frozen=True, array_like=True, tag=461):
    """Ask a node which of the partitions that it leads hold effects that wait for these topics."""

    topics: list[Name]


class ErasuresLocated(Message, frozen=True, array_like=True, tag=458):
    """The LSN that replicas must have cleared, and the topic id and number of each source."""

    end_lsn: Count
    sources: list[tuple[Count, PartitionId]]


class LocateErasures(m.Call[ErasuresLocated], frozen=True, array_like=True, tag=457):
    """Ask a partition for its last erasure, and for the partitions that relayed effects to it."""

    topic: Name
    partition: PartitionId


class ReportRemoval(Message, frozen=True, array_like=True, tag=459):
    """Ask a node how far its replicas of these partitions have removed erased bytes."""

    partitions: list[tuple[Name, PartitionId]]


class Removal(Message, frozen=True, array_like=True, tag=460):
    """For each replica, the LSN up to which its erasures are finished.

    It is 0 while the node deletes the replica, and otherwise None if the replica is not open.
    """

    lsns: list[Count | None]


class BeginGroup(Message, frozen=True, array_like=True, tag=370):
    """Create a group where it is missing, in the partitions that the receiving node leads."""

    topic: Name
    group: Name
    mode: Name
    start: GroupStart


class GroupBegun(Message, frozen=True, array_like=True, tag=371):
    """The partitions that durably have the group."""

    partitions: list[int]


class QuotaGranted(Message, frozen=True, array_like=True, tag=373):
    """A node's share of a group's limits; see `chronosdb.sched.Share`."""

    slots: Count
    tokens: Count
    renew_ms: Limit
    spare: Count
    #: The sum of the topic's epochs, if the leaders at those epochs count all leases; otherwise 0.
    counted_epochs: Count = 0


class AskQuota(m.Call[QuotaGranted], frozen=True, array_like=True, tag=372):
    """Give up a share of a group's limits, and ask for a new one; see `chronosdb.sched.Demand`."""

    topic: Name
    group: Name
    node: Name
    number: Count
    leased: Count
    wanted: Count
    unused: Count
    #: The node's `chronosdb.sched.Census`.
    epochs: Count = 0
    is_complete: bool = False

    @property
    def partition(self) -> int:
        return 0


#: The requests that are sent to a partition's leader. They declare their responses.
_ROUTED: Final = (
    *(kind for kind in get_args(m.ClientMessage) if issubclass(kind, m.PartitionRequest)),
    AskLoans,
    AskQuota,
    ChangeAt,
    CheckRuns,
    EraseKey,
    EraseCopies,
    EraseLoans,
    StopLoans,
    LocateErasures,
    FindLetter,
    FindUnstable,
    HoldItems,
    RelayItems,
    ListLastLetters,
    PassAck,
    PublishOccurrence,
    ForwardPublish,
    ForwardTransact,
    RelayEffects,
    RetryLetters,
    RescheduleEvents,
    RescheduleWhere,
    RescheduleByTask,
    ReadResults,
    TallyTasks,
    WatchEnd,
    FindFailures,
    ResolveJobs,
)
#: The other requests, which are sent to a node by name, and their responses.
_NodeRequest: TypeAlias = (
    m.DescribeGroup
    | m.DescribeTopic
    | m.EvictMember
    | m.PutSchedule
    | m.PauseSchedule
    | m.DeleteSchedule
    | m.TriggerSchedule
    | ChangeScheduleAs
    | ListGroupParts
    | LockGroup
    | UnlockGroup
    | ResetCursors
    | EndGroup
    | BeginGroup
    | ReportRemoval
    | FindSources
    | FindEvents
    | m.LocateKey
    | FindRepeats
    | ReadNode
    | ReportTimeline
    | ReportHistory
    | GetKafkaAddress
    | ReportWebhooks
    | StatelessRequest
    | WriteOffsets
    | ReadOffsets
    | OfferKafkaGroup
    | NoteEnd
    | SurveySplit
)
_NodeResponse: TypeAlias = (
    m.Done
    | m.Failed
    | m.GroupReply
    | m.GroupMoved
    | m.ScheduleReply
    | m.Triggered
    | GroupParts
    | GroupLocked
    | GroupEnded
    | GroupBegun
    | Removal
    | SourcesFound
    | EventsFound
    | m.KeyLocated
    | RepeatsFound
    | NodeReading
    | StatelessResponse
    | OffsetsReply
    | TimelineReport
    | HistoryReport
    | KafkaAddress
    | WebhookReport
    | SplitSurvey
)
if TYPE_CHECKING:
    PeerRequest: TypeAlias = Message
    PeerResponse: TypeAlias = Message
else:
    PeerRequest = reduce(operator.or_, _ROUTED, _NodeRequest)
    PeerResponse = reduce(operator.or_, (kind.response for kind in _ROUTED), _NodeResponse)

#: The request number of a client message used within the cluster. RPCs have their own ids.
NO_REQUEST: Final = 0


class RequestEnvelope(Struct, frozen=True, array_like=True):
    """A request, and the time for which its sender waits for the response."""

    within_ms: Limit
    message: PeerRequest


encode = msgspec.msgpack.Encoder().encode
_request_decoder = msgspec.msgpack.Decoder(RequestEnvelope)
_response_decoder: Final[msgspec.msgpack.Decoder[m.Message]] = msgspec.msgpack.Decoder(PeerResponse)


def decode_request(node: str, body: bytes) -> RequestEnvelope:
    """Decode a peer's request. Raises ProtocolError if it is malformed."""
    return _decoded(_request_decoder, node, body)


def decode_response(node: str, body: bytes) -> m.Message:
    """Decode a peer's response. Raises ProtocolError if it is malformed."""
    return _decoded(_response_decoder, node, body)


def _decoded[T](decoder: msgspec.msgpack.Decoder[T], node: str, body: bytes) -> T:
    try:
        return decoder.decode(body)
    except UNREADABLE as error:
        raise ProtocolError(f"cannot decode a message from node {node}: {error}") from None
