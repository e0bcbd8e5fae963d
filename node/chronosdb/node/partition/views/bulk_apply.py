"""Applies consecutive publishes, firings and acks together, because a view's cost is per call.

Among these records, only a firing depends on another: on its event's publish. So they can be applied
kind by kind. The result is that of `PartitionState.apply` for each.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, final

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.views.dedup import DedupIndex
from chronosdb.node.partition.views.groups import Groups
from chronosdb.node.partition.views.key_index import KeyIndex
from chronosdb.node.partition.views.recent_ends import RecentEnds
from chronosdb.node.partition.views.timers import Timers
from chronosdb.wal import Record
from chronosdb.wal.record import HEADER_BYTES
from chronosdb.wire.batch import HEAD_OF_ONE, TARGETED, EventBatch

_PUBLISH: Final = int(records.Kind.PUBLISH)
_FIRE: Final = int(records.Kind.FIRE)
_SETTLE: Final = int(records.Kind.SETTLE)
_ID_AT: Final = HEAD_OF_ONE.size
#: A larger batch is bulk enough.
_EVENTS_MAX: Final = 64


def steps(scan: Iterable[Record], nbytes: int) -> Iterator[list[Record]]:
    """Cut a scan into lists that each end with the record that reaches `nbytes`."""
    step: list[Record] = []
    left = nbytes
    for record in scan:
        step.append(record)
        left -= HEADER_BYTES + len(record.body)
        if left <= 0:
            yield step
            step = []
            left = nbytes
    if step:
        yield step


@final
class Bulk:
    """The changes of one series of records."""

    def __init__(
        self, timers: Timers, dedup: DedupIndex, groups: Groups, keys: KeyIndex, ends: RecentEnds
    ) -> None:
        self._ends = ends
        self._timers = timers
        self._dedup = dedup
        self._groups = groups
        self._keys = keys
        self._ids: list[bytes] = []
        self._dues: list[int] = []
        self._fires: list[Record] = []
        self._acks: dict[str, list[bytes]] = {}
        self.last_publish: Record | None = None

    def gather(self, step: Sequence[Record], first: int, epoch: int) -> int:
        """Take records from index `first` on, and return the index of one to apply alone.

        That is the last at the latest.
        """
        span_end_ms = self._dedup.span_end_ms
        for index in range(first, len(step) - 1):
            record = step[index]
            kind = record.kind
            if record.epoch != epoch:
                return index
            if kind == _FIRE and record.ts_ms < span_end_ms:
                self._fires.append(record)
            elif kind == _SETTLE and not (body := records.read_settle(record)).reason:
                self._acks.setdefault(body.group, []).append(body.runs)
                self._ends.note(body.group, body.runs, record)
            elif kind != _PUBLISH or not self._take_publish(record):
                return index
        return len(step) - 1

    def _take_publish(self, record: Record) -> bool:
        body = record.body
        count, due_ms, _, _, has_key, id_len, flags = HEAD_OF_ONE.unpack_from(body)
        if count == 1 and not flags & TARGETED:
            self._ids.append(body[_ID_AT : _ID_AT + id_len].tobytes())
            self._dues.append(due_ms)
        elif count > _EVENTS_MAX or (batch := EventBatch(body)).has_targeted:
            return False
        else:
            self._ids += batch.ids()
            self._dues += batch.due
            has_key = any(batch.key_len)
        if has_key:
            self._keys.note(record.lsn, record.next_lsn, EventBatch(body))
        self.last_publish = record
        return True

    def apply(self) -> None:
        """Pass the gathered changes to the views."""
        if (last := self.last_publish) is not None:
            stop = last.offset + last.offsets
            offsets = range(stop - len(self._ids), stop)
            self._dedup.add(dict(zip(self._ids, offsets, strict=True)))
            self._timers.publish(np.array(self._dues, np.int64), offsets.start)
        if self._fires:
            due = _fired(self._fires)
            self._timers.fire(due)
            self._dedup.add_fired(due.offsets, self._fires[-1])
        for name, packed in self._acks.items():
            if (group := self._groups.get(name)) is not None:
                for start, stop in _joined(packed):
                    group.settle(start, stop)


def _fired(fires: Sequence[Record]) -> Due:
    """Decode FIRE records as one."""
    if len(fires) == 1:
        return records.read_due(fires[0])
    values = np.frombuffer(b"".join([one.body for one in fires]), np.int64)
    counts = np.repeat([len(one.body) // 16 for one in fires], 2)
    is_time = np.tile([False, True], len(fires)).repeat(counts)
    return Due(values[is_time], values[~is_time])


def _joined(packed: Sequence[bytes]) -> list[list[int]]:
    """Decode runs of positions, and join those that touch."""
    runs: list[list[int]] = []
    for start, stop in sorted(records.unpack_runs(b"".join(packed))):
        if runs and runs[-1][1] == start:
            runs[-1][1] = stop
        else:
            runs.append([start, stop])
    return runs
