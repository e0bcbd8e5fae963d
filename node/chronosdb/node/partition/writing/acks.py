"""Acknowledgement levels, and the committer's interface to replication."""

from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import Protocol

from chronosdb.wal import CorruptRecord


class Acks(IntEnum):
    """The replicas that must store a publish before it is acknowledged."""

    #: The leader's disk. A failover may lose it.
    LEADER = 0
    #: A quorum of the in-sync replicas: no failover loses it.
    QUORUM = 1
    #: All in-sync replicas.
    ALL = 2


class Replication(Protocol):
    """The committer's interface to a partition's followers."""

    def appended(self, *, by_all: bool) -> None:
        """Start sending new records, which are not yet synced locally.

        `by_all` says that a response waits for all in-sync replicas, not only for a quorum.
        """
        ...

    def synced(self) -> None:
        """Report that the leader's log is durable up to its `synced_lsn`."""
        ...

    def may_ack_alone(self) -> bool:
        """Ask to acknowledge a publish before a quorum has it. If not yet, `replicated` follows."""
        ...

    def trimmed(self) -> None:
        """Tell the followers that the oldest segments were deleted."""
        ...

    #: The LSN below which all records are committed. It never falls.
    high_watermark: int
    #: Whether that quorum is fewer disks than `min_insync`. New events then wait for all replicas.
    is_quorum_short: bool

    @property
    def fully_replicated_lsn(self) -> int:
        """The LSN below which all in-sync replicas have every record."""
        ...

    def report_corruption(self, error: CorruptRecord) -> None:
        """Report a corrupt local record. This node stops leading until it is repaired."""
        ...


async def unless_corrupt(
    replication: Replication | None, work: Callable[[], Awaitable[None]]
) -> None:
    """Run `work`, and give up leadership if it reads a corrupt record.

    Raises:
        CorruptRecord: the node is standalone, so no replica can take over.
    """
    try:
        await work()
    except CorruptRecord as error:
        step_down(replication, error)


def step_down(replication: Replication | None, error: CorruptRecord) -> None:
    """Give up leadership because of a corrupt record, or raise `error` on a standalone node."""
    if replication is None:
        raise error
    replication.report_corruption(error)
