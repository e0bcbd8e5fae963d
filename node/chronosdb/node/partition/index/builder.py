"""Building an index file from a range of the log, in short steps that a worker thread runs."""

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Final

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.index.event_index import FILE_EVENTS, Plan
from chronosdb.node.partition.index.index_file import Header, IndexFile, record_crc
from chronosdb.node.partition.index.rows import WORD_BYTES, Rows, body_sizes, fields
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.due import Due, Int64s, joined
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Slice, Stored, page_of
from chronosdb.node.partition.stored.records import Kind
from chronosdb.sched import PendingSet
from chronosdb.wal import File, Log, Record, crc32c, layout
from chronosdb.wal.crc import crc32c_each
from chronosdb.wal.disk import FLUSH_BYTES
from chronosdb.wire.limits import MAX_BATCH_EVENTS

#: One step handles this much: about a millisecond of work.
_STEP_BYTES: Final = 256 * 1024
_STEP_RECORDS: Final = 64
_STEP_EVENTS: Final = 2048
#: A larger body stays in the log only: it is worth a disk read of its own.
_COPY_BYTES_MAX: Final = 4096
#: Bodies are not copied if, on average, this many neighbours in the log also fire in a row.
_IN_ORDER: Final = 256


class Builder:
    """Builds one index file. All methods do blocking I/O."""

    def __init__(
        self,
        log: Log,
        plan: Plan,
        *,
        may_copy: bool,
        offset_ms: int = 0,
        hidden: PendingSet | None = None,
    ) -> None:
        self._hidden = hidden
        self._is_sparse = False
        #: How far log time is ahead of the clock.
        self._offset_ms = offset_ms
        self._log = log
        self._plan = plan
        self._may_copy = may_copy
        self._temporary = layout.event_index_path(log.directory, 0, 0) + layout.TEMPORARY_SUFFIX
        self._parts: list[Rows] = []
        self._moves: list[Due] = []
        self._events = self._records = 0
        #: The finished file, after the last step.
        self.result: IndexFile | None = None

    def steps(self) -> Iterator[None]:
        """Read a log range, sort its events and write the index file, yielding between steps.

        Raises:
            WalError: that range of the log cannot be read.
            OSError, UnusableIndex: the file cannot be written.
        """
        first_offset, last = yield from self._read()
        rows = Rows.joined(self._parts)
        self._parts.clear()
        yield
        disk = self._log.disk
        file = disk.open(self._temporary, create=True)
        try:
            file.truncate(0)
            yield from self._write(file, rows, first_offset, last)
        finally:
            file.close()
        path = layout.event_index_path(self._log.directory, self._plan.start_lsn, last.next_lsn)
        disk.rename(self._temporary, path)
        self.result = IndexFile(self._log, path)

    def abandon(self) -> None:
        """Delete the unfinished index file. If that fails, the next startup deletes it."""
        with suppress(OSError):
            self._log.disk.unlink(self._temporary)

    def _read(self) -> Generator[None, None, tuple[int, Record]]:
        """Scan the log for up to one index file's worth of events, yielding between steps.

        Return the event offset at which the scan began, and the last log record read.
        """
        plan = self._plan
        step: list[Record] = []
        published = 0
        for record in self._log.scan(plan.start_lsn, plan.stop_lsn):
            step.append(record)
            published += record.offsets
            if len(step) >= _STEP_RECORDS or record.next_lsn - step[0].lsn >= _STEP_BYTES:
                self._add(step)
                step = []
                yield
            full = self._events >= FILE_EVENTS or record.next_lsn >= plan.full_lsn
            if full and record.lsn >= plan.new_lsn:
                break
        self._add(step)
        return record.end.offset - published, record

    def _add(self, step: list[Record]) -> None:
        """Collect the events and reschedules of some consecutive log records."""
        step = list(records.flatten(step))
        if published := [record for record in step if record.kind == Kind.PUBLISH]:
            self._add_published(published)
        if moves := [records.read_due(record) for record in step if record.kind == Kind.MOVE]:
            self._moves.append(joined(moves))
        for record in step:
            if record.kind == Kind.CARRY:
                carry = Carry(record)
                page = Page(carry.batch, carry.published_ms)
                due = Due(carry.due_ms, carry.offsets)
                self._add_rows(page, due, [carry.count], [record.next_lsn])

    def _add_published(self, published: list[Record]) -> None:
        """Collect the events of PUBLISH records, as one batch unless that would be too large."""
        stored = [Stored(records.read_batch(r), r.offset, r.ts_ms) for r in published]
        counts = [decoded.batch.count for decoded in stored]
        if len(stored) > 1 and sum(counts) > MAX_BATCH_EVENTS:
            self._add_published(published[:-1])
            self._add_published(published[-1:])
            return
        page = page_of([Slice(decoded, 0, decoded.batch.count) for decoded in stored])
        offsets = np.arange(stored[0].start, stored[-1].stop)
        due = Due(np.frombuffer(page.batch.due, np.int64), offsets)
        self._add_rows(page, due, counts, [record.next_lsn for record in published])

    def _add_rows(self, page: Page, due: Due, counts: list[int], end_lsns: list[int]) -> None:
        """Build an index entry for each event in `page`, and keep the entries for writing.

        The events come from several log records. `counts` gives the number of events in each
        record. `end_lsns` gives the LSN at which each record ends.
        """
        rows = Rows.of(page)
        named = fields(rows.entries)
        sizes = body_sizes(named)
        ends = sizes.cumsum()
        shifts = np.array(end_lsns) - ends[np.cumsum(counts) - 1]
        named["body_at"] = ends - sizes + shifts.repeat(counts)
        named["sort_ms"], named["offset"] = due
        if self._hidden and (is_hidden := self._hidden.mask(due.offsets)).any():
            self._is_sparse = True
            rows = rows.take(np.flatnonzero(~is_hidden))
        fields(rows.entries)["body_crc"] = crc32c_each(rows.bodies.tolist())
        self._parts.append(rows)
        self._events += len(rows.bodies)
        self._records += len(counts)

    def _write(self, file: File, rows: Rows, first_offset: int, last: Record) -> Iterator[None]:
        """Sort the events by due time, and write and sync the file, yielding between steps."""
        named = fields(rows.entries)
        # An event may have been carried twice.
        offsets, by_offset = np.unique(named["offset"], return_index=True)
        slots = named["sort_ms"][by_offset].argsort(kind="stable")
        order = by_offset[slots]
        ranks = np.empty(len(order), "<u4")
        ranks[slots] = np.arange(len(order))
        copied = self._to_copy(rows, slots)
        carried = PendingSet()
        carried.add_many(offsets if self._is_sparse else offsets[offsets < first_offset])
        carried_raw = carried.to_bytes()
        moves = joined(self._moves)
        moves_raw = moves.due_ms.tobytes() + moves.offsets.tobytes()
        header = Header(
            start_lsn=self._plan.start_lsn,
            stop_lsn=last.next_lsn,
            last_lsn=last.lsn,
            last_crc=record_crc(self._log, last.lsn),
            first_offset=first_offset,
            stop_offset=last.end.offset,
            events=len(order),
            records=self._records,
            words=rows.entries.shape[1],
            first_ms=int(named["sort_ms"][order[0]]) if len(order) else 0,
            last_ms=int(named["sort_ms"][order[-1]]) if len(order) else 0,
            carried_bytes=len(carried_raw),
            moves=moves.size,
            moves_crc=crc32c(moves_raw),
            copied_bytes=int((body_sizes(named) * copied)[order].sum()),
            is_sparse=self._is_sparse,
        )
        file.pwrite([header.encode(), carried_raw, moves_raw, ranks.tobytes()], 0)
        position = flushed = header.bodies_at
        for rank in range(0, len(order), _STEP_EVENTS):
            yield
            some = order[rank : rank + _STEP_EVENTS]
            position = _write_rows(file, header, rows.take(some), copied[some], (rank, position))
            rows.bodies[some] = None  # freeing all of them at once would take milliseconds
            if position - flushed >= FLUSH_BYTES:
                file.fdatasync()
                flushed = position
        file.fdatasync()

    def _to_copy(self, rows: Rows, slots: Int64s) -> NDArray[np.bool_]:
        """Return a mask of the events whose bodies should be copied into the index file.

        Copies avoid scattered log reads. They are made for small, delayed events, and only if the
        order of due times differs much from the order in the log.
        """
        named = fields(rows.entries)
        jumps = np.count_nonzero(np.diff(slots) != 1)
        if not self._may_copy or jumps * _IN_ORDER <= len(slots):
            return np.zeros(len(named), np.bool_)
        scheduled: NDArray[np.bool_] = named["sort_ms"] > named["published_ms"] - self._offset_ms
        return scheduled & (body_sizes(named) <= _COPY_BYTES_MAX)


def _write_rows(
    file: File, header: Header, rows: Rows, copied: NDArray[np.bool_], at: tuple[int, int]
) -> int:
    """Write index entries and copied event bodies; return the byte offset after those bodies."""
    rank, position = at
    named = fields(rows.entries)
    sizes = body_sizes(named)[copied]
    named["body_at"][copied] = -(position + sizes.cumsum() - sizes)
    named["check"] = header.checksums(rows.entries)
    file.pwrite([rows.entries.tobytes()], header.entries_at + WORD_BYTES * header.words * rank)
    if bodies := b"".join(rows.bodies[copied].tolist()):
        file.pwrite([bodies], position)
    return position + len(bodies)
