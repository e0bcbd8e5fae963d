"""Removing the files and derived state of partitions that were deleted or reassigned.

A topic is deleted from the metadata first. Its directories are removed next, or at startup after a
crash. Topic ids ascend, so an unknown id below the metadata's next id belongs to a deleted topic.
Directories with higher ids are kept, so that outdated metadata cannot cause data loss.

A reassigned partition may return to this node. A marker file beside its directory keeps a partly
removed directory from being opened as a log.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.state import purge_outbox
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.wal import Disk, DiskFull, KeyValue
from chronosdb.wal.layout import DataDir, join

logger = logging.getLogger(__name__)

#: Suffix of the file that marks a directory as being removed.
_MARKER: Final = ".removed"
_STEP_ROWS: Final = 1000


def remove_partition(disk: Disk, data_dir: DataDir, views: KeyValue, identity: PartitionId) -> None:
    """Delete a closed partition's files and derived state. Does blocking I/O."""
    for _ in removal_steps(disk, data_dir, views, identity):
        pass


def removal_steps(
    disk: Disk, data_dir: DataDir, views: KeyValue, identity: PartitionId
) -> Iterator[bool]:
    """Do the work of `remove_partition`, and yield True between its steps.

    A marker file exists throughout, so that startup can finish an interrupted removal. The log goes
    first, because deleting from the key-value store needs free disk space.
    """
    mark_for_removal(disk, data_dir, identity)
    directory = data_dir.partition(identity.directory)
    if disk.exists(directory):
        for name in disk.listdir(directory):
            disk.unlink(join(directory, name))
        disk.fsync_dir(directory)
        disk.rmdir(directory)
        disk.fsync_dir(data_dir.partitions)
    store = views.namespaced(identity.log_id)
    try:
        purge_outbox(store)
    except DiskFull as error:
        logger.warning("payloads of %s may remain in the views: %s", identity.directory, error)
    yield from _delete_rows(store)
    unmark(disk, data_dir, identity)


def _delete_rows(store: KeyValue) -> Iterator[bool]:
    """Empty a partition's views.

    The first row goes last, after the tombstones of the others. Until then it keeps the scans of the
    neighbouring partition from running into those.
    """
    first = None
    start = b""
    while len(keys := [key for key, _ in islice(store.scan(start), _STEP_ROWS)]) == _STEP_ROWS:
        first = first or keys.pop(0)
        store.write((), keys)
        start = keys[-1]
        yield True
    if first is not None:
        with suppress(DiskFull):
            store.compact(first + b"\0", start)
    store.delete_range(b"")


def mark_for_removal(disk: Disk, data_dir: DataDir, *identities: PartitionId) -> None:
    """Have the next start remove partitions, unless `unmark` is called first. Blocking I/O."""
    for identity in identities:
        marker = join(data_dir.partitions, identity.directory + _MARKER)
        if not disk.exists(marker):
            disk.open(marker, create=True).close()
    disk.fsync_dir(data_dir.partitions)


def unmark(disk: Disk, data_dir: DataDir, *identities: PartitionId) -> None:
    """Undo `mark_for_removal`. Does blocking I/O."""
    for identity in identities:
        disk.unlink(join(data_dir.partitions, identity.directory + _MARKER))
    disk.fsync_dir(data_dir.partitions)


def is_being_removed(disk: Disk, directory: str) -> bool:
    """Tell whether a partition's directory is being removed or is already gone."""
    return disk.exists(directory + _MARKER) or not disk.exists(directory)


def remove_orphans(
    disk: Disk,
    data_dir: DataDir,
    views: KeyValue,
    cluster: ClusterView,
    node_id: str | None = None,
) -> None:
    """Finish partition removals that a crash interrupted. Does blocking I/O.

    With `node_id`, also remove the partitions that were reassigned away from that node.
    """
    # A killed process may have deleted a marker without syncing that. A later power cut would bring
    # the marker back, beside a partition that is in use by then.
    disk.fsync_dir(data_dir.partitions)
    known = {topic.id: topic for topic in cluster.topics.values()}
    for name in disk.listdir(data_dir.partitions):
        marked = PartitionId.of_directory(name.removesuffix(_MARKER))
        if name.endswith(_MARKER) and marked is not None:
            remove_partition(disk, data_dir, views, marked)
    for name in disk.listdir(data_dir.partitions):
        identity = PartitionId.of_directory(name)
        if identity is None:
            continue
        topic = known.get(identity.topic_id)
        if topic is not None and identity.partition >= topic.partitions:
            # A copy for a split. While that is sealing, it may be committed on the strength of this copy.
            if not topic.is_sealing:
                remove_partition(disk, data_dir, views, identity)
            continue
        if topic is not None and (
            node_id is None or has_replica(topic, identity.partition, node_id)
        ):
            continue
        if identity.topic_id >= cluster.next_topic_id:
            logger.warning("partition directory %s is unknown to the metadata; keeping it", name)
            continue
        why = "its topic was deleted" if topic is None else "it was reassigned to other nodes"
        logger.info("removing partition directory %s: %s", name, why)
        remove_partition(disk, data_dir, views, identity)


def has_replica(topic: TopicInfo, partition: int, node_id: str) -> bool:
    """Tell whether the metadata assigns a replica of the partition to the given node.

    Also return True if the partition has not been assigned to any node yet.
    """
    if partition >= topic.partitions:
        return False
    replicas = topic.replicas[partition]
    return not replicas or node_id in replicas
