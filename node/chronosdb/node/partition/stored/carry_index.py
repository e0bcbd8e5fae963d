"""Where carried events are: offset → a CARRY record that holds it.

Records applied since the last checkpoint are in memory, older ones in LevelDB: a row per run of offsets,
keyed by the last of them, so that one step forward from an offset finds its run. Only where a retention
pass was given up do runs overlap, and it may take some more. A row whose record has been deleted counts
for nothing. Asked by the thread that writes a checkpoint too.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from chronosdb.node.partition.stored.carry import EVENTS_MAX, Carry
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.wal import KeyValue, Log

#: A run's last offset, and the lsn of its record.
_KEY: Final = struct.Struct(">QQ")
#: Its first offset.
_VALUE: Final = struct.Struct("<Q")


class Spans(NamedTuple):
    """The runs of one CARRY record."""

    lsn: int
    starts: list[int]
    #: Ascending.
    lasts: list[int]

    def hold(self, offset: int) -> bool:
        """Whether one of them holds an offset."""
        i = bisect_left(self.lasts, offset)
        return i < len(self.lasts) and self.starts[i] <= offset

    @classmethod
    def of(cls, carry: Carry) -> Spans:
        """Those of a record."""
        return cls(carry.start, carry.starts.tolist(), carry.lasts.tolist())


class DeletedCarry(NamedTuple):
    """What must be known of a CARRY record to forget it: eight bytes for each run."""

    lsn: int
    lasts: Int64s

    @classmethod
    def of(cls, carry: Carry) -> DeletedCarry:
        """Of a record that is to be deleted."""
        return cls(carry.start, carry.lasts)


class CarryIndex:
    """One partition's."""

    def __init__(self, store: KeyValue, log: Log) -> None:
        self._store = store
        self._log = log
        self.clear()

    def clear(self) -> None:
        """Know of none."""
        # Replaced, never changed: another thread may be reading them.
        #: Applied since the last checkpoint began.
        self._fresh: tuple[Spans, ...] = ()
        #: Being written by the running checkpoint.
        self._writing: tuple[Spans, ...] = ()

    def add(self, carry: Carry) -> None:
        """Take in a record."""
        self._fresh = (*self._fresh, Spans.of(carry))

    def find(self, offset: int) -> int | None:
        """The lsn of a record that holds the event at `offset`; None: it was not carried."""
        start_lsn = self._log.start_lsn
        for spans in (*reversed(self._fresh), *reversed(self._writing)):
            if spans.hold(offset):
                return spans.lsn if spans.lsn >= start_lsn else None
        # No run is longer than a record may be.
        rows = self._store.scan(_KEY.pack(offset, 0), _KEY.pack(offset + EVENTS_MAX, 0))
        for key, value in rows:
            _, lsn = _KEY.unpack(key)
            [start] = _VALUE.unpack(value)
            if lsn >= start_lsn and start <= offset:
                return int(lsn)
        return None

    def begin_checkpoint(self) -> Iterator[tuple[bytes, bytes]]:
        """The rows to write; they stay visible here until `end_checkpoint`."""
        assert not self._writing
        self._writing, self._fresh = self._fresh, ()
        return (
            (_KEY.pack(last, spans.lsn), _VALUE.pack(start))
            for spans in self._writing
            for start, last in zip(spans.starts, spans.lasts, strict=True)
        )

    def end_checkpoint(self) -> None:
        """The rows of `begin_checkpoint` are in the store."""
        self._writing = ()

    def forget(self, gone: Iterable[DeletedCarry]) -> None:
        """Remove the rows of records that have been deleted. Blocks: call it in a thread."""
        for lsn, lasts in gone:
            self._store.write((), [_KEY.pack(last, lsn) for last in lasts.tolist()])
