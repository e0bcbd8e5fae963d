"""Acknowledgement levels, and the committer's interface to replication."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import Protocol

from chronosdb.wal import CorruptRecord
from chronosdb.wire.errors import ChronosError


class Acks(IntEnum):
    """The replicas that must store a publish before it is acknowledged."""

    #: The leader's disk. A failover may lose it.
    LEADER = 0
    #: A quorum of the in-sync replicas: no failover loses it.
    QUORUM = 1
    #: All in-sync replicas.
    ALL = 2


class Deposed(Exception):
    """This node no longer leads the partition. Waiting requests fail with `error`."""

    def __init__(self, error: ChronosError) -> None:
        super().__init__(error.message)
        self.error = error


class Replication(Protocol):
    """The committer's interface to a partition's followers."""

    def appended(self) -> None:
        """Start sending newly appended records, which are not yet synced locally."""
        ...

    def synced(self) -> None:
        """Report that the leader's log is durable up to its `synced_lsn`."""
        ...

    def trimmed(self) -> None:
        """Tell the followers that the oldest segments were deleted."""
        ...

    async def committed(self, lsn: int) -> None:
        """Wait until all records below `lsn` are committed.

        Raises:
            Deposed: leadership was lost, so the outcome is unknown.
        """
        ...

    async def fully_replicated(self, lsn: int) -> None:
        """Return when all in-sync replicas have everything below `lsn`. Raises Deposed."""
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
        if replication is None:
            raise
        replication.report_corruption(error)
