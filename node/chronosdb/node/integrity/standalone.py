"""Detects that a standalone node has lost acknowledged data, which no replica can restore.

The watermark file records how far each log and the metadata journal were synced. A node that finds
less refuses to start, until the files are restored or an operator accepts the loss.
node/RECOVERY.md lists all of recovery's decisions.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial

from chronosdb.node.datadir.identity import read_node_id
from chronosdb.node.datadir.instance import forked
from chronosdb.node.integrity.journal import JournalKeeper, OnLoss
from chronosdb.node.integrity.quarantine import Manifest, quarantine
from chronosdb.node.integrity.watermarks import NODE, Cell, Mark, Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import is_being_removed
from chronosdb.node.partition.views.state import acknowledged_lsn, discard_checkpoint
from chronosdb.raft import ClusterView, RaftError, Replica
from chronosdb.raft.offline import install_view, last_index, read_view
from chronosdb.wal import (
    DataDir,
    Disk,
    KeyValue,
    Log,
    LogCorrupt,
    LogMissing,
    LogOptions,
    WalError,
    layout,
)
from chronosdb.wal.kv import after_prefix
from chronosdb.wal.segment import LOG_ID_BYTES


class DataLost(WalError):
    """Acknowledged data may be lost, and the node has no replica to restore it from."""


class JournalDamaged(DataLost):
    """The commit journal cannot be replayed in full."""


class StandaloneGuard:
    """Keeps and checks the watermarks of a standalone node. Its methods do blocking I/O."""

    def __init__(self, disk: Disk, data_dir: DataDir) -> None:
        self._disk = disk
        self._data_dir = data_dir
        self._watermarks = Watermarks(disk, data_dir.watermarks)
        self._raft_index = self._watermarks.cell(NODE, Mark.RAFT_INDEX)
        self.keeper = JournalKeeper(disk, data_dir, self._watermarks)
        #: What an operator can do about a loss.
        self.remedy = (
            "Restore a backup, or keep what can be saved with"
            f" `chronos log replay {data_dir.path} --accept-loss`"
        )

    def remedy_for_damage(self, identity: PartitionId) -> str:
        """Return what an operator can do about a damaged record in the middle of a log."""
        return (
            "Restore a backup. Or, to keep the other records: stop the node, run"
            f" `chronos log replay {self._data_dir.path}`, move the folder"
            f" {self._data_dir.partition(identity.directory)} out of the data directory, run"
            f" `chronos log replay {self._data_dir.path} --accept-loss`, start the node, and run"
            f" `chronos log republish FOLDER --topic {identity.topic}`. Events that were acked are"
            " then delivered again"
        )

    def check_raft(self, replica: Replica) -> None:
        """Raise DataLost if the metadata journal is shorter than it was."""
        if replica.last_index < self._raft_index.value:
            raise DataLost(
                f"the metadata in {self._data_dir.raft} ends at entry {replica.last_index}, but was"
                f" synced up to {self._raft_index.value}. Topics, groups, users or schedules are"
                f" lost. {self.remedy}"
            )

    def track_raft(self, replica: Replica) -> Callable[[], None] | None:
        """Return the work that records the applied index, once the metadata journal holds it."""
        # The applied index starts low after a restart. Entry 1 counts as applied without a sync.
        if replica.applied_index <= max(1, self._raft_index.value):
            return None
        return partial(self._raft_index.set, replica.applied_index)

    def replay_journal(self, on_loss: OnLoss | None = None) -> int:
        """Move the journal into the logs, and return their number.

        Raises:
            JournalDamaged: without `on_loss`, if records may be lost. The journal is kept.
        """
        return self.keeper.replay(on_loss or self._refuse, self._unaccounted)

    def synced(self, identity: PartitionId) -> Cell:
        """Return the watermark of a log's own files. Event loop only."""
        return self._watermarks.cell(identity.log_id, Mark.SYNCED_LSN)

    def logs(self) -> dict[bytes, int]:
        """Return, by id, the watermark of each log that was ever synced. Event loop only."""
        marks = self._watermarks
        return {
            one: lsn for one in marks.log_ids if (lsn := marks.cell(one, Mark.SYNCED_LSN).value)
        }

    def forget(self, identity: PartitionId) -> None:
        """Erase the watermark of a log that was deleted. Event loop only."""
        self._watermarks.release(identity.log_id)

    def forget_deleted(self, view: ClusterView) -> None:
        """Erase the watermarks of logs whose topics are not in the metadata. Event loop only."""
        live = {topic.id for topic in view.topics.values()}
        known = self._watermarks.log_ids
        self._watermarks.retain({i for i in known if PartitionId.of_log_id(i).topic_id in live})

    def quarantine_unknown(self, view: ClusterView, views: KeyValue, now_ms: int) -> None:
        """Set aside the logs of topics that the metadata has lost: new topics will get their ids."""
        names = self._disk.listdir(self._data_dir.partitions)
        for one in filter(None, map(PartitionId.of_directory, names)):
            directory = self._data_dir.partition(one.directory)
            if one.topic_id >= view.next_topic_id and not is_being_removed(self._disk, directory):
                views.namespaced(one.log_id).delete_range(b"")
                quarantine(self._disk, directory, Manifest("", 0, now_ms))
        if self._watermarks.is_dirty:  # A new topic must not inherit a watermark either.
            self._watermarks.sync()

    def accept_loss(self, views: KeyValue) -> Iterator[str]:
        """Let the node start with the logs and metadata that have lost their ends; describe each.

        Raises:
            DataLost: at the end, if a log is corrupt before its end. That log is left as it is.
        """
        names = self._disk.listdir(self._data_dir.partitions)
        present = (one.log_id for one in filter(None, map(PartitionId.of_directory, names)))
        corrupt = []
        for log_id in sorted({*self.logs(), *_logs_with_views(views), *present}):
            one = PartitionId.of_log_id(log_id)
            store = views.namespaced(log_id)
            directory = self._data_dir.partition(one.directory)
            if one.directory in names and is_being_removed(self._disk, directory):
                continue
            known_lsn = max(self.synced(one).value, acknowledged_lsn(store, log_id))
            if (end_lsn := self._end_lsn(directory)) is None:
                if (end_lsn := self._end_lsn_without_index(directory)) is None:
                    corrupt.append(directory)
                    continue
            elif end_lsn >= known_lsn:
                continue
            discard_checkpoint(store)
            self.synced(one).set(end_lsn)
            yield f"log {one.directory} ends at lsn {end_lsn}, but was synced beyond that"
        synced = self._raft_index.value
        if synced and (index := last_index(self._disk, self._data_dir.raft)) < synced:
            yield f"the metadata ends at entry {index}, but was synced up to {synced}"
            self._raft_index.set(0)
        self._fork()
        self._watermarks.sync()
        if corrupt:
            raise DataLost(
                f"the node still cannot start, because more than the end of {', '.join(corrupt)} is"
                " damaged. Restore a backup. Or move that log out of the data directory, run this"
                " command again, and save its readable events with `chronos log republish --topic`"
            )

    def _fork(self) -> None:
        """Have the next start begin a new instance, which ignores the acks of lost deliveries."""
        if not self._disk.exists(self._data_dir.raft):
            return
        view = read_view(self._disk, self._data_dir.raft)
        if view.instance and view.nodes:
            node_id = read_node_id(self._disk, self._data_dir) or next(iter(view.nodes))
            install_view(self._disk, self._data_dir.raft, forked(view), [node_id])

    def _end_lsn(self, directory: str) -> int | None:
        """Return where a log ends, 0 if it is missing, or None if it is corrupt."""
        try:
            log = Log.open(self._disk, directory, LogOptions(), log_id=None, writable=False)
        except LogMissing:
            return 0
        except LogCorrupt:
            return None
        log.close()
        return None if log.recovery.corruption else log.end_lsn

    def _end_lsn_without_index(self, directory: str) -> int | None:
        """Delete the index files of a log's end if they alone make it corrupt; see `_end_lsn`."""
        disk = self._disk
        names = self._disk.listdir(directory)
        last_base = max((layout.segment_base(name) or 0 for name in names), default=0)
        bases = (base for base in map(layout.sidecar_base, names) if base is not None)
        paths = [layout.sidecar_path(directory, base) for base in bases if base >= last_base]
        for path in paths:
            disk.rename(path, path + layout.TEMPORARY_SUFFIX)
        end_lsn = self._end_lsn(directory)
        for path in paths:
            if end_lsn is None:
                disk.rename(path + layout.TEMPORARY_SUFFIX, path)
            else:
                disk.unlink(path + layout.TEMPORARY_SUFFIX)
        disk.fsync_dir(directory)
        return end_lsn

    def _unaccounted(self, names: Collection[str]) -> list[str]:
        """Return those logs with a missing segment whose topic is not known to be deleted."""
        try:
            view = read_view(self._disk, self._data_dir.raft)
        except RaftError:
            return list(names)
        live = {topic.id for topic in view.topics.values()}
        return [
            one.directory
            for one in filter(None, map(PartitionId.of_directory, names))
            if one.topic_id in live or one.topic_id >= view.next_topic_id
        ]

    def _refuse(self, _logs: Collection[str], why: str) -> None:
        raise JournalDamaged(
            f"the journal in {self._data_dir.journal} cannot be replayed: {why}. Events of the last"
            f" minute before the crash may be lost. {self.remedy}"
        )


def _logs_with_views(views: KeyValue) -> Iterator[bytes]:
    """Yield the id of each log that has rows in the store, which begin with it."""
    start: bytes | None = b""
    while start is not None and (row := next(views.scan(start), None)) is not None:
        yield (log_id := row[0][:LOG_ID_BYTES])
        start = after_prefix(log_id)
