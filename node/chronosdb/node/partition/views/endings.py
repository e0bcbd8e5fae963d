"""The events that fired or were cancelled inside the dedup window, whenever they were published.

Endings are grouped into *spans* of at most a minute of log time. A checkpoint saves each span once,
under the LSN of its last record, and the span is read again when the window has passed that record.
Only the union of the saved spans stays in memory.
"""

from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.sched import PendingSet
from chronosdb.wal import KeyValue, Record

_UNION_KEY: Final = b"all"
_SPANS: Final = b"span:"
_SPAN_MS: Final = 60_000
#: Spans read per call of `slide`, which runs on the event loop.
_SLIDE_SPANS: Final = 256


@dataclass(slots=True)
class _Span:
    stop_ms: int
    last_lsn: int = 0
    offsets: PendingSet = field(default_factory=PendingSet)


class Endings:
    """The offsets of one partition's recently fired and cancelled events."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        #: Applied since the last checkpoint began.
        self._fresh: list[_Span] = []
        self._saved = PendingSet()
        self.window_lsn = 0
        #: The highest start that the window has had.
        self.furthest_lsn = 0
        self._rewind()

    def _rewind(self) -> None:
        """Forget which saved spans the window has passed, so that `slide` checks them again."""
        #: The saved spans that the window has passed: their offsets and their LSNs.
        self._passed = PendingSet()
        self._passed_lsns: list[int] = []
        #: No other saved span has a lower LSN.
        self._next_lsn = 0

    def load(self) -> None:
        """Load the last checkpoint."""
        if (raw := self._store.get(_UNION_KEY)) is not None:
            self._saved = PendingSet.from_bytes(raw)

    @property
    def span_end_ms(self) -> int:
        """Records before this time may be added as one, with the last of them."""
        return self._fresh[-1].stop_ms if self._fresh else 0

    def add(self, offsets: Int64s, record: Record) -> None:
        """Note the events that `record` fires or cancels."""
        if not self._fresh or self._fresh[-1].stop_ms <= record.ts_ms:
            self._fresh.append(_Span(record.ts_ms + _SPAN_MS))
        span = self._fresh[-1]
        span.last_lsn = record.lsn
        span.offsets.add_many(offsets)

    def __contains__(self, offset: int) -> bool:
        if offset in self._saved:
            return offset not in self._passed
        return any(offset in span.offsets for span in self._inside())

    def below(self, stop: int) -> PendingSet:
        """Return the offsets that are lower than `stop`."""
        offsets = self._saved.between(0, stop)
        offsets.discard_all(self._passed)
        for span in self._inside():
            offsets.add_all(span.offsets.between(0, stop))
        return offsets

    def slide(self, window_lsn: int) -> None:
        """Move the start of the window to `window_lsn`, and hide the endings before it.

        They are deleted only by the next checkpoint. Until then, the window may move back again.
        """
        self.window_lsn = window_lsn
        self.furthest_lsn = max(self.furthest_lsn, window_lsn)
        if self._passed_lsns and self._passed_lsns[-1] >= window_lsn:
            self._rewind()
        if window_lsn <= self._next_lsn or not len(self._saved):
            return
        for key, raw in islice(self._store.scan(_key(self._next_lsn)), _SLIDE_SPANS):
            self._next_lsn = int.from_bytes(key[len(_SPANS) :], "big")
            if self._next_lsn >= window_lsn:
                break
            self._passed.add_all(PendingSet.from_bytes(raw))
            self._passed_lsns.append(self._next_lsn)
            self._next_lsn += 1

    def begin_checkpoint(self, window_lsn: int) -> tuple[list[tuple[bytes, bytes]], list[bytes]]:
        """Forget the endings below `window_lsn` for good; return the rows to put and to delete."""
        if window_lsn != self.window_lsn:
            self.slide(window_lsn)
        self._saved.discard_all(self._passed)
        deletes = list(map(_key, self._passed_lsns))
        self._passed = PendingSet()
        self._passed_lsns = []
        puts = []
        for span in self._inside():
            self._saved.add_all(span.offsets)
            puts.append((_key(span.last_lsn), span.offsets.to_bytes()))
        self._fresh = []
        return [*puts, (_UNION_KEY, self._saved.to_bytes())], deletes

    def _inside(self) -> list[_Span]:
        """Return the unsaved spans that the window has not passed."""
        return [span for span in self._fresh if span.last_lsn >= self.window_lsn]


def _key(lsn: int) -> bytes:
    return _SPANS + lsn.to_bytes(8, "big")
