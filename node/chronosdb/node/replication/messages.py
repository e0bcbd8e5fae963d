"""Bodies of the replication RPCs (see node/PEERS.md).

One request covers many partitions. Its response has one result per item, in the same order.
"""

from enum import IntEnum
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from chronosdb.wire.unreadable import UNREADABLE

#: Partitions in one `begin` or `append`.
ITEMS_MAX: Final = 64
#: Partitions in one `fence`.
FENCES_MAX: Final = 4096
#: The newest epochs of a log suffice to find where it diverges from the leader's.
EPOCH_STARTS_MAX: Final = 256

_Number: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Epoch: TypeAlias = Annotated[int, Meta(ge=0, le=2**32 - 1)]
#: (epoch, lsn of its first record in this log).
_EpochStart: TypeAlias = tuple[_Epoch, _Number]


class BadMessage(Exception):
    """A peer sent a message that cannot be decoded."""


class Status(IntEnum):
    """A follower's result code for one partition in a replication request."""

    OK = 0
    #: The leader must start a new session.
    AGAIN = 1
    #: The follower knows of a newer epoch.
    STALE = 2
    #: The follower's disk is full.
    FULL = 3
    #: The node has no open replica of the partition.
    ABSENT = 4


class Trust(IntEnum):
    """How far an election can rely on a replica to hold everything that it acknowledged."""

    WITNESS = 0
    #: It may have been rolled back. It counts only if every in-sync replica responds.
    UNVERIFIED = 1
    #: It is known to have lost records, and never counts.
    INCOMPLETE = 2


class BeginItem(Struct, frozen=True, array_like=True):
    """A leader's request to start a replication session for one partition."""

    topic_id: _Number
    partition: _Number
    epoch: _Epoch
    #: The partition's metadata version. A follower with an older one may still have to drop its
    #: replica.
    version: _Number = 0


class BeginResult(Struct, frozen=True, array_like=True):
    """A follower's LSN range and epoch history, sent when a replication session starts."""

    status: Status
    #: The newest epoch that the follower knows of.
    epoch: _Epoch
    #: Repeated in every append, so that delayed appends of older sessions are rejected.
    session: _Number = 0
    start_lsn: _Number = 0
    end_lsn: _Number = 0
    epoch_starts: Annotated[list[_EpochStart], Meta(max_length=EPOCH_STARTS_MAX)] = []
    #: Each epoch's fingerprint, which tells two uses of the same epoch number apart.
    fingerprints: Annotated[dict[_Epoch, _Number], Meta(max_length=EPOCH_STARTS_MAX)] = {}


class PlainPoint(Struct, frozen=True, array_like=True):
    """A location in a log, in the form sent to peers.

    It holds the LSN, the event offset, the number of events fired so far, and a timestamp.
    """

    lsn: _Number
    offset: _Number
    position: _Number
    ts_ms: int


class AppendItem(Struct, frozen=True, array_like=True):
    """Records for one follower, or only a new high watermark."""

    topic_id: _Number
    partition: _Number
    epoch: _Epoch
    session: _Number
    #: The start of the records. The follower truncates its log here.
    lsn: _Number
    #: Below this everything is committed.
    high_watermark: _Number
    #: The start of the leader's log; the follower may delete earlier segments.
    start_lsn: _Number
    #: If set, the follower empties its log and restarts it at this point, which is at `lsn`.
    reset: PlainPoint | None
    #: False if the last record continues in the next append.
    whole: bool
    raw: bytes
    #: Set with `reset`. The follower's records from this LSN on were never in the leader's log.
    forked_lsn: _Number | None = None
    #: The follower has less than it acknowledged to this leader.
    regressed: bool = False
    #: The logs share no known epoch, so they may diverge anywhere before `forked_lsn`.
    fork_is_inexact: bool = False


class AppendResult(Struct, frozen=True, array_like=True):
    """A follower's response to one partition's append: a status and the end LSN of its log."""

    status: Status
    epoch: _Epoch
    #: The follower has synced everything below this LSN.
    end_lsn: _Number = 0


class BeginRequest(Struct, frozen=True, array_like=True):
    """A leader's request to start replication sessions for several partitions."""

    items: Annotated[list[BeginItem], Meta(max_length=ITEMS_MAX)]


class BeginResponse(Struct, frozen=True, array_like=True):
    """A follower's response to a request to start replication sessions, for each partition."""

    answers: Annotated[list[BeginResult], Meta(max_length=ITEMS_MAX)]


class AppendRequest(Struct, frozen=True, array_like=True):
    """A leader's request that a follower append records to the logs of several partitions."""

    items: Annotated[list[AppendItem], Meta(max_length=ITEMS_MAX)]


class AppendResponse(Struct, frozen=True, array_like=True):
    """A follower's response to an append request, with one result per partition."""

    answers: Annotated[list[AppendResult], Meta(max_length=ITEMS_MAX)]


class FenceRequest(Struct, frozen=True, array_like=True):
    """Asks replicas to reject leaders below the given epochs from now on."""

    #: (topic id, partition, epoch).
    wants: Annotated[list[tuple[_Number, _Number, _Epoch]], Meta(max_length=FENCES_MAX)]
    #: How much longer a former leader may have its lease.
    lease_ms: _Number = 0


class FenceResponse(Struct, frozen=True, array_like=True):
    """The log positions of the fenced replicas. Unavailable replicas are omitted."""

    #: (topic id, partition, epoch of the last record, synced LSN).
    positions: Annotated[
        list[tuple[_Number, _Number, _Epoch, _Number]], Meta(max_length=FENCES_MAX)
    ]
    #: The positions of the replicas that are not witnesses, each with its trust level.
    suspects: Annotated[
        list[tuple[_Number, _Number, _Epoch, _Number, Trust]], Meta(max_length=FENCES_MAX)
    ] = []


class TransferRequest(Struct, frozen=True, array_like=True):
    """A request to prepare for moving a partition's leadership to another node.

    It is also sent to that node, to ask whether it is ready to lead.
    """

    topic_id: _Number
    partition: _Number
    epoch: _Epoch
    to: str
    #: The leader is to step down at once, without waiting for its disk or for `to`.
    force: bool = False


class RecordRequest(Struct, frozen=True, array_like=True):
    """Requests a copy of the record at `lsn` for a repair, omitting its first `skip` bytes."""

    topic_id: _Number
    partition: _Number
    lsn: _Number
    skip: _Number
    #: Following records are welcome too, up to this size in all.
    max_bytes: _Number = 0


class RecordResponse(Struct, frozen=True, array_like=True):
    """Part of a record requested for a repair (empty if unavailable), and the sender's epochs."""

    start_lsn: _Number
    end_lsn: _Number
    epoch_starts: Annotated[list[_EpochStart], Meta(max_length=EPOCH_STARTS_MAX)]
    #: Below this everything is committed.
    high_watermark: _Number
    #: Whether the record ends with these bytes.
    whole: bool
    raw: bytes


encode = msgspec.msgpack.Encoder().encode


class _Decoders(dict[type, "msgspec.msgpack.Decoder[Any]"]):
    """A cache of decoders by message type. Used only on the event loop."""

    def __missing__(self, kind: type) -> msgspec.msgpack.Decoder[Any]:
        self[kind] = msgspec.msgpack.Decoder(kind)
        return self[kind]


_decoders: Final = _Decoders()


def decode[T](body: bytes, kind: type[T]) -> T:
    """Decode a message of type `kind`.

    Raises:
        BadMessage: `body` is not a valid message of that type.
    """
    try:
        message: T = _decoders[kind].decode(body)
    except UNREADABLE as error:
        raise BadMessage(f"invalid {kind.__name__} message from a peer: {error}") from None
    return message
