"""Listing, counting and cancelling a partition's pending events.

Each page reflects the state when it is read, and continues after the previous page's last event. An
event that stays pending and unchanged throughout appears exactly once. Work is done in steps, so
that a range of millions does not block the event loop.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.reading.key_search import FOUND_MAX
from chronosdb.node.partition.stored.carry import Bools
from chronosdb.node.partition.stored.due import NOTHING, Due, Int64s, Mark, joined
from chronosdb.node.partition.stored.due import after as following
from chronosdb.node.partition.stored.page import Page as EventPage
from chronosdb.node.partition.views.due_counts import MINUTE_MS
from chronosdb.node.partition.views.timer_index import Portion
from chronosdb.node.partition.views.timers import Timers
from chronosdb.node.partition.writing.changes import CancelManyProposal
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.wal import ViewsCorrupt
from chronosdb.wire.messages import Selector
from chronosdb.wire.tasks import task_of

#: Timers read at a time. The number doubles within a request, because larger reads are cheaper.
_STEP_MIN: Final = 256
_STEP_MAX: Final = 16_384
#: How often a read of timers is tried. It is repeated if a newer checkpoint ended during it,
#: because that could hide events that were published meanwhile.
_ATTEMPTS: Final = 3
#: The events whose names one step compares, and the steps of one page of a selection by name.
_STEP_NAMES: Final = 2048
_PAGE_STEPS: Final = 16


@dataclass(frozen=True, slots=True)
class Page:
    """Pending events in (schedule_ts, offset) order, and the next page's cursor (None: no more)."""

    rows: Due
    next: tuple[int, int] | None


async def page(
    partition: Partition, wanted: Selector, after: tuple[int, int] | None, limit: int
) -> Page:
    """Return up to `limit` pending events after the (schedule_ts, offset) pair `after`.

    A page of a selection by name also ends when enough events were examined, and may be empty.

    Raises:
        CorruptRecord: an event is corrupt on disk.
    """
    if partition.events.lacks_key(wanted.key):
        return Page(NOTHING, None)
    start = wanted.start_ms, 0
    if after is not None:
        start = max(start, following(after))
    found: list[Due] = []
    missing = limit + 1
    scan = await _KeyScan.of(partition, wanted, after, missing) or _Scan(
        partition, start, wanted.end_ms, max(_STEP_MIN, missing + missing // 4)
    )
    if wanted.task is not None:
        return await _page_by_name(partition, scan, wanted, limit)
    while missing > 0 and (due := await scan.next()) is not None:
        rows = await _with_key(partition, due, wanted.key)
        found.append(Due(rows.due_ms[:missing], rows.offsets[:missing]))
        missing -= found[-1].size
    rows = joined(found)
    if rows.size <= limit:
        return Page(rows, None)
    rows = Due(rows.due_ms[:limit], rows.offsets[:limit])
    return Page(rows, (int(rows.due_ms[-1]), int(rows.offsets[-1])))


async def _page_by_name(
    partition: Partition, scan: _Scan | _KeyScan, wanted: Selector, limit: int
) -> Page:
    found: list[Due] = []
    size = 0
    examined = 0
    while (due := await scan.next()) is not None:
        while due.size:
            step = max(1, min(_STEP_NAMES, STEP_BYTES // partition.events.event_bytes))
            some = due.where(slice(step))
            due = due.where(slice(step, None))
            found.append(some.where(await matches(partition, some.offsets, wanted)))
            size += found[-1].size
            if size > limit:
                rows = joined(found).where(slice(limit))
                return Page(rows, rows.mark(-1))
            if (examined := examined + some.size) >= _PAGE_STEPS * step:
                return Page(joined(found), some.mark(-1))
    return Page(joined(found), None)


async def count(partition: Partition, wanted: Selector) -> int:
    """Count the pending events that match a filter without a name."""
    assert wanted.task is None
    if partition.events.lacks_key(wanted.key):
        return 0
    if wanted.key is None and wanted.is_unbounded:
        return len(partition.timers.pending)
    for _ in range(_ATTEMPTS if wanted.key is None else 0):
        if (total := await _count_by_minutes(partition, wanted)) is not None:
            return total
    scan = await _KeyScan.of(partition, wanted, None, _STEP_MAX) or _Scan(
        partition, (wanted.start_ms, 0), wanted.end_ms, _STEP_MAX
    )
    return await _count_scanned(partition, scan, wanted.key)


async def _count_by_minutes(partition: Partition, wanted: Selector) -> int | None:
    """Take the whole minutes of a range from the counters, and scan only its two ends.

    Return None if the range has no whole minute, or a checkpoint has overtaken the read.
    """
    # The counter of the epoch's first minute includes all earlier times.
    start_ms = max(MINUTE_MS, wanted.start_ms + -wanted.start_ms % MINUTE_MS)
    stop_ms = wanted.end_ms - wanted.end_ms % MINUTE_MS
    if start_ms >= stop_ms:
        return None
    timers = partition.timers
    counters = timers.counts.reader()
    with (
        timers.index.reading((wanted.start_ms, 0), start_ms) as head,
        timers.index.reading((stop_ms, 0), wanted.end_ms) as tail,
    ):

        def read() -> tuple[int | None, Portion, Portion]:
            return counters.total(start_ms, stop_ms), head.first(_STEP_MAX), tail.first(_STEP_MAX)

        total, *portions = await _read_timers(partition, read)
    if total is None:
        return None
    total += sum(timers.listed(portion).size for portion in portions)
    for portion, end_ms in zip(portions, (start_ms, wanted.end_ms), strict=True):
        total += await _count_scanned(partition, _Scan(partition, portion.stop, end_ms, _STEP_MAX))
    return total


async def _count_scanned(
    partition: Partition, scan: _Scan | _KeyScan, key: bytes | None = None
) -> int:
    total = 0
    while (due := await scan.next()) is not None:
        total += (await _with_key(partition, due, key)).size
    return total


async def _read_timers[T](partition: Partition, read: Callable[[], T]) -> T:
    """Read snapshots of the timers, as one step of heavy work."""
    try:
        return await partition.events.bulk.in_thread(read)
    except ViewsCorrupt:
        partition.check_serving()  # A snapshot keeps its rows only while the partition is open.
        raise


class Cancelled(NamedTuple):
    """The outcome of one page of a bulk cancel."""

    events: int
    #: The cursor of the next page.
    next: tuple[int, int] | None
    #: Whether the cancel's id can undo it.
    has_id: bool


async def cancel(
    partition: Partition,
    wanted: Selector,
    after: tuple[int, int] | None,
    limit: int,
    *,
    dry_run: bool,
    cancel_id: str | None,
) -> Cancelled:
    """Cancel the events that `page` would return. With `dry_run`, only count them.

    A `cancel_id` is logged with the cancels, so that they can be undone; see `cancel_results`.
    """
    has_id = cancel_id is not None
    is_repeat = after is None and await _repeats_key(partition, wanted)
    found = await page(partition, wanted, after, limit)
    if dry_run or not (found.rows.size or is_repeat):
        return Cancelled(found.rows.size, found.next, has_id)
    proposal = partial(
        CancelManyProposal,
        found.rows.offsets,
        range(wanted.start_ms, wanted.end_ms),
        cancel_id=cancel_id,
        repeated_key=wanted.key if is_repeat else None,
    )
    if found.rows.size > _STEP_MIN:
        await partition.give_way()
    count: int = await await_callback(lambda done: partition.submit(proposal(done)))
    return Cancelled(count, found.next, has_id)


async def _repeats_key(partition: Partition, wanted: Selector) -> bool:
    """Tell whether a filter covers all of a key's events, and some may be cancelled already.

    The cancel must then be recorded for those too, so that undoing the earlier one skips them.
    """
    if wanted.task is not None:
        return False
    if wanted.key is None or not wanted.is_unbounded or not len(partition.timers.cancelled):
        return False
    found = await partition.events.with_key(wanted.key)
    if found is None or found.size == FOUND_MAX:
        return True
    return found.size > 0 and len(partition.history().cancelled(found.offsets)) > 0


class _Scan:
    """Reads the pending timers of a time range in order, in a worker thread."""

    def __init__(self, partition: Partition, start: Mark, end_ms: int, step: int) -> None:
        self._partition = partition
        self._start = start
        self._end_ms = end_ms
        self._step = step

    async def next(self) -> Due | None:
        """Return the next batch of pending events, or None once the scan is finished.

        A batch holds due times and offsets. It may be empty.
        """
        if self._start >= (self._end_ms, 0):
            return None
        state = self._partition.history().state
        for _ in range(_ATTEMPTS):
            lsn = state.applied_lsn
            with state.timers.index.reading(self._start, self._end_ms) as view:
                portion = await _read_timers(self._partition, partial(view.first, self._step))
            if state.saved_lsn <= lsn:
                break
        self._start = portion.stop
        self._step = min(2 * self._step, _STEP_MAX)
        return state.timers.listed(portion)


class _KeyScan:
    """Lists in order the pending events of a time range that the key index names."""

    def __init__(self, partition: Partition, rows: Due, step: int) -> None:
        self._timers = partition.timers
        self._rows = rows
        self._step = step

    @classmethod
    async def of(
        cls, partition: Partition, wanted: Selector, after: tuple[int, int] | None, step: int
    ) -> _KeyScan | None:
        """Search the index. Return None if it cannot help, so that the timers must be scanned."""
        found = None if wanted.key is None else await partition.events.with_key(wanted.key)
        if found is None or found.size == FOUND_MAX:
            return None
        timers = partition.timers
        parts = []
        for at in range(0, found.size, _STEP_MAX):
            if at:
                await partition.give_way()
            due = _current(timers, Due(*(column[at : at + _STEP_MAX] for column in found)))
            due = due.where((wanted.start_ms <= due.due_ms) & (due.due_ms < wanted.end_ms))
            parts.append(due if after is None else _after(due, after))
        rows = joined(parts)
        is_long = rows.size > _STEP_MAX
        rows = await partition.events.in_thread(rows.ordered) if is_long else rows.ordered()
        return cls(partition, rows, step)

    async def next(self) -> Due | None:
        """Return the next events that are still pending, or None after the last."""
        if not self._rows.size:
            return None
        some = Due(*(column[: self._step] for column in self._rows))
        self._rows = Due(*(column[self._step :] for column in self._rows))
        return _pending(self._timers, some)


def _pending(timers: Timers, due: Due) -> Due:
    mask = timers.pending.filter(due.offsets) if due.size else None
    return due if mask is None else due.where(mask)


def _current(timers: Timers, published: Due) -> Due:
    """Return the events that are still pending, with their present due times."""
    due_ms, offsets = _pending(timers, published)
    if timers.rescheduled:
        moved = map(timers.rescheduled.get, offsets.tolist(), due_ms.tolist())
        due_ms = np.fromiter(moved, np.int64, len(offsets))
    return Due(due_ms, offsets)


async def _with_key(partition: Partition, due: Due, key: bytes | None) -> Due:
    """Filter events by `key`, if one is given."""
    return due if key is None else due.where(await has_key(partition, due.offsets, key))


async def matches(partition: Partition, offsets: Int64s, wanted: Selector) -> Bools:
    """Tell for each of the events at `offsets` whether it has the wanted key and name, if any."""
    if wanted.key is None:
        mask = np.ones(len(offsets), dtype=np.bool_)
    else:
        mask = await has_key(partition, offsets, wanted.key)
    if wanted.task is not None:
        rows = np.flatnonzero(mask)
        for at in range(0, len(rows), _STEP_NAMES):
            some = rows[at : at + _STEP_NAMES]
            mask[some] = await _has_name(partition, offsets[some], wanted.task)
    return mask


async def _has_name(partition: Partition, offsets: Int64s, task: str) -> list[bool]:
    found: list[bool] = []

    def compare(_first: int, events: EventPage) -> None:
        headers = map(events.batch.meta, range(events.batch.count))
        found.extend(task_of(one) == task for one in headers)

    await partition.events.bulk.visit(offsets, compare)
    return found


async def has_key(partition: Partition, offsets: Int64s, key: bytes) -> Bools:
    """Tell for each of the events at `offsets` whether it has `key`."""
    mask = np.zeros(len(offsets), dtype=np.bool_)
    rows = offsets.argsort()  # In the log's order, the steps decode each record only once.

    def compare(first: int, events: EventPage) -> None:
        mask[rows[first:][events.with_key(key)]] = True

    await partition.events.bulk.visit(offsets[rows], compare)
    return mask


def _after(due: Due, after: tuple[int, int]) -> Due:
    at, offset = after
    return due.where((due.due_ms > at) | ((due.due_ms == at) & (due.offsets > offset)))
