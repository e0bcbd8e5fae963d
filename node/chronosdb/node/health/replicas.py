"""The condition of the replicas on one node."""

from collections.abc import Iterator

import trio

from chronosdb.node.broker.partition_manager import PartitionManager
from chronosdb.node.replication.replica_manager import ReplicaManager
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.raft import ClusterView
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE, ProblemKind


async def unserved_partitions(
    node: str, view: ClusterView, partition_manager: PartitionManager
) -> list[tuple[int, int]]:
    """List the partitions that `node` should lead according to the metadata, but is not serving.

    Each is given as (topic id, partition number).
    """
    found = []
    yielder = Yielder()
    for topic in view.topics.values():
        for index, leader in enumerate(topic.leaders):
            if leader == node and partition_manager.leading(topic, index) is None:
                found.append((topic.id, index))
            await yielder.step()
    return found


async def corrupt_replicas(replica_manager: ReplicaManager) -> list[Problem]:
    """Report the replicas that are out of service until they are repaired."""
    found = []
    yielder = Yielder()
    for identity in replica_manager.held():
        status = replica_manager.status(identity)
        if status is not None and status.role == "damaged":
            message = (
                f"the replica of {identity.topic}/{identity.partition} is corrupt and awaits repair;"
                " start the nodes with its other replicas, and check the disk"
            )
            found.append(ProblemKind.CORRUPT_LOG.problem(message, topic=identity.topic))
        await yielder.step()
    return found


async def rebuilding_replicas(replica_manager: ReplicaManager) -> list[Problem]:
    """Report the progress of the replicas that are rebuilding their views."""
    found = []
    for identity, percent in replica_manager.rebuilding():
        message = (
            f"the replica of {identity.topic}/{identity.partition} is rebuilding its views,"
            f" {percent}% done; it can serve only after that"
        )
        found.append(Problem("rebuilding", NOTICE, "", identity.topic, message))
    return found


async def deferred_partitions(partition_manager: PartitionManager) -> list[Problem]:
    """Report the progress of a start that already serves."""
    await trio.lowlevel.checkpoint()
    if not (count := len(partition_manager.deferred())):
        return []
    message = (
        f"the node is starting, and has {count:,} partitions left to open; it serves requests"
        " meanwhile, but the status and the metrics leave those partitions out"
    )
    return [Problem("starting", NOTICE, "", "", message)]


def replica_sizes(replica_manager: ReplicaManager) -> Iterator[tuple[str, int]]:
    """Yield the topic and log size of each replica."""
    for identity in replica_manager.held():
        if (status := replica_manager.status(identity)) is not None:
            yield identity.topic, status.log_bytes
