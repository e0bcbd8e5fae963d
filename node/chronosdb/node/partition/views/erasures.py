"""The events that were erased, and how far this replica has removed their bytes from its files."""

from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue, Record

#: The prefix of this view's rows in a partition's store.
PREFIX: Final = b"erasure:"
_HEAD: Final = b"head"
_REMOVED: Final = b"removed"
_JOBS: Final = b"job:"


class Job(NamedTuple):
    """An ERASE record, with its end and time."""

    end_lsn: int
    ts_ms: int
    erasure: records.Erasure


_decode_head: Final = msgspec.msgpack.Decoder(tuple[int, bytes]).decode
_decode_job: Final = msgspec.msgpack.Decoder(Job).decode


class Erasures(View):
    """The erasures of one replica."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        #: How often `redo` was called.
        self.redone = 0
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        self.offsets = PendingSet()
        #: The end of the last ERASE record; 0 if there was none.
        self.end_lsn = 0
        #: This replica's files hold nothing that an ERASE record up to here has erased.
        self.removed_lsn = 0
        #: The end and time of each later ERASE record.
        self._waiting: deque[tuple[int, int]] = deque()
        self._fresh: list[Job] = []
        self._is_changed = False

    @property
    def since_ms(self) -> int | None:
        """The time of the oldest erasure whose bytes may still be in this replica's files."""
        if self.removed_lsn >= self.end_lsn:
            return None
        return self._waiting[0][1] if self._waiting else 0

    def apply(self, record: Record) -> records.Erasure:
        """Apply an ERASE record, and return its body."""
        job = Job(record.next_lsn, record.ts_ms, records.read_erasure(record))
        self.add(np.frombuffer(job.erasure.offsets, np.int64))
        self.end_lsn = job.end_lsn
        self._fresh.append(job)
        self._waiting.append(job[:2])
        return job.erasure

    def add(self, offsets: Int64s) -> None:
        """Note that events are erased."""
        self.offsets.add_many(offsets)
        self._is_changed = True

    def add_all(self, offsets: PendingSet) -> None:
        """Hide events as if they were erased, but leave their bytes until an erasure names them."""
        self.offsets.add_all(offsets)
        self._is_changed = True

    def load(self, _lsn: int, /) -> None:
        if (raw := self._store.get(_HEAD)) is not None:
            self.end_lsn, offsets = _decode_head(raw)
            self.offsets = PendingSet.from_bytes(offsets)
            self.removed_lsn = min(self.end_lsn, int.from_bytes(self._store.get(_REMOVED) or b""))
            self._waiting.extend(job[:2] for job in self.saved_jobs())

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        rows: list[tuple[bytes, object]] = [(_job_key(job.end_lsn), job) for job in self._fresh]
        if self._is_changed:
            rows.append((_HEAD, (self.end_lsn, self.offsets.to_bytes())))
        self._fresh = []
        self._is_changed = False
        return Changes((key, msgspec.msgpack.encode(value)) for key, value in rows)

    def saved_jobs(self) -> Iterator[Job]:
        """Yield the unfinished erasures that a checkpoint has saved. Does blocking I/O."""
        for _, raw in self._store.scan(_job_key(self.removed_lsn + 1), _job_key(2**63)):
            yield _decode_job(raw)

    def save_removed(self, lsn: int, start_lsn: int) -> None:
        """Store that the erasures up to `lsn` are finished. Does blocking I/O.

        Their jobs are deleted only below `start_lsn`, the start of the log, because `redo` may need
        the others. Call `removed` afterwards, on the event loop.
        """
        self._store.write([(_REMOVED, lsn.to_bytes(8))])
        self._store.delete_range(_JOBS, _job_key(min(lsn, start_lsn)))

    def removed(self, lsn: int) -> None:
        """Note that the erasures up to `lsn` are finished."""
        self.removed_lsn = lsn
        while self._waiting and self._waiting[0][0] <= lsn:
            self._waiting.popleft()

    def redo(self) -> None:
        """Check all erasures again at once, because records were copied from another replica."""
        if self.end_lsn:
            self.redone += 1
            self.removed_lsn = 0
            self._waiting.appendleft((0, 0))


def forget_removal(store: KeyValue) -> None:
    """Have the next start check all erasures of a partition's `store` again. Does blocking I/O."""
    if store.get(PREFIX + _REMOVED) is not None:
        store.write((), [PREFIX + _REMOVED])


def _job_key(lsn: int) -> bytes:
    return _JOBS + lsn.to_bytes(8)
