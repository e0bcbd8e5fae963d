"""The partitions that a node scrubs: its replicas in a cluster, or those of a standalone node."""

from typing import Protocol

from chronosdb.node.partition.opening import OpenReplica
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.runtime.concurrency.locks import LogLock


class ScrubTarget(Protocol):
    """One partition's data on this node."""

    identity: PartitionId

    @property
    def opened(self) -> OpenReplica | None:
        """The partition's open log and the state built from it, or None if it is closed.

        Each reopening creates a new object, so callers can detect one by comparing with `is`.
        """
        ...

    @property
    def log_lock(self) -> LogLock:
        """The lock that is held for every change to the log."""
        ...

    async def repair_record(self, opened: OpenReplica, lsn: int, /) -> bool:
        """Repair a record from another replica; return whether it is intact now."""
        ...


class StandaloneTarget:
    """A partition of a standalone node to scrub. It has no other replica to repair from."""

    def __init__(self, partition: Partition) -> None:
        self.identity = partition.id
        self.log_lock = partition.log_lock
        self._partition = partition
        history = partition.history()
        self._opened = OpenReplica(history.log, history.state, history.state.epochs)

    @property
    def opened(self) -> OpenReplica | None:
        return None if self._partition.stopping else self._opened

    async def repair_record(self, _opened: OpenReplica, _lsn: int, /) -> bool:
        """Return False: there is no other replica."""
        return False
