"""Decides when a log's open segment is sealed before it is full. Retention deletes only sealed ones.

The leader decides, and writes a SEAL record, so that all replicas end the segment at the same LSN.
"""

from typing import Final

from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import Log, Record, SegmentInfo

_HOUR_MS: Final = 3_600_000
#: A segment is sealed at this fraction of the retention time or size.
_SEGMENTS: Final = 8
_SPAN_MAX_MS: Final = 24 * _HOUR_MS
#: Even without a limit, a segment of this size is sealed after an hour. A limit that is set later,
#: to free a full disk, then finds old segments to delete.
_LARGE_BYTES: Final = 8 * 1024 * 1024
#: Records that retention itself or a start writes. Deleting only those would gain nothing.
_RESTATED: Final = frozenset(
    {Kind.SEAL, Kind.GROUPS, Kind.RECEIVED, Kind.EPOCH, Kind.KEEP, Kind.PRODUCERS, Kind.CLOCK}
)


def is_large(segment: SegmentInfo, now_ms: int) -> bool:
    """Tell whether the open segment is to be sealed whatever the retention limits are."""
    return segment.nbytes >= _LARGE_BYTES and segment.start.ts_ms <= now_ms - _HOUR_MS


def span_ms(retention_ms: int) -> int:
    """Return the age at which a segment is sealed under a limit on age."""
    return min(retention_ms // _SEGMENTS, _SPAN_MAX_MS)


def size_bytes(retention_bytes: int) -> int:
    """Return the size at which a segment is sealed under a limit on size."""
    return retention_bytes // _SEGMENTS


def has_news(log: Log, start_lsn: int, stop_lsn: int) -> bool:
    """Tell whether a range of the log holds more than restated live state. Does blocking I/O.

    Without this check, an idle partition's pending events would be rewritten again and again.
    """
    return any(map(_is_news, log.scan(start_lsn, stop_lsn)))


def _is_news(record: Record) -> bool:
    if record.kind == Kind.CARRY:
        return not Carry(record).pending.all()
    return record.kind not in _RESTATED
