"""Restores a backup into an empty data directory: standalone, multi-worker or cluster member.

The members of a new cluster are restored independently. Each computes the same metadata and
placement from the backup and `initial_cluster`, and writes the logs that it holds.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Final

from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.gaps import Gap, describe_gaps, gaps_of
from chronosdb.node.backup.manifest import LogBackup, Manifest, encode_manifest, wal_point
from chronosdb.node.backup.progress import Advance, Progress, no_progress
from chronosdb.node.backup.reassign import reassign
from chronosdb.node.backup.repository import Repository
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.setting_kinds import show_nodes
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER, worker_name
from chronosdb.node.datadir import worker_identity
from chronosdb.node.datadir.bootstrap import bootstrap, restored_cluster_id
from chronosdb.node.datadir.identity import Identity, pin_level
from chronosdb.node.datadir.markers import RESTORING
from chronosdb.node.datadir.worker_config import config_of
from chronosdb.node.datadir.worker_directories import remove_entries
from chronosdb.node.groups.priority_topics import is_exemption
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.replication.quorum import DEFAULT_REPLICATION
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import (
    OLDEST_LEVEL,
    RESTORE_PAUSED_SETTING,
    RESTORE_REASON,
    ClusterView,
    FeatureLevel,
    NodeInfo,
    NodeState,
    SortedMap,
    TopicInfo,
)
from chronosdb.raft.machine.placement import place
from chronosdb.raft.machine.settings import FOLLOWS_SETTING, follows_cluster, shown
from chronosdb.raft.machine.sites import sites_of
from chronosdb.raft.offline import install_view
from chronosdb.wal import DataDir, Disk, DiskFull, Log, LogOptions
from chronosdb.wal.importing import import_log
from chronosdb.wal.layout import TEMPORARY_SUFFIX
from chronosdb.wal.segment import SegmentHeader
from chronosdb.wire.messages import REDRIVE_GROUP

#: A directory with only these entries counts as empty.
_IGNORED: Final = frozenset({"lock", "lost+found", RESTORING.name})
#: The entries that a restore creates. Nothing else is ever deleted after an interrupted one.
_CREATED: Final = frozenset(
    {"identity", "raft", "partitions", "workers", "secret", worker_name(FIRST_WORKER)}
)
_REPLICA_SETTINGS: Final = ("replication", "min_insync")


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore."""

    manifest: Manifest
    identity: Identity
    view: ClusterView
    written_bytes: int
    warnings: list[str]


def restore_backup(
    env: Environment,
    repository: Repository,
    config: Config,
    number: int | None = None,
    progress: Progress = no_progress,
    *,
    paused: bool = False,
) -> Restored:
    """Restore a backup, by default the newest, for the node that will start with `config`.

    With `paused`, its groups and webhooks are sent nothing, and retention deletes nothing, until
    the restore is resumed. After an error the data directory is empty again. Does blocking I/O.

    Raises:
        BackupError: the backup is damaged, or the data directory is not empty.
        DiskFull: the backup does not fit.
    """
    if config.join:
        raise BackupError(
            "cannot restore a node that has `join` set: it gets its data from the cluster that it"
            " joins. Restore the nodes of `initial_cluster` instead"
        )
    manifest = repository.manifest(number)
    original = repository.metadata(manifest)
    if original.feature_level > env.supported_level:
        raise BackupError(
            f"backup {manifest.number} has feature level {original.feature_level}, but this version"
            f" supports {env.supported_level}: restore it with a newer version of ChronosDB"
        )
    for blob in manifest.blobs():
        repository.check_size(blob)
    missing = gaps_of(manifest, original)
    with _empty_directory(env.disk, config.data_dir):
        config = _node_config(env, replace(config, bootstrap="majority"), manifest, paused=paused)
        data_dir = DataDir(config.data_dir)
        env.disk.mkdir(data_dir.raft)
        identity, _ = bootstrap(env, data_dir, config)
        # The first start raises the level in the metadata, as for any new cluster.
        pin_level(env, data_dir, identity, max(original.feature_level, OLDEST_LEVEL))
        view = _placed(original, manifest, config, identity.node_id)
        if paused:
            view = _paused(view, manifest)
        # A missing log begins where its events ended, so that no offset is used twice.
        logs = [
            one
            for one in (*manifest.logs, *(LogBackup(gap.log, gap.end, ()) for gap in missing))
            if identity.node_id in view.topics[one.log.topic].replicas[one.log.partition]
        ]
        written = _write_logs(env.disk, repository, logs, config, progress)
        install_view(env.disk, data_dir.raft, view, view.nodes)
    warnings = [
        *_gap_warnings(manifest, missing),
        *_warnings(original, view),
        *_webhook_warnings(view),
    ]
    if paused and any(group.mode == "kafka" for group in view.groups.values()):
        warnings.append("Kafka groups cannot be paused: start without --kafka-listen to hold them")
    return Restored(manifest, identity, view, written, warnings)


def _paused(view: ClusterView, manifest: Manifest) -> ClusterView:
    """Pause retention and the groups. A group that is paused already keeps its reason."""
    reason = f"{RESTORE_REASON} {manifest.number}"
    paused = {
        key: replace(group, paused_ms=manifest.created_ms, pause_reason=reason)
        for key, group in view.groups.items()
        if not group.paused_ms or is_exemption(group.pause_reason)
        if group.mode != "kafka" and group.group != REDRIVE_GROUP
    }
    groups = SortedMap({**view.groups, **paused}.items())
    return replace(view, groups=groups, settings={**view.settings, RESTORE_PAUSED_SETTING: 1})


def _node_config(env: Environment, config: Config, manifest: Manifest, *, paused: bool) -> Config:
    """Return the configuration to use for writing the restored data.

    If the node has several worker processes, all data is restored into the first worker. The
    supervisor then finds the other workers new, and moves partitions to them.
    """
    if config.workers > 1 and worker_identity.needs_own_directory(env.disk, config):
        identity = worker_identity.load_or_create_workers(env, replace(config, workers=1))
        return config_of(config, identity, FIRST_WORKER, identity.first_name)
    if not config.in_cluster:
        return config
    # Members that were restored differently, or not at all, must not accept each other.
    layout = f"{show_nodes(tuple(sorted(config.initial_cluster)))} {config.replication}"
    if paused:
        layout += " paused"
    digest = sha256(encode_manifest(manifest) + layout.encode()).hexdigest()
    return replace(config, cluster_name=restored_cluster_id(config.cluster_name, digest))


def _placed(view: ClusterView, manifest: Manifest, config: Config, node_id: str) -> ClusterView:
    nodes = [
        NodeInfo(name, "", 0, peer_address=str(address), state=NodeState.FENCED)
        for name, address in sorted(config.initial_cluster)
    ] or [NodeInfo(node_id, "", 0)]
    sites = sites_of(nodes)
    topics = view.topics
    if config.in_cluster or view.voters:
        topics = {
            name: _fitted(topic, config, view.feature_level) for name, topic in topics.items()
        }
    return reassign(
        replace(view, topics=topics),
        nodes,
        lambda topic, index: place(topic.id, index, sites, _replication(topic)),
        {(one.log.topic_id, one.log.partition): one.end.epoch for one in manifest.logs},
    )


def _fitted(topic: TopicInfo, config: Config, level: int) -> TopicInfo:
    """Return the topic with its replication settings adapted to the restore's destination.

    In a cluster, these settings are capped at the number of nodes. On a standalone node, they are
    removed.
    """
    settings = shown(topic.settings)
    if follows_cluster(topic.settings):
        default = config.replication or DEFAULT_REPLICATION
        settings["replication"] = max(default, _replication(topic))
        if config.in_cluster and level >= FeatureLevel.V10:
            settings[FOLLOWS_SETTING] = 1
    for key in settings.keys() & _REPLICA_SETTINGS:
        if config.in_cluster:
            settings[key] = min(settings[key], len(config.initial_cluster))
        else:
            del settings[key]
    former = topic.former_settings
    if settings != topic.settings:
        former = (*former, topic.settings)  # `create_topic` keeps accepting them.
    return replace(topic, settings=settings, former_settings=former)


def _replication(topic: TopicInfo) -> int:
    return topic.settings.get("replication", 1)


def _gap_warnings(manifest: Manifest, missing: Sequence[Gap]) -> Iterator[str]:
    if missing:
        yield (
            f"backup {manifest.number} was taken during a split, and lacks the events of"
            f" {describe_gaps(missing)}. Those partitions are now empty, and all else is restored."
            " `chronos backup verify` shows which backups are whole; choose one with --backup"
        )


def _warnings(original: ClusterView, view: ClusterView) -> Iterator[str]:
    for name, topic in sorted(view.topics.items()):
        before = _replication(original.topics[name])
        now = _replication(topic)
        if now < before:
            yield f"the replication of topic {name} was lowered from {before} to {now}"
        elif now == 1 < len(view.nodes):
            yield f"topic {name} has one replica; raise it with `chronos cluster set-replication`"


def _webhook_warnings(view: ClusterView) -> Iterator[str]:
    if view.webhooks:
        yield (
            "a backup holds no webhook secrets: unless the nodes have the --webhook-key-file that"
            " issued them, each webhook waits for `chronos webhook rotate`. With that file, webhooks"
            " resume at once, except those with their own secret or headers; to test a restore, start"
            " without --webhook-allow"
        )


def _write_logs(
    disk: Disk,
    repository: Repository,
    logs: Sequence[LogBackup],
    config: Config,
    progress: Progress,
) -> int:
    total = sum(one.end.lsn - one.start.lsn for one in logs)
    free = disk.free_bytes(config.data_dir)
    if total > free:
        raise DiskFull(
            f"no space in {config.data_dir}: the logs need {total:,} bytes and {free:,} are free"
        )
    # Only appends are limited by `max_record_bytes`.
    options = LogOptions(segment_bytes=config.segment_bytes, max_record_bytes=1)
    with progress("restoring", total) as advance:
        for one in logs:
            partition = PartitionId(one.log.topic, one.log.topic_id, one.log.partition)
            directory = DataDir(config.data_dir).partition(partition.directory)
            header = SegmentHeader(partition.log_id, wal_point(one.start))
            if one.chunks:
                import_log(disk, directory, header, _records(repository, one, advance), options)
            else:
                with closing(Log.open(disk, directory, options, log_id=header.log_id)) as log:
                    log.reset(header.start)
    return total


def _records(repository: Repository, backup: LogBackup, advance: Advance) -> Iterator[bytes]:
    for chunk in backup.chunks:
        data = repository.read(chunk)[max(0, backup.start.lsn - chunk.start_lsn) :]
        yield data
        advance(len(data), f"{backup.log.topic}/{backup.log.partition}")


@contextmanager
def _empty_directory(disk: Disk, path: str) -> Iterator[None]:
    """Lock an empty data directory for the duration of a restore.

    A marker file shows that the restore is in progress. If the restore fails, the files that it
    wrote are deleted.
    """
    disk.mkdir(path)
    _leftovers(disk, path)  # Before the lock as well, because locking writes a file.
    lock = disk.lock(DataDir(path).lock)
    try:
        remove_entries(disk, path, _leftovers(disk, path))
        RESTORING.set(disk, path)
        try:
            yield
        except BaseException:
            with suppress(OSError, BackupError):  # The marker stays then.
                remove_entries(disk, path, _leftovers(disk, path))
                RESTORING.clear(disk, path)
            raise
        RESTORING.clear(disk, path)
    finally:
        lock.release()


def _leftovers(disk: Disk, path: str) -> list[str]:
    """List the files left by an interrupted restore; raise BackupError if there are other files."""
    names = disk.listdir(path)
    removable = _CREATED if RESTORING.name in names else frozenset()
    found = [name for name in names if name not in _IGNORED]
    for name in found:
        if name.removesuffix(TEMPORARY_SUFFIX) not in removable:
            raise BackupError(
                f"{path} is not empty (it contains {name}), and restore never overwrites data:"
                " move it away, or use a new --data-dir"
            )
    return found
