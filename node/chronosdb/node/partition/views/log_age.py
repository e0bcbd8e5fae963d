"""Measures the age of records whose timestamps lie in the future.

Retention and deduplication give up a log's records in order. If the clock was once years ahead, the
records of that moment would keep all later ones for years.

In that case, each replica measures age by *uptime*: monotonic time, summed over restarts. It
regularly saves a sample of its uptime and its applied LSN. A record is at least as old as the first
sample taken after it. Downtime and lost samples can delay expiry, but never cause it early.
"""

from bisect import bisect_right
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.dedup_expiry import Place
from chronosdb.node.runtime.clocks.timekeeper import CREDIBLE_STEP_MS
from chronosdb.wal import KeyValue

#: Log time that is ahead by less is left for the clock to catch up with.
_AHEAD_MS: Final = 600_000
#: Marks are merged within a second, and within this fraction of their age: expiry may be 3 % late.
_PRECISION: Final = 32
#: Marks are thinned at this count. Those of a century thin to about 1,300 at most.
_MARKS_MAX: Final = 1536


class _Mark(NamedTuple):
    """A sample for measuring record age: how far the log had been applied at a given uptime."""

    uptime_ms: int
    place: Place


_decode: Final = msgspec.msgpack.Decoder(tuple[int, list[_Mark]]).decode


class LogAge(View):
    """Measures the age of records by node uptime when their timestamps lie in the future."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        self._uptime_ms = 0
        self._marks = list[_Mark]()
        #: The clocks at the last `observe`.
        self._now_ms: int | None = None
        self._monotonic_ms: int | None = None
        #: Whether log time was ahead of the clock then.
        self.is_ahead = False

    def observe(self, now_ms: int, monotonic_ms: int, log_ms: int, applied: Place | None) -> None:
        """Update the node uptime, which measures record age when timestamps are unreliable.

        While record timestamps lie in the future, also remember how much of the log had been
        applied at this uptime.
        """
        if self._marks and self._monotonic_ms is not None:
            self._uptime_ms += monotonic_ms - self._monotonic_ms
        self._now_ms = now_ms
        self._monotonic_ms = monotonic_ms
        self.is_ahead = log_ms > now_ms + _AHEAD_MS
        marks = self._marks
        if not self.is_ahead or applied is None or (marks and marks[-1].place == applied):
            return
        if marks and marks[-1].uptime_ms // 1000 == self._uptime_ms // 1000:
            marks.pop()
        marks.append(_Mark(self._uptime_ms, applied))
        if len(marks) >= _MARKS_MAX:
            self._thin()

    def credible(self, log_ms: int) -> int:
        """Return the timestamp `log_ms` if plausible, or the current time if it is far ahead."""
        if self._now_ms is not None and log_ms > self._now_ms + CREDIBLE_STEP_MS:
            return self._now_ms
        return log_ms

    def older_than(self, age_ms: int) -> Place:
        """Return a point in the log before which all records are older than `age_ms`.

        Age is measured by node uptime, not by record timestamps.
        """
        count = bisect_right(self._marks, self._uptime_ms - age_ms - 1, key=lambda m: m.uptime_ms)
        return self._marks[count - 1].place if count else Place(0, 0)

    def load(self, _lsn: int, /) -> None:
        if (saved := self._store.get(b"")) is not None:
            self._uptime_ms, self._marks = _decode(saved)

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        return Changes([(b"", msgspec.msgpack.encode((self._uptime_ms, self._marks)))])

    def _thin(self) -> None:
        """Save memory by dropping (uptime, LSN) samples that lie close together.

        With fewer samples, records may appear younger than they are, but never older.
        """
        kept = self._marks[:2]
        for mark in self._marks[2:]:
            span_ms = mark.uptime_ms - kept[-2].uptime_ms
            if span_ms * _PRECISION <= self._uptime_ms - mark.uptime_ms:
                kept.pop()
            kept.append(mark)
        self._marks = kept
