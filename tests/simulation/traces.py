"""Sample the state of every replica for the checker (I9 to I11), and check who may deliver."""

from collections.abc import Iterator
from typing import Any, Final, final

import trio

from chronosdb.node.app.clustered import ClusterMode
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.replication.replica import Replica
from chronosdb.node.replication.replica_manager import ReplicaStatus
from tests.simulation.computer import Computer
from tests.simulation.world import World

_EVERY_S: Final = 0.1


@final
class Tracer:
    """A sampler that records changes in each replica's epoch, role and high watermark."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._known: dict[tuple[str, PartitionId], dict[str, Any]] = {}
        #: The last replica object seen per node and partition, and its sequence number.
        self._seen: dict[tuple[str, PartitionId], tuple[Replica, int]] = {}

    async def run(self) -> None:
        """Sample the replicas until cancelled."""
        while True:
            await trio.sleep(_EVERY_S)
            check_deliverers(self._world)
            for computer in self._world.computers:
                for identity, status, leads in replicas_of(computer):
                    seen = {
                        "topic": identity.topic,
                        "partition": identity.partition,
                        "life": f"{computer.lives}.{self._number(computer, identity)}",
                        "epoch": status.epoch,
                        "leads": leads,
                        "hw": status.high_watermark,
                    }
                    if self._known.get((computer.name, identity)) != seen:
                        self._known[computer.name, identity] = seen
                        self._world.recorder.saw("trace", seen, computer.name)

    def _number(self, computer: Computer, identity: PartitionId) -> str:
        """Identify a replica's incarnation. A removed and re-added replica starts empty."""
        assert computer.node is not None
        assert isinstance(computer.node.mode, ClusterMode)
        copy = computer.node.mode.replica_manager._replicas[identity.topic_id, identity.partition]
        last, number = self._seen.get((computer.name, identity), (None, 0))
        if copy is not last:
            number += 1
            self._seen[computer.name, identity] = copy, number
        # A replica also starts empty after its log is quarantined.
        return f"{number}.{computer.node.mode.replica_manager.repairs.quarantined}"


def check_deliverers(world: World) -> None:
    """I9: a new leader may commit, but must not deliver while an earlier leader still can.

    The history cannot show this, because a consumer is seldom attached to both of them.
    """
    first: dict[PartitionId, str] = {}
    for computer in world.computers:
        for identity in _deliverable(computer):
            other = first.setdefault(identity, computer.name)
            text = f"I9: {other} and {computer.name} may both deliver from {identity}"
            if other != computer.name and text not in world.violations:
                world.violation(text)


def _deliverable(computer: Computer) -> Iterator[PartitionId]:
    """Yield the partitions from which a node would deliver now, by its dispatchers' own test."""
    node = computer.node
    if node is None or computer.died or not isinstance(node.mode, ClusterMode):
        return
    for replica in node.mode.replica_manager.replicas():
        if (partition := replica.partition) is not None and not partition.stopping:
            holds = partition.deliveries.holds
            if holds.may_send() and not holds.handovers:
                yield partition.id


def replicas_of(computer: Computer) -> Iterator[tuple[PartitionId, ReplicaStatus, bool]]:
    """Yield (partition, status, is leader) for each replica of a running cluster node."""
    node = computer.node
    if not computer.serves or node is None or not isinstance(node.mode, ClusterMode):
        return
    copies = node.mode.replica_manager
    for identity in copies.held():
        status = copies.status(identity)
        if status is not None:
            yield identity, status, copies.leading(identity) is not None
