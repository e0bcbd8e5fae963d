"""Peer messages for Kafka's producers."""

from typing import Annotated, NamedTuple, TypeAlias

from msgspec import Meta

from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC
from chronosdb.wire.messages.base import ChosenOf, Count, Message, Name, PartitionId

#: The digest of a user's name and a transactional id.
ProducerKey: TypeAlias = Annotated[bytes, Meta(min_length=16, max_length=16)]


class Item(NamedTuple):
    """Effects on one partition or, if `offset` is set, a group's position and metadata there."""

    target: m.LogName
    verbs: bytes
    batch: bytes
    offset: tuple[Name, Annotated[int, Meta(ge=-1, le=2**63 - 1)], str] | None


class Numbering(NamedTuple):
    """A batch's place in the output of its producer to one partition."""

    target: m.LogName
    sequence: Annotated[int, Meta(ge=0, lt=2**31)]
    records: Annotated[int, Meta(ge=1, lt=2**31)]
    may_start: bool


class HoldItems(m.Call[m.Done], frozen=True, array_like=True, tag=273):
    """Add records or offsets to a producer's open transaction, at its coordinator."""

    topic: Name
    partition: PartitionId
    key: ProducerKey
    producer_id: Count
    epoch: Annotated[int, Meta(ge=0, lt=2**15)]
    items: Annotated[list[Item], Meta(min_length=1)]
    numbering: Numbering | None
    #: The digest of the numbered records; see `Sequenced`.
    digest: Annotated[int, Meta(ge=0)] | None = None


class Unstable(Message, frozen=True, array_like=True, tag=275):
    """The partitions in which unfinished transactions have an offset of the group."""

    partitions: list[PartitionId]


class FindUnstable(m.Call[Unstable], frozen=True, array_like=True, tag=274):
    """Ask a coordinator which of a group's offsets in the topic `consumed` may still change."""

    topic: Name
    partition: PartitionId
    consumed: Name
    group: Name


class ItemsApplied(Message, frozen=True, array_like=True, tag=277):
    """The serial of the last item that the target has committed from this source."""

    serial: tuple[int, int, int]


class RelayItems(m.Call[ItemsApplied], frozen=True, array_like=True, tag=276):
    """Apply consecutive outbox entries of committed transactions, each with its serial."""

    topic: Name
    partition: PartitionId
    source: bytes
    items: Annotated[list[tuple[tuple[int, int, int], Item]], Meta(min_length=1)]


class RepeatsFound(Message, frozen=True, array_like=True, tag=590):
    """The rows of `FindRepeats` that a partition would not store, each with that partition."""

    #: An event has the row's id and key, so the row is a duplicate or a conflict.
    held: list[tuple[Count, PartitionId]]
    #: The id is in use for other content, under any key. Only whole rows can tell this.
    clashes: list[tuple[Count, PartitionId]]


class FindRepeats(m.Call[RepeatsFound], frozen=True, array_like=True, tag=589):
    """Look for a producer's records in partitions that the receiving node leads."""

    topic: Name
    partition_count: ChosenOf
    partitions: Annotated[list[PartitionId], Meta(max_length=MAX_PARTITIONS_PER_TOPIC)]
    batch: memoryview
    #: Whether the rows have their content, and not only their ids, keys and due times.
    is_whole: bool
