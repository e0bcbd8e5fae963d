"""The peer messages of a split."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from chronosdb.wire.limits import MAX_DELAY_MS
from chronosdb.wire.messages import (
    Call,
    Count,
    Done,
    ErrorTrace,
    Message,
    Millis,
    Name,
    PartitionId,
    Reason,
    WorkerInfo,
)


class SurveySplit(Message, frozen=True, array_like=True, tag=584):
    """Ask a node about its part in a topic's split, or in a split that is only planned.

    With `seal`, the node also stops writing to the partitions that it leads, provided that the
    split is sealing under this `version`.
    """

    topic: Name
    version: Count
    seal: bool = False


class CopyReport(Struct, frozen=True, array_like=True):
    """One replica of a partition that is split, and its copies."""

    partition: PartitionId
    #: The size of the log, and the disk space that a copy takes with its index.
    log_bytes: Count
    disk_bytes: Count
    #: How much of the log the copies lack.
    missing_bytes: Count
    #: The end of the copies, if they would outlast a crash; otherwise None.
    durable_lsn: Count | None


class LeaderReport(Struct, frozen=True, array_like=True):
    """One partition of the topic that the node leads."""

    partition: PartitionId
    epoch: Count
    #: What keeps it from being sealed; empty if nothing does.
    obstacle: str
    #: The LSN, offset and position at which its log ends, once it is sealed.
    end: tuple[Count, Count, Count] | None


class SplitSurvey(Message, frozen=True, array_like=True, tag=585):
    """A node's response to `SurveySplit`."""

    #: The version of the split that the node knows of; 0 if it knows of none.
    version: Count
    copies: list[CopyReport]
    leaders: list[LeaderReport]
    #: The partitions that the node serves, under the partition count that it knows.
    served: list[PartitionId]
    #: The disk space that the node can give to copies.
    spare_bytes: Count
    #: Why the node cannot go on; empty if it can.
    failure: str
    #: Why effects of transactions may still come from this node; empty if none can.
    effects: str
    #: Which group may hold leases that its leader on this node does not know; empty if none may.
    unknown_leases: str


class EndedLoan(Struct, frozen=True, array_like=True):
    """The fields of a `LoanEnd`, and the cause of a failure if the parent still knows that."""

    start: Count
    stop: Count
    attempt: Annotated[int, Meta(ge=1, lt=2**16)]
    how: Literal[
        "acked", "unstarted", "interrupted", "crashed", "failed", "postponed", "rejected", "erased"
    ]
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] | None = None
    reason: Reason = ""
    error: ErrorTrace | None = None
    worker: WorkerInfo | None = None
    #: The reason for the log of repeats, if `how` is too coarse.
    reported_as: str = ""


class LoansEnded(Message, frozen=True, array_like=True, tag=587):
    """Some of the events whose leases have ended."""

    ends: list[EndedLoan]


class AskLoans(Call[LoansEnded], frozen=True, array_like=True, tag=586):
    """Ask a parent partition what became of lent events. It waits briefly for one to end."""

    topic: Name
    partition: PartitionId
    #: The partition count that the lender knows. A parent from before the split must not answer.
    partitions: Count
    group: Name
    #: Ranges of positions, as in `Ack`.
    runs: memoryview


class PassAck(Call[Done], frozen=True, array_like=True, tag=588):
    """Pass on an ack that has reached a parent partition without a lease; see `AskLoans`."""

    topic: Name
    partition: PartitionId
    partitions: Count
    group: Name
    runs: memoryview
    since_ms: Millis


class EraseLoans(Call[Done], frozen=True, array_like=True, tag=591):
    """Have a parent end its leases on lent events that are being erased; see `AskLoans`."""

    topic: Name
    partition: PartitionId
    partitions: Count
    group: Name
    runs: memoryview


class StopLoans(EraseLoans, frozen=True, array_like=True, tag=642):
    """Have a parent stop lent events. Their leases go on until their handlers have ended."""
