"""Turning a stopped member of a cluster that lost its majority into a cluster of one.

Only metadata is rewritten. The node keeps its logs, its name and its cluster id; all other members
are recorded as removed, so the peer handshake refuses them for good.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum

from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.reassign import reassign
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.bootstrap_record import BootstrapRecord, read_bootstrap_record
from chronosdb.node.datadir.identity import read_identity
from chronosdb.node.datadir.markers import RECOVERING, RESTORING
from chronosdb.node.datadir.worker_identity import has_workers_identity, is_worker
from chronosdb.node.integrity.journal import JournalKeeper, inspect_journal
from chronosdb.node.integrity.quarantine import Manifest, quarantine
from chronosdb.node.integrity.watermarks import Mark, Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import is_being_removed
from chronosdb.node.peers.membership import read_peer_list
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.messages import Trust
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, NodeInfo, NodeState, TopicInfo
from chronosdb.raft.offline import install_view, read_view
from chronosdb.wal import DataDir, Disk, Log, LogMissing, LogOptions, WalError, with_journal
from chronosdb.wal.layout import join


class Condition(StrEnum):
    """How up to date a replica is on the node from which a cluster is being recovered."""

    LEADER = "leader"
    IN_SYNC = "in_sync"
    OUT_OF_SYNC = "out_of_sync"
    #: It was being copied, or is known to have lost data.
    INCOMPLETE = "incomplete"
    ABSENT = "absent"


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state of one partition's replica on the node from which the cluster is recovered."""

    id: PartitionId
    condition: Condition
    #: The highest epoch in its log or its fence.
    epoch: int
    next_offset: int = 0
    last_record_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The metadata and replicas found on a surviving node, and the members to be removed."""

    data_dir: DataDir
    bootstrap_record: BootstrapRecord
    view: ClusterView
    #: The members that will be removed.
    removed: list[str]
    partitions: list[Survivor]


@contextmanager
def plan_recovery(env: Environment, path: str) -> Iterator[RecoveryPlan]:
    """Yield a recovery plan for a data directory, which stays locked in the `with` block.

    Raises:
        BackupError: the directory does not belong to a cluster member, or a log is corrupt.
        Locked: its node is running.
    """
    disk = env.disk
    data_dir = DataDir(path)
    RESTORING.check(disk, path)
    read_identity(env, data_dir)  # Refuses a feature level whose commands this version would skip.
    bootstrap_record = read_bootstrap_record(disk, bootstrap_record_path(data_dir))
    if bootstrap_record is None or has_workers_identity(disk, path) or is_worker(disk, path):
        raise BackupError(
            f"{path} is not the data directory of a cluster member; a standalone node, with or"
            " without workers, needs no recovery"
        )
    lock = disk.lock(data_dir.lock)
    try:
        view = read_view(disk, data_dir.raft)
        if bootstrap_record.node_id not in view.nodes:
            raise BackupError(
                f"{path} has no metadata of its cluster; run the recovery on another surviving"
                " node, or restore a backup"
            )
        inspector = _Inspector(disk, data_dir, bootstrap_record.node_id)
        partitions = [
            inspector.inspect(topic, index)
            for _, topic in sorted(view.topics.items())
            for index in range(topic.partitions)
        ]
        peer_list = read_peer_list(disk, join(data_dir.raft, "roster"))
        left = {name for name, node in view.nodes.items() if node.has_left}
        others = (
            {*view.nodes, *view.voters, *bootstrap_record.peers, *peer_list}
            - left
            - {bootstrap_record.node_id}
        )
        yield RecoveryPlan(data_dir, bootstrap_record, view, sorted(others), partitions)
    finally:
        lock.release()


def recover(env: Environment, plan: RecoveryPlan) -> None:
    """Turn the surviving node into a single-node cluster. Running this again is safe.

    The node becomes the only Raft voter and the only replica of every partition.
    """
    disk = env.disk
    data_dir = plan.data_dir
    me = plan.bootstrap_record.node_id
    known = {name: NodeInfo(name, "", 0) for name in plan.removed} | dict(plan.view.nodes)
    nodes = [
        replace(node, state=NodeState.FENCED if name == me else NodeState.LEFT)
        for name, node in known.items()
    ]
    epochs = {(one.id.topic_id, one.id.partition): one.epoch for one in plan.partitions}
    view = reassign(plan.view, nodes, lambda _topic, _index: (me,), epochs)
    RECOVERING.set(disk, data_dir.path)
    # The plan already reports what the journal has lost.
    keeper = JournalKeeper(disk, data_dir, Watermarks(disk, data_dir.watermarks))
    keeper.replay(lambda _logs, _why: None)
    _quarantine_unknown_logs(disk, plan, env.clock.now_ms())
    if any(one.condition is Condition.INCOMPLETE for one in plan.partitions):
        env.discard_views(data_dir.views)  # They may prove that a log was longer.
    install_view(disk, data_dir.raft, view, [me])
    # The new epochs are above all fences, and replicas that lost data have no peer left to wait for.
    for path in filter(disk.exists, (_fences_path(data_dir), data_dir.watermarks)):
        disk.unlink(path)
    disk.fsync_dir(data_dir.raft)
    RECOVERING.clear(disk, data_dir.path)


def _quarantine_unknown_logs(disk: Disk, plan: RecoveryPlan, now_ms: int) -> None:
    """Move aside the logs of topics that are too new to be in the recovered metadata.

    Future topics will get the same topic ids, and must not inherit these logs.
    """
    topics = Fences(disk, _fences_path(plan.data_dir)).topics
    for name in disk.listdir(plan.data_dir.partitions):
        partition = PartitionId.of_directory(name)
        if partition is not None and partition.topic_id >= plan.view.next_topic_id:
            manifest = Manifest(topics.get(name, ""), 0, now_ms)
            quarantine(disk, plan.data_dir.partition(name), manifest)


def _fences_path(data_dir: DataDir) -> str:
    return join(data_dir.raft, "fences")


class _Inspector:
    """Checks how complete each replica is on the node from which a cluster is recovered."""

    def __init__(self, disk: Disk, data_dir: DataDir, node_id: str) -> None:
        self._journal = inspect_journal(disk, data_dir)
        self._disk = with_journal(disk, lambda _disk, _data_dir: self._journal)
        self._data_dir = data_dir
        self._node_id = node_id
        self._fences = Fences(disk, _fences_path(data_dir))
        path = data_dir.watermarks
        self._watermarks = Watermarks(disk, path) if disk.exists(path) else None

    def inspect(self, topic: TopicInfo, index: int) -> Survivor:
        """Describe the local replica of a partition; raises BackupError if its log is corrupt."""
        partition = PartitionId(topic.name, topic.id, index)
        directory = self._data_dir.partition(partition.directory)
        absent = Survivor(partition, Condition.ABSENT, self._fences.epoch(partition.directory))
        if is_being_removed(self._disk, directory):
            return absent
        try:
            log = Log.open(
                self._disk, directory, LogOptions(), log_id=partition.log_id, writable=False
            )
            with closing(log):
                if log.recovery.corruption:
                    raise _corrupt(partition, directory, log.recovery.corruption[0])
                epoch = max(absent.epoch, log.last_epoch())
        except LogMissing:
            return absent
        except WalError as error:
            raise _corrupt(partition, directory, str(error)) from error
        condition = self._condition(topic, partition, log.end_lsn)
        return Survivor(partition, condition, epoch, log.next_offset, log.last_ts_ms or None)

    def _condition(self, topic: TopicInfo, partition: PartitionId, end_lsn: int) -> Condition:
        marks = self._watermarks
        trust = self._fences.trust(partition.directory)
        synced_lsn = 0 if marks is None else marks.cell(partition.log_id, Mark.SYNCED_LSN).value
        if trust is Trust.INCOMPLETE or end_lsn < synced_lsn or self._journal.damage:
            return Condition.INCOMPLETE
        if trust is Trust.UNVERIFIED or self._node_id not in topic.isrs[partition.partition]:
            return Condition.OUT_OF_SYNC
        leads = topic.leaders[partition.partition] == self._node_id
        return Condition.LEADER if leads else Condition.IN_SYNC


def _corrupt(partition: PartitionId, directory: str, reason: str) -> BackupError:
    return BackupError(
        f"the log of {partition.topic}/{partition.partition} is corrupt: {reason}. Recover another"
        f" node, or move {directory} away to give up this partition"
    )
