"""Turning a stopped member of a cluster that lost its majority into a cluster of one.

Only metadata is rewritten. The node keeps its logs, its name and its cluster id; all other members are
recorded as removed, so the peer handshake refuses them for good.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum

from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.markers import RECOVERING, RESTORING
from chronosdb.node.backup.reassign import reassign
from chronosdb.node.cluster.set_up import charter_path
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.peers.charter import Charter, read_charter
from chronosdb.node.peers.roster import read_roster
from chronosdb.node.removal import is_going
from chronosdb.node.replication.fences import Fences
from chronosdb.node.workers.stamp import has_stamp, is_worker
from chronosdb.raft import ClusterView, NodeInfo, NodeState, TopicInfo
from chronosdb.raft.offline import install_view, read_view
from chronosdb.wal import DataDir, Disk, Log, LogDamaged, LogMissing, LogOptions, WalError
from chronosdb.wal.layout import join


class Condition(StrEnum):
    """The state of the survivor's replica, according to the survivor's own metadata."""

    LEADER = "leader"
    IN_SYNC = "in_sync"
    OUT_OF_SYNC = "out_of_sync"
    #: It was being copied, or is known to have lost data.
    INCOMPLETE = "incomplete"
    ABSENT = "absent"


@dataclass(frozen=True, slots=True)
class Survivor:
    """The local replica of one partition."""

    id: PartitionId
    condition: Condition
    #: The highest epoch in its log or its fence.
    epoch: int
    next_offset: int = 0
    last_record_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The findings in a data directory, from which it is recovered."""

    data_dir: DataDir
    charter: Charter
    view: ClusterView
    #: The members that will be removed.
    removed: list[str]
    partitions: list[Survivor]


@contextmanager
def plan_recovery(disk: Disk, path: str) -> Iterator[RecoveryPlan]:
    """Inspect a data directory, and keep it locked inside the block.

    Raises:
        BackupError: it is not a cluster member's, or a log is corrupt.
        Locked: its node is running.
    """
    data_dir = DataDir(path)
    RESTORING.check(disk, path)
    charter = read_charter(disk, charter_path(data_dir))
    if charter is None or has_stamp(disk, path) or is_worker(disk, path):
        raise BackupError(
            f"{path} is not the data directory of a cluster member; a standalone node, with or"
            " without workers, needs no recovery"
        )
    lock = disk.lock(data_dir.lock)
    try:
        view = read_view(disk, data_dir.raft)
        if charter.node_id not in view.nodes:
            raise BackupError(
                f"{path} has no metadata of its cluster: recover another node, or restore a backup"
            )
        fences = Fences(disk, _fences_path(data_dir))
        partitions = [
            _inspect(disk, data_dir, fences, topic, index, node_id=charter.node_id)
            for _, topic in sorted(view.topics.items())
            for index in range(topic.partitions)
        ]
        roster = read_roster(disk, join(data_dir.raft, "roster"))
        left = {name for name, node in view.nodes.items() if node.has_left}
        others = {*view.nodes, *view.voters, *charter.peers, *roster} - left - {charter.node_id}
        yield RecoveryPlan(data_dir, charter, view, sorted(others), partitions)
    finally:
        lock.release()


def recover(disk: Disk, plan: RecoveryPlan) -> None:
    """Make the node the only voter and the only replica of everything. Safe to repeat."""
    data_dir, me = plan.data_dir, plan.charter.node_id
    known = {name: NodeInfo(name, "", 0) for name in plan.removed} | dict(plan.view.nodes)
    nodes = [
        replace(node, state=NodeState.FENCED if name == me else NodeState.LEFT)
        for name, node in known.items()
    ]
    epochs = {(one.id.topic_id, one.id.partition): one.epoch for one in plan.partitions}
    view = reassign(plan.view, nodes, lambda _topic, _index: (me,), epochs)
    RECOVERING.set(disk, data_dir.path)
    install_view(disk, data_dir.raft, view, [me])
    # The new epochs are above all fences, and incomplete replicas have nothing left to wait for.
    if disk.exists(_fences_path(data_dir)):
        disk.unlink(_fences_path(data_dir))
    disk.fsync_dir(data_dir.raft)
    RECOVERING.clear(disk, data_dir.path)


def _fences_path(data_dir: DataDir) -> str:
    return join(data_dir.raft, "fences")


def _inspect(
    disk: Disk, data_dir: DataDir, fences: Fences, topic: TopicInfo, index: int, *, node_id: str
) -> Survivor:
    partition = PartitionId(topic.name, topic.id, index)
    directory, fence = data_dir.partition(partition.directory), fences.epoch(partition.directory)
    if is_going(disk, directory):
        return Survivor(partition, Condition.ABSENT, fence)
    try:
        epoch, next_offset, last_ms = _log_end(disk, directory, partition)
    except LogMissing:
        return Survivor(partition, Condition.ABSENT, fence)
    except WalError as error:
        raise BackupError(
            f"cannot recover partition {index} of topic {topic.name}: {' '.join(str(error).split())}"
            f" To give up this partition, move {directory} away and run the command again"
        ) from error
    if fences.is_part(partition.directory):
        condition = Condition.INCOMPLETE
    elif topic.leaders[index] == node_id:
        condition = Condition.LEADER
    else:
        condition = Condition.IN_SYNC if node_id in topic.isrs[index] else Condition.OUT_OF_SYNC
    return Survivor(partition, condition, max(epoch, fence), next_offset, last_ms or None)


def _log_end(disk: Disk, directory: str, partition: PartitionId) -> tuple[int, int, int]:
    """Return the last epoch, the next offset and the last time of a log."""
    log = Log.open(disk, directory, LogOptions(), log_id=partition.log_id, writable=False)
    with closing(log):
        if log.recovery.damage:
            raise LogDamaged(log.recovery)
        return log.last_epoch(), log.next_offset, log.last_ts_ms
