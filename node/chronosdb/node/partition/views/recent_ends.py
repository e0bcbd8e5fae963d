"""How old the jobs are that each group has ended lately, so that they outlast their ends (I47).

A group has a list of *spans* of the log, each with the lowest position whose job has ended in it. A
span that a later one undercuts is dropped, so both the LSNs and the positions ascend. A span lasts a
small part of the time that the list covers. So the list is short, and a job is kept that much too long.
"""

from bisect import bisect_left
from collections.abc import Callable
from operator import attrgetter
from typing import Final

import msgspec

from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.wal import KeyValue, Record

_SPANS: Final = 32
_SHORTEST_MS: Final = 1000
_LONGEST_MS: Final = 6 * 3_600_000


class _Span(msgspec.Struct, array_like=True, gc=False):
    position: int
    #: That of its last record.
    lsn: int
    start_ms: int
    stop_ms: int


_decode: Final = msgspec.msgpack.Decoder(list[_Span]).decode
_LSN: Final = attrgetter("lsn")


class RecentEnds(View):
    """The spans of one partition's groups. Each group has one row in the store."""

    def __init__(self, store: KeyValue, start_lsn: Callable[[], int]) -> None:
        self._store = store
        self._start_lsn = start_lsn
        self.clear()

    def clear(self) -> None:
        self._spans: dict[str, list[_Span]] = {}
        self._changed: set[str] = set()
        #: The last position that `PartitionState.known_from` has looked up, and its FIRE's LSN.
        self.oldest = -1, 0

    def load(self, _lsn: int, /) -> None:
        self._spans = {key.decode(): _decode(raw) for key, raw in self._store.scan()}

    def note(self, group: str, runs: bytes, record: Record) -> None:
        """Note that a record ends the jobs of some packed runs, which ascend."""
        if not runs:
            return
        position = int.from_bytes(runs[:8], "little")
        self._changed.add(group)
        spans = self._spans.get(group) or self._spans.setdefault(group, [])
        now_ms = record.ts_ms
        if spans and (last := spans[-1]).position < position and now_ms < last.stop_ms:
            last.lsn = record.lsn
            return
        while spans and spans[-1].position >= position:
            spans.pop()
        length_ms = min((now_ms - spans[0].start_ms) // _SPANS, _LONGEST_MS) if spans else 0
        spans.append(_Span(position, record.lsn, now_ms, now_ms + max(_SHORTEST_MS, length_ms)))

    def forget(self, group: str) -> None:
        """Note that a group was deleted or reset, so that its ends keep nothing."""
        if self._spans.pop(group, None) is not None:
            self._changed.add(group)

    def since(self, lsn: int) -> dict[str, int]:
        """Return, by group, the lowest position whose job may have ended from `lsn` on."""
        return {
            group: spans[bisect_left(spans, lsn, key=_LSN)].position
            for group, spans in self._spans.items()
            if spans and spans[-1].lsn >= lsn
        }

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        changed, self._changed = self._changed, set()
        puts = []
        for group in sorted(changed & self._spans.keys()):
            spans = self._spans[group]
            del spans[: bisect_left(spans, self._start_lsn(), key=_LSN)]
            puts.append((group.encode(), msgspec.msgpack.encode(spans)))
        return Changes(puts, [group.encode() for group in sorted(changed - self._spans.keys())])
