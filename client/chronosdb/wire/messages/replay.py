"""Messages that stream a partition's stored events without affecting any group.

    client                          node
    Replay ─────────────────────▶
           ◀─────────────────────  ReplayOpened (or Failed)
           ◀─────────────────────  Replayed …        as long as there is credit, in bytes
    ReplayCredit ───────────────▶
           ◀─────────────────────  ReplayEnd         end of the stream, or an error
    ReplayEnd ──────────────────▶                    closes the stream early; no response

The client chooses stream numbers and never reuses one on a connection.
"""

from typing import Annotated, Any, Final, Literal, TypeAlias

from msgspec import Meta, Struct, field

from chronosdb.wire.limits import MAX_REPLAY_BYTES
from chronosdb.wire.messages.base import (
    Answer,
    Count,
    Key,
    Message,
    Millis,
    Name,
    PartitionId,
    PartitionRequest,
    Request,
)

StreamId: TypeAlias = Annotated[int, Meta(ge=0, lt=2**32)]
#: Bytes of event batches.
ReplayBytes: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_REPLAY_BYTES)]
ReplayBy: TypeAlias = Literal["offset", "published", "fired", "scheduled", "cancelled"]

#: The `ReplayPlace.until` of a stream that follows new commits.
NO_CUT: Final = -1
#: The meaning of each value in `Replayed.states`.
REPLAYED_STATES: Final = ("unknown", "pending", "fired", "cancelled")


class ReplayPlace(Struct, frozen=True, array_like=True):
    """A stable resume point between two events in the replay of one partition.

    The meaning of the fields depends on the replay's sort order, `by`:

    by                     `at`                          `offset`    `until`
    "offset", "published"  next event's offset           0           an offset
    "fired"                next event's position         0           a position
    "scheduled"            previous event's schedule_ts  its offset  a location in the log
    "cancelled"            previous event's cancel time  its mark    a location in the log

    A position is an event's sequence number in firing order. `until` is the committed end of the
    partition when the replay began, or NO_CUT if no end is fixed. `topic` is an id that tells a
    recreated topic from a deleted one with the same name. It is 0 if unknown.
    """

    until: Millis
    at: Millis
    offset: Millis
    topic: Millis = 0

    def in_any_topic(self) -> ReplayPlace:
        """Return this place without its topic's id, which a split changes."""
        return ReplayPlace(self.until, self.at, self.offset)


class ReplayOpened(Answer, frozen=True, array_like=True, tag=41):
    """Confirmation that a replay stream is open.

    `place` says where the stream starts. A client can resume from there after a disconnect.
    """

    place: ReplayPlace


class Replay(Request[ReplayOpened], frozen=True, array_like=True, tag=40):
    """Open a stream of the stored events in [start, end). None leaves a bound open.

    The bounds are epoch ms, or offsets when the stream is sorted by offset. `credit` is the number
    of batch bytes that the client can buffer.

    To resume an earlier stream, set `place` to where it stopped. The lower bound still applies. If
    the earlier stream had a fixed end, the new one ends there too.
    """

    when_busy = "follows"

    stream: StreamId
    topic: Name
    partition: PartitionId
    by: ReplayBy
    start: Millis | None
    end: Millis | None
    key: Key | None
    follow: bool
    place: ReplayPlace | None
    credit: ReplayBytes

    @staticmethod
    def without_stream(
        topic: str,
        partition: int,
        by: ReplayBy,
        *,
        start: int | None,
        end: int | None,
        place: ReplayPlace | None,
        credit: int = 0,
    ) -> Replay:
        """Return a request that a node makes itself, to locate a replay or to read one page."""
        return Replay(
            0,
            0,
            topic,
            partition,
            by,
            start,
            end,
            key=None,
            follow=False,
            place=place,
            credit=credit,
        )


class Replayed(Message, frozen=True, array_like=True, tag=42):
    """A batch of replayed events. Its size in bytes counts against the flow-control credit.

    `offsets` and `published` (epoch ms) hold one i64 per event. A replay in firing order also fills
    `positions` (sequence numbers in that order) and `fired` (epoch ms). A replay by "cancelled" fills
    them with each cancellation's mark, which only orders it, and its time.

    `batch` has a rescheduled event's new due time unless the order is "offset" or "published". In
    those, `due` holds each event's latest due time (i64), or is empty if none differs.
    `states` holds one index into `REPLAYED_STATES` per event.
    """

    large = True

    stream: StreamId
    offsets: memoryview
    published: memoryview
    positions: memoryview
    fired: memoryview
    batch: memoryview
    states: bytes = b""
    due: bytes = b""


class ReplayCredit(Message, frozen=True, array_like=True, tag=43):
    """Allow the node to send `credit` more bytes on a replay stream. There is no response."""

    when_busy = "follows"
    sender = "client"

    stream: StreamId
    credit: ReplayBytes


class ReplayEnd(Message, frozen=True, array_like=True, tag=44):
    """The end of a replay stream, sent by either side. A non-empty `code` reports an error."""

    when_busy = "follows"
    sender = "both"

    stream: StreamId
    code: str = ""
    message: str = ""
    retryable: bool = False
    details: dict[str, Any] = field(default_factory=dict)


class CommittedRange(Struct, frozen=True, array_like=True):
    """The LSN range of the committed records that a partition's leader stores, and its epoch."""

    start_lsn: Count
    end_lsn: Count
    epoch: Count


class ReplayLocated(Answer, frozen=True, array_like=True, tag=193):
    """The bounds of a replay, and the client addresses of the in-sync followers, shuffled."""

    place: ReplayPlace
    committed: CommittedRange
    followers: list[str]


class LocateReplay(PartitionRequest[ReplayLocated], frozen=True, array_like=True, tag=192):
    """Ask a partition's leader where a replay starts and ends, and which followers can serve it.

    The fields have the same meaning as in `Replay`. No stream is opened.
    """

    when_busy = "follows"

    by: ReplayBy
    start: Millis | None
    place: ReplayPlace | None


class FollowerReplay(Replay, frozen=True, array_like=True, tag=194):
    """Open a replay stream on a follower, with `place` and `committed` from `ReplayLocated`.

    The follower sends nothing until it has applied the leader's committed records. `follow` must be
    false. After any error, resume on another replica: only the leader's errors are final.
    """

    committed: CommittedRange
