"""The order in which a standalone node opens its stored partitions at a start."""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Final, TypeAlias

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.state import saved_meta
from chronosdb.raft import TopicInfo
from chronosdb.wal import KeyValue

#: A topic and one of its partitions.
Stored: TypeAlias = tuple[TopicInfo, int]

#: Opening this many partitions takes about half a second, so a start does not defer any.
FEW_PARTITIONS: Final = 48


def start_order(
    stored: Sequence[Stored], views: KeyValue, synced: Mapping[bytes, int], now_ms: int
) -> tuple[list[Stored], list[Stored]]:
    """Return the partitions to open before serving, and the others, soonest due first.

    `synced` says how far each log is known to reach. Does blocking I/O.
    """
    if len(stored) <= FEW_PARTITIONS or any(topic.running_split for topic, _ in stored):
        return list(stored), []

    def urgency(one: Stored) -> tuple[float, int]:
        topic, index = one
        log_id = PartitionId(topic.name, topic.id, index).log_id
        meta = saved_meta(views.namespaced(log_id))
        due_ms = inf if meta is None or meta.next_work_ms is None else meta.next_work_ms
        # The records after the checkpoint may be due at any time.
        unsaved = synced.get(log_id, 0) - (0 if meta is None else meta.applied_lsn)
        return (min(due_ms, now_ms), -unsaved) if unsaved > 0 else (due_ms, 0)

    first = [one for one in stored if _is_needed_first(one[0])]
    later = [one for one in stored if not _is_needed_first(one[0])]
    return first, sorted(later, key=urgency)


def _is_needed_first(topic: TopicInfo) -> bool:
    """Tell whether other partitions rely on a topic's: it logs transactions, or may lend events."""
    return topic.name.startswith("_") or bool(topic.past_splits)
