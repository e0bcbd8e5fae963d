"""Helpers that read a partition's log directly from a node's disk."""

from dataclasses import dataclass, field
from typing import final

from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import Disk, Log, LogOptions, with_journal
from chronosdb.wal.layout import DataDir
from tests.support.in_process import DATA_DIR

#: The first partition of the first topic.
FIRST = PartitionId("t", 1, 0)


def open_log(disk: Disk, partition: PartitionId = FIRST) -> Log:
    """Open a partition's log read-only."""
    directory = DataDir(DATA_DIR).partition(partition.directory)
    return Log.open(
        with_journal(disk), directory, LogOptions(), log_id=partition.log_id, writable=False
    )


def empty_journal(disk: Disk, path: str = DATA_DIR) -> None:
    """Replay a killed node's journal, so that its log files are the only copy of their records."""
    data_dir = DataDir(path)
    StandaloneGuard(disk, data_dir).replay_journal()


@final
@dataclass(slots=True)
class LogSummary:
    """The events, firings and groups recorded in a log."""

    #: Message id of each offset.
    ids: list[str] = field(default_factory=list)
    #: Offset, due time and log time of each position.
    fired: list[tuple[int, int, int]] = field(default_factory=list)
    #: Every GROUP record: name and first position.
    groups: list[tuple[str, int]] = field(default_factory=list)


def read_log(disk: Disk, partition: PartitionId = FIRST) -> LogSummary:
    """Summarize a log, asserting that offsets and positions have no gaps (I6)."""
    summary = LogSummary()
    for record in open_log(disk, partition).scan():
        match record.kind:
            case Kind.PUBLISH:
                assert record.offset == len(summary.ids)
                summary.ids += [i.decode() for i in records.read_batch(record).ids()]
            case Kind.FIRE:
                assert record.position == len(summary.fired)
                due = records.read_due(record)
                rows = zip(due.offsets.tolist(), due.due_ms.tolist(), strict=True)
                summary.fired += [(offset, due_ms, record.ts_ms) for offset, due_ms in rows]
            case Kind.GROUP:
                group = records.read_group(record)
                summary.groups.append((group.group, group.start))
    return summary
