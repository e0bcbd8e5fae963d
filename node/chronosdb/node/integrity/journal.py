"""The journal's life cycle: replayed before any partition opens, and deleted at a clean stop.

The watermark file records how far the journal was synced. That exposes a journal that was cut,
deleted or replaced by an older copy, which is a loss for every partition on the node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from chronosdb.node.integrity.watermarks import NODE, Mark, Watermarks, read_node_marks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.wal import DataDir, Disk, Journal, LogOptions, WalError
from chronosdb.wal.journal_replay import (
    JournalContent,
    read_journal,
    read_live,
    remove_journal,
    replay,
)

logger = logging.getLogger(__name__)

#: Durably records that the named logs may lack acknowledged records, for a reason; or raises.
OnLoss = Callable[[Collection[str], str], None]


class JournalDamaged(WalError):
    """Acknowledged records may be lost, and the node has no replica to restore them from."""


def refuse_loss(data_dir: DataDir, _logs: Collection[str], why: str) -> None:
    """Stop the start of a standalone node whose journal cannot be replayed in full."""
    raise JournalDamaged(
        f"the journal in {data_dir.journal} cannot be replayed: {why}. Events of the last minute"
        " before the crash may be lost. Restore a backup, or keep what can be saved with"
        f" `chronos log replay {data_dir.path} --accept-loss`"
    )


def inspect_journal(disk: Disk, data_dir: DataDir) -> JournalContent:
    """Return a journal's entries, and whether any are missing. The node may be running."""

    def bounds() -> tuple[int, int]:
        marks = read_node_marks(disk, data_dir.watermarks)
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

    def replay(self, on_loss: OnLoss) -> int:
        """Write the journal's entries to their logs and delete it; return the number of logs.

        Raises:
            LogFailed: the disk failed. The journal is intact.
        """
        start, synced = self._start.value, self._synced.value
        content = read_journal(self._disk, self._data_dir.journal, start, synced, sync=True)
        if content.damage:
            names = self._disk.listdir(self._data_dir.partitions)
            on_loss([name for name in names if PartitionId.of_directory(name)], content.damage)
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
        disk, directory, start_lsn = self._disk, self._data_dir.journal, self._start.value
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
