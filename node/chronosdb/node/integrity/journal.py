"""The journal's life cycle: replayed before any partition opens, and deleted at a clean stop.

The watermark file records how far the journal was synced. That exposes a journal that was cut,
deleted or replaced by an older copy, which is a loss for every partition on the node.
"""

import logging
from collections.abc import Callable, Collection

from chronosdb.node.integrity.watermarks import NODE, Mark, Watermarks, read_marks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.wal import DataDir, Disk, Journal, LogOptions, WalError
from chronosdb.wal.journal_replay import (
    OBSOLETE_SUFFIX,
    JournalContent,
    missing_segments,
    read_journal,
    read_live,
    remove_journal,
    replay,
)

logger = logging.getLogger(__name__)

#: Durably records that the named logs may lack acknowledged records, for a reason; or raises.
OnLoss = Callable[[Collection[str], str], None]
#: Given the logs that lack a segment with entries, returns those that were not deleted on purpose.
Unaccounted = Callable[[Collection[str]], Collection[str]]


class JournalMisplaced(WalError):
    """The journal's directory cannot be renamed, which is how a journal is deleted atomically."""


def inspect_journal(disk: Disk, data_dir: DataDir) -> JournalContent:
    """Return a journal's entries, and whether any are missing. The node may be running."""

    def bounds() -> tuple[int, int]:
        marks = read_marks(disk, data_dir.watermarks)
        return marks.get(Mark.JOURNAL_START, 0), marks.get(Mark.JOURNAL_SYNCED, 0)

    return read_live(disk, data_dir, bounds)


class JournalKeeper:
    """Replays, creates and deletes the journal of one data directory. Does blocking I/O."""

    def __init__(self, disk: Disk, data_dir: DataDir, watermarks: Watermarks) -> None:
        self._disk = disk
        self._data_dir = data_dir
        self._watermarks = watermarks
        self._start = watermarks.cell(NODE, Mark.JOURNAL_START)
        self._synced = watermarks.cell(NODE, Mark.JOURNAL_SYNCED)

    def replay(self, on_loss: OnLoss, unaccounted: Unaccounted | None = None) -> int:
        """Write the journal's entries to their logs and delete it; return the number of logs.

        Entries for a missing segment are a loss if `unaccounted` says so. Without that callback, the
        replica's raised watermark reports them when its log is opened.

        Raises:
            JournalMisplaced: nothing was changed.
            LogFailed: the disk failed. The journal is intact.
        """
        for path in (self._data_dir.journal, self._data_dir.journal + OBSOLETE_SUFFIX):
            if self._disk.is_redirected(path):
                raise JournalMisplaced(
                    f"{path} is a symbolic link or a mount point, but the node deletes and creates"
                    " that directory as it runs. Replace it with a plain directory that holds the"
                    " same files, if any. To use another disk, move the whole data directory"
                )
        start = self._start.value
        synced = self._synced.value
        content = read_journal(self._disk, self._data_dir.journal, start, synced, sync=True)
        if content.damage:
            names = self._disk.listdir(self._data_dir.partitions)
            on_loss([name for name in names if PartitionId.of_directory(name)], content.damage)
        missing = missing_segments(self._disk, self._data_dir, content)
        if unaccounted and missing and (gone := unaccounted(missing)):
            on_loss(gone, f"it has records for missing segments of the logs {', '.join(gone)}")
        if lost := replay(self._disk, self._data_dir, content):
            on_loss(lost, f"its records cannot be written to the logs {', '.join(lost)}")
        if not content.damage:
            self._raise_watermarks(content, lost)
        if content.writes:
            logger.info("replayed the journal into %d logs", len(content.writes))
        self._remove(content.end_lsn)
        return len(content.writes)

    def create(self, options: LogOptions) -> Journal:
        """Return an empty journal. Call this after `replay`."""
        disk = self._disk
        directory = self._data_dir.journal
        start_lsn = self._start.value
        return Journal(
            disk, directory, options, start_lsn, on_synced=self._synced.set, remove=self._remove
        )

    def _raise_watermarks(self, content: JournalContent, lost: Collection[str]) -> None:
        """Record what the journal knew of the replicas, as a sync of their logs would have."""
        known = self._watermarks.log_ids
        for name, writes in content.writes.items():
            identity = PartitionId.of_directory(name)
            if identity is not None and identity.log_id in known and name not in lost:
                end_lsn = writes[-1].lsn + len(writes[-1].data)
                marks = {Mark.SYNCED_LSN: end_lsn, Mark.COMMITTED_LSN: content.committed_lsns[name]}
                for mark, lsn in marks.items():
                    cell = self._watermarks.cell(identity.log_id, mark)
                    cell.set(max(cell.value, lsn))

    def _remove(self, end_lsn: int) -> None:
        """Delete a journal that ends at `end_lsn`, and whose logs were all synced."""
        if end_lsn > self._start.value or self._synced.value:
            self._start.set(max(end_lsn, self._synced.value, self._start.value))
            self._synced.set(0)
            self._watermarks.sync()
        remove_journal(self._disk, self._data_dir.journal)
