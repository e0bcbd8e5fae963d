"""Messages that commit transactions."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct, field

from chronosdb.wire.limits import (
    MAX_MESSAGE_ID_BYTES,
    MAX_TRANSACTION_EFFECTS,
    MAX_TRANSACTION_TOPICS,
)
from chronosdb.wire.messages.base import (
    Answer,
    ChosenOf,
    Count,
    Millis,
    Name,
    PartitionId,
    PartitionRequest,
    Request,
    SubscriptionId,
)
from chronosdb.wire.messages.events import RequestToken
from chronosdb.wire.messages.reports import ResultJson


class TopicEffects(Struct, frozen=True, array_like=True):
    """A transaction's effects on one topic; see `chronosdb.wire.effects.Effects`.

    `has_ids` says that the application chose the id of some publish, which may therefore be dropped
    as a duplicate. `called` is empty, or has an i64 per effect: the time at which a replace or keep
    was called, or else 0. With `is_strict`, such a drop fails the transaction instead. `sends` has the
    index and the token of each effect that a typed task sends; see `LocateJob`.
    """

    topic: Name
    verbs: Annotated[bytes, Meta(min_length=1, max_length=MAX_TRANSACTION_EFFECTS)]
    batch: memoryview
    has_ids: bool = False
    called: bytes = b""
    is_strict: bool = False
    sends: Annotated[list[tuple[Count, RequestToken]], Meta(max_length=MAX_TRANSACTION_EFFECTS)] = (
        field(default_factory=list)
    )


MAX_LISTED_DROPS: Final = 32

AllEffects: TypeAlias = Annotated[list[TopicEffects], Meta(max_length=MAX_TRANSACTION_TOPICS)]


class Committed(Answer, frozen=True, array_like=True, tag=143):
    """Confirmation that a transaction is durable.

    A `duplicate` was committed by an earlier request.

    `dropped` lists the topic and id of publishes that stored nothing, because an event with that id
    has already fired or was cancelled. It has at most `MAX_LISTED_DROPS` entries.
    """

    committed_ms: Millis
    duplicate: bool
    dropped: list[tuple[str, bytes]] = field(default_factory=list)


class Commit(Request[Committed], frozen=True, array_like=True, tag=141):
    """Acknowledge deliveries of one partition and commit effects, if the leases are still held.

    `leases` holds (start, stop, attempt) triples of i64: ranges of positions, in ascending order.

    `subscription` must be None on any connection but the one that received the deliveries. The
    request then only learns whether an earlier one with the same `token` was committed.
    """

    when_busy = "follows"
    large = True

    topic: Name
    group: Name
    partition: PartitionId
    subscription: SubscriptionId | None
    since_ms: Millis
    leases: memoryview
    token: RequestToken
    effects: AllEffects
    #: Whether the jobs are about to start, and will report their ends. With None, a commit
    #: without effects, from a member that `reserves`, leaves them "unknown".
    is_early: bool | None = None
    #: The results of some of the jobs, by position.
    results: Annotated[dict[Count, ResultJson], Meta(max_length=MAX_TRANSACTION_TOPICS)] = field(
        default_factory=dict
    )


class Transact(Request[Committed], frozen=True, array_like=True, tag=142):
    """Commit effects without an input event, unless `transaction_id` has been committed before."""

    when_busy = "waits"
    effort = 20
    large = True

    transaction_id: Annotated[bytes, Meta(min_length=1, max_length=MAX_MESSAGE_ID_BYTES)]
    effects: AllEffects

    @property
    def topic(self) -> str:
        """The topic to which a busy node attributes the request: that of its first effects."""
        return self.effects[0].topic if self.effects else ""


class JobLocated(Answer, frozen=True, array_like=True, tag=18):
    """The offset of the job that a send has stored or found, or None if it has not arrived."""

    offset: Count | None


class LocateJob(PartitionRequest[JobLocated], frozen=True, array_like=True, tag=17):
    """Find the job of a token in `TopicEffects.sends`, within the dedup window."""

    when_busy = "follows"
    level = 10
    feature = "finding a job by its send"

    token: RequestToken
    partitions: ChosenOf = 0
