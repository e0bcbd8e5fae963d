"""A partition's replica assignment, and the interfaces that replication needs from the node."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.raft.machine.by_machine import MachineOf


@dataclass(frozen=True, slots=True)
class Assignment:
    """A snapshot of one partition's leader and replicas in the metadata."""

    #: Empty if the partition has no leader.
    leader: str
    epoch: int
    #: The preferred leader comes first.
    replicas: tuple[str, ...]
    #: The in-sync replicas, which count towards a commit.
    isr: tuple[str, ...]
    #: Rises with each change; used for compare-and-set.
    version: int
    #: Replicas that are being reassigned away and must leave the ISR.
    leaving: tuple[str, ...] = ()
    #: The ISR never shrinks below this size. It can be smaller while new replicas catch up, and
    #: publishing continues meanwhile.
    min_insync: int = 1
    #: The machines of the replicas. Empty if each has its own, which keeps usual commits cheap.
    machine_of: MachineOf = field(default_factory=dict)


#: Proposes a new ISR, given the partition and its current assignment, and returns the resulting
#: assignment. An unchanged version means that the proposal was rejected for good. None means that
#: the outcome is unknown.
Propose: TypeAlias = Callable[
    [PartitionId, Assignment, tuple[str, ...]], Awaitable[Assignment | None]
]


class LeaseView(Protocol):
    """The node lease, which allows this node to lead while the controller gets its heartbeats."""

    @property
    def held(self) -> bool:
        """Whether this node currently holds the lease that allows it to lead partitions."""
        ...

    def watch(self, on_change: Callable[[bool], None]) -> None:
        """Register a callback that runs when this node gains or loses its lease."""
        ...

    async def outlast_others(self, end_s: float) -> None:
        """Wait until the leases of fenced nodes have ended, which is at `end_s` at the latest."""
        ...

    def may_ack_alone(self, when_allowed: Callable[[], None]) -> bool:
        """Ask to acknowledge publishes that a failover could lose. If not yet, get a call later."""
        ...

    def refused(self, topic_id: int, partition: int, epoch: int) -> None:
        """Report that this node cannot lead a partition in `epoch`, to trigger an election."""
        ...
