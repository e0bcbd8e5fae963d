"""Dump a stopped cluster: each partition's leader log and checksums of every replica.

A "copy" line has the LSN, epoch and checksum of each record, so the checker can compare replicas.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

from chronosdb.node.commands.log import find_logs
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.wal import CorruptRecord, DataDir, Disk, Log, LogOptions, Record, with_journal
from tests.proof.dump import UNDUMPED_TOPICS, dump_log
from tests.proof.history import Recorder
from tests.proof.metadata_view import metadata_view

#: Records per history line.
_ROWS_PER_LINE: Final = 500
_OPTIONS: Final = LogOptions()


@dataclass(frozen=True, slots=True)
class Holder:
    """The disk and data directory of a stopped node."""

    disk: Disk
    data_dir: str


def dump_cluster(recorder: Recorder, nodes: Mapping[str, Holder]) -> None:
    """Record each leader's log as "log" observations and each replica as "copy" observations.

    `nodes` holds the current cluster members by name.
    """
    nodes = {name: Holder(with_journal(one.disk), one.data_dir) for name, one in nodes.items()}
    views = [metadata_view(one.disk, one.data_dir) for one in nodes.values()]
    view = max(views, key=lambda one: one.version)
    for topic, partition, copies in _partitions(view, nodes):
        place = {"topic": topic.name, "partition": partition}
        best = _last_leader(topic, partition, copies, nodes)
        for node, directory in copies.items():
            disk = nodes[node].disk
            leads = node == best
            for line in copy_lines(disk, directory):
                recorder.saw("copy", {**place, "node": node, "leads": leads, **line})
            if leads:
                dump_log(recorder, disk, directory, topic.name, partition)


def _partitions(
    view: ClusterView, nodes: Mapping[str, Holder]
) -> Iterator[tuple[TopicInfo, int, dict[str, str]]]:
    """Yield each partition with its replica directories by node."""
    found = {
        name: {path.rpartition("/")[2]: path for path in find_logs(one.disk, _partitions_of(one))}
        for name, one in nodes.items()
    }
    for topic in view.topics.values():
        for partition in range(topic.partitions) if topic.name not in UNDUMPED_TOPICS else ():
            name = f"{topic.id}-{partition}"
            replicas = topic.replicas[partition]
            copies = {node: found[node][name] for node in replicas if name in found.get(node, ())}
            if copies:
                yield topic, partition, copies


def _last_leader(
    topic: TopicInfo, partition: int, copies: Mapping[str, str], nodes: Mapping[str, Holder]
) -> str:
    """Return the leader, or else the in-sync replica with the highest epoch and longest log."""
    if topic.leaders[partition] in copies:
        return topic.leaders[partition]
    able = [node for node in topic.isrs[partition] if node in copies]

    def reach(node: str) -> tuple[int, int]:
        log = Log.open(nodes[node].disk, copies[node], _OPTIONS, log_id=None, writable=False)
        try:
            return log.last_epoch(), log.end_lsn
        finally:
            log.close()

    return max(able or copies, key=reach)


def _partitions_of(one: Holder) -> str:
    return DataDir(one.data_dir).partitions


def copy_lines(disk: Disk, directory: str) -> Iterator[dict[str, Any]]:
    """Yield a log's record checksums in chunks. The last chunk has its start and end LSN."""
    log = Log.open(with_journal(disk), directory, _OPTIONS, log_id=None, writable=False)
    try:
        records: list[Record] = []
        try:
            for record in log.scan():
                records.append(record)
                if len(records) == _ROWS_PER_LINE:
                    yield _columns(records)
                    records.clear()
        except CorruptRecord:
            pass  # `dump_log` reports a corrupt leader. A follower's dump just ends here.
        yield {**_columns(records), "begin": log.start_lsn, "end": log.end_lsn}
    finally:
        log.close()


def _columns(records: list[Record]) -> dict[str, Any]:
    return {
        "lsn": [record.lsn for record in records],
        "epoch": [record.epoch for record in records],
        "sum": [_sum(record) for record in records],
    }


def _sum(record: Record) -> str:
    """Return a checksum of the record's header fields and body."""
    head = (
        record.synced_lsn,
        record.kind,
        record.ts_ms,
        record.offset,
        record.offsets,
        record.position,
        record.positions,
    )
    return blake2b(repr(head).encode() + record.body, digest_size=8).hexdigest()
