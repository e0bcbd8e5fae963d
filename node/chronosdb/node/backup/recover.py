"""Turning a stopped member of a cluster that lost its majority into a cluster of one.

Only metadata is rewritten. The machine keeps its logs, its workers and its cluster id; all other
members are recorded as removed, so the peer handshake refuses them for good.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum

from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.reassign import reassign
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.bootstrap_record import BootstrapRecord, read_bootstrap_record
from chronosdb.node.datadir.identity import read_identity
from chronosdb.node.datadir.markers import RECOVERING, RESTORING
from chronosdb.node.datadir.worker_directories import further_workers
from chronosdb.node.datadir.worker_identity import is_worker, read_workers_identity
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
from chronosdb.raft.offline import install_view, last_index, last_term, read_view
from chronosdb.wal import DataDir, Disk, Log, LogMissing, LogOptions, WalError, with_journal
from chronosdb.wal.layout import join


class Condition(StrEnum):
    """How up to date a replica is on the node from which a cluster is being recovered, best first."""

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
    node: str
    condition: Condition
    #: The highest epoch in its log or its fence.
    epoch: int
    next_offset: int = 0
    last_record_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """The metadata and replicas found on a surviving machine, and the members to be removed."""

    #: The machine's name: that of its only node, unless it has workers.
    name: str
    cluster_id: str
    #: The directory of each surviving node, starting with the first worker.
    survivors: dict[str, DataDir]
    view: ClusterView
    #: The members that will be removed.
    removed: list[str]
    #: The best replica of each partition.
    partitions: list[Survivor]


@contextmanager
def plan_recovery(env: Environment, path: str) -> Iterator[RecoveryPlan]:
    """Yield a recovery plan for a machine's data directory, which stays locked in the `with` block.

    Raises:
        BackupError: the directory does not belong to a cluster member, or a log is corrupt.
        Locked: its node is running.
    """
    disk = env.disk
    RESTORING.check(disk, path)
    machine, records = _members(env, path)
    with ExitStack() as locks:
        for directory in dict.fromkeys([DataDir(path), *records]):
            locks.callback(disk.lock(directory.lock).release)
        view = max((read_view(disk, one.raft) for one in records), key=lambda one: one.version)
        first = next(iter(records.values()))
        if first.node_id not in view.nodes:
            raise BackupError(
                f"{path} has no metadata of its cluster; run the recovery on another surviving"
                " node, or restore a backup"
            )
        left = {name for name, node in view.nodes.items() if node.has_left}
        survivors = {
            record.node_id: directory
            for directory, record in records.items()
            if record is first or record.node_id in view.nodes.keys() - left
        }
        known = {*view.nodes, *view.voters}
        for directory, record in records.items():
            known.update(record.peers, read_peer_list(disk, join(directory.raft, "roster")))
        inspectors = [_Inspector(disk, directory, name) for name, directory in survivors.items()]
        partitions = [
            _best([inspector.inspect(topic, index) for inspector in inspectors])
            for _, topic in sorted(view.topics.items())
            for index in range(topic.partitions)
        ]
        removed = sorted(known - left - survivors.keys())
        name = machine or first.node_id
        yield RecoveryPlan(name, first.cluster_id, survivors, view, removed, partitions)


def _members(env: Environment, path: str) -> tuple[str, dict[DataDir, BootstrapRecord]]:
    """Return the machine's name if it has workers, and the record of each node in its directory."""
    disk = env.disk
    workers = read_workers_identity(disk, path)
    if workers is None and is_worker(disk, path):
        raise BackupError(
            f"{path} holds only one of a machine's workers: give the machine's data directory"
        )
    paths = [path]
    if workers is not None:
        numbers = [FIRST_WORKER, *further_workers(disk, path)]
        paths = [workers.directory_of(path, number) for number in numbers]
    records = {}
    for directory in map(DataDir, paths):
        # This refuses a feature level whose commands this version would skip.
        read_identity(env, directory)
        if record := read_bootstrap_record(disk, bootstrap_record_path(directory)):
            records[directory] = record
    if DataDir(paths[0]) not in records or (workers is not None and not workers.machine):
        raise BackupError(
            f"{path} is not the data directory of a cluster member; a standalone node, with or"
            " without workers, needs no recovery"
        )
    return "" if workers is None else workers.machine, records


def _best(replicas: list[Survivor]) -> Survivor:
    """Choose among a machine's replicas of a partition. It has two only during a reassignment."""
    order = list(Condition)
    best = min(replicas, key=lambda one: (order.index(one.condition), -one.next_offset))
    return replace(best, epoch=max(one.epoch for one in replicas))


def recover(env: Environment, plan: RecoveryPlan) -> None:
    """Turn the surviving machine into a cluster of one. Running this again is safe.

    Its first node becomes the only Raft voter, and every partition has one replica.
    """
    disk = env.disk
    directories = plan.survivors.values()
    known = {name: NodeInfo(name, "", 0) for name in plan.removed} | dict(plan.view.nodes)
    nodes = [
        replace(node, state=NodeState.FENCED if name in plan.survivors else NodeState.LEFT)
        for name, node in known.items()
    ]
    epochs = {(one.id.topic_id, one.id.partition): one.epoch for one in plan.partitions}
    holders = {(one.id.topic_id, one.id.partition): one.node for one in plan.partitions}
    view = reassign(plan.view, nodes, lambda topic, index: (holders[topic.id, index],), epochs)
    # Every worker's new Raft log must begin with the same entry.
    index = max(view.version, *(last_index(disk, one.raft) for one in directories))
    term = max(last_term(disk, one.raft) for one in directories)
    voter = next(iter(plan.survivors))
    for data_dir in directories:
        RECOVERING.set(disk, data_dir.path)
    for name, data_dir in plan.survivors.items():
        _prepare_logs(env, plan, name)
        install_view(disk, data_dir.raft, replace(view, version=index), [voter], after_term=term)
        # The new epochs are above all fences, and replicas that lost data have no peer to wait for.
        for path in filter(disk.exists, (_fences_path(data_dir), data_dir.watermarks)):
            disk.unlink(path)
        disk.fsync_dir(data_dir.raft)
    for data_dir in directories:
        RECOVERING.clear(disk, data_dir.path)


def _prepare_logs(env: Environment, plan: RecoveryPlan, node: str) -> None:
    """Complete a node's logs from its journal, and move aside those that it must not serve.

    These are the logs of which another worker has a better copy, and those of topics that are too
    new to be in the recovered metadata. Future topics will get the same ids, and must not inherit
    them.
    """
    disk = env.disk
    data_dir = plan.survivors[node]
    # The plan already reports what the journal has lost.
    keeper = JournalKeeper(disk, data_dir, Watermarks(disk, data_dir.watermarks))
    keeper.replay(lambda _logs, _why: None)
    names = disk.listdir(data_dir.partitions)
    outdone = {one.id.directory for one in plan.partitions if one.node != node}.intersection(names)
    conditions = {one.condition for one in plan.partitions if one.node == node}
    if outdone or Condition.INCOMPLETE in conditions:
        env.discard_views(data_dir.views)  # They may prove that a log was longer.
    topics = Fences(disk, _fences_path(data_dir)).topics
    for name in names:
        partition = PartitionId.of_directory(name)
        if name in outdone or (partition and partition.topic_id >= plan.view.next_topic_id):
            manifest = Manifest(topics.get(name, ""), 0, env.clock.now_ms())
            quarantine(disk, data_dir.partition(name), manifest)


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
        fence = self._fences.epoch(partition.directory)
        absent = Survivor(partition, self._node_id, Condition.ABSENT, fence)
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
        return Survivor(
            partition, self._node_id, condition, epoch, log.next_offset, log.last_ts_ms or None
        )

    def _condition(self, topic: TopicInfo, partition: PartitionId, end_lsn: int) -> Condition:
        marks = self._watermarks
        trust = self._fences.trust(partition.directory)
        synced_lsn = 0 if marks is None else marks.cell(partition.log_id, Mark.SYNCED_LSN).value
        is_incomplete = self._fences.is_incomplete(partition.directory)
        if is_incomplete or end_lsn < synced_lsn or self._journal.damage:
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
