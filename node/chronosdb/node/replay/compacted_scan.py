"""Replay scans of a compacted partition, whose oldest events are not consecutive."""

from collections.abc import Callable
from functools import partial
from typing import Final, override

import numpy as np

from chronosdb.node.partition.history import History
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.replay.scans import UNBOUNDED, RangeScan, Rows, Scan, Span
from chronosdb.wal import OutOfRange
from chronosdb.wire.limits import MIN_TIME_MS

_ROWS: Final = 4096


class CompactedScan(Scan):
    """Lists what compaction has left, and then the rest of the log. It skips what is removed meanwhile."""

    def __init__(
        self,
        history: History,
        at: int,
        stop: int,
        span: Span,
        *,
        by_position: bool,
        scan_from: Callable[[int], RangeScan],
    ) -> None:
        self._history = history
        self._at = at
        self._stop = stop
        self._span = span
        self._by_position = by_position
        self._scan_from = scan_from

    @override
    async def next(self) -> Rows | None:
        while True:
            start_lsn = self._history.log.start_lsn
            is_kept = self._at < self._dense_start()
            try:
                if not is_kept:
                    rows = await (scan := self._scan_from(self._at)).next()
                    self._at = scan.at
                    return rows
                rows = await (self._fired() if self._by_position else self._published())
            except OutOfRange:
                if not self._history.state.kept or self._history.log.start_lsn == start_lsn:
                    raise
            else:
                if len(rows.offsets):
                    return rows

    def _dense_start(self) -> int:
        """Return the position or offset from which on none is missing."""
        kept = self._history.state.kept
        if not kept:
            return 0
        return min(self._stop, kept.end if self._by_position else self._history.log.start_offset)

    async def _fired(self) -> Rows:
        history = self._history
        if (
            found := await history.events.in_thread(partial(history.state.kept.read, self._at))
        ) is None:
            raise OutOfRange(f"position {self._at} has just been deleted")
        rows = found[0].between(self._at, self._stop)
        self._at = min(found[1], self._stop)
        rows = rows.part(*rows.fired_ms.searchsorted(self._span).tolist())
        return Rows(rows.offsets, rows.due_ms, rows.positions, rows.fired_ms)

    async def _published(self) -> Rows:
        history = self._history
        stop = self._dense_start()
        following = partial(history.state.carried.following, self._at, stop, _ROWS)
        offsets = await history.events.in_thread(following)
        is_wanted = np.ones(len(offsets), np.bool_)

        def compare(first: int, page: Page) -> None:
            times_ms = page.published_ms
            span = self._span
            is_wanted[first:][: len(times_ms)] = (span.start_ms <= times_ms) & (
                times_ms < span.end_ms
            )

        if self._span != (MIN_TIME_MS, UNBOUNDED):
            await history.events.visit(offsets, compare)
        self._at = offsets.item(-1) + 1 if len(offsets) == _ROWS else stop
        return Rows(offsets[is_wanted])
