"""Converts between log time, which never decreases, and the clock, which may be set back.

The two are equal until a clock that was ahead is corrected. From then on, log time runs ahead of
the clock by an offset, which a CLOCK record states. Everything inside a partition uses log time, so
the times that a client gives or gets must be converted. Due times and expiries are the exception:
they are always the clock's.
"""

from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.wal import CorruptRecord, Draft, KeyValue, Log, MemoryKV, Record
from chronosdb.wire.limits import MAX_TIME_MS

#: The most corrections that are kept. The records of older ones look younger than they are.
CORRECTIONS_MAX: Final = 64


class Correction(NamedTuple):
    """From `log_ms` on, log time is `offset_ms` ahead of the clock."""

    log_ms: int
    offset_ms: int


_decode: Final = msgspec.msgpack.Decoder(tuple[Correction, ...]).decode


def clock_record(corrections: tuple[Correction, ...], ts_ms: int, epoch: int) -> Draft:
    """Build a CLOCK record, which replaces the earlier ones."""
    body = msgspec.msgpack.encode(corrections[-CORRECTIONS_MAX:])
    return Draft(Kind.CLOCK, ts_ms, (body,), epoch=epoch)


def read_corrections(record: Record) -> tuple[Correction, ...]:
    """Decode a CLOCK record."""
    return _decode(record.body)


class LogTime(View):
    """The corrections of one log. Any thread may convert."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    @classmethod
    def of_log(cls, log: Log) -> LogTime:
        """Read the corrections of a log that has no views, up to any damage. Does blocking I/O."""
        times = cls(MemoryKV())
        with suppress(CorruptRecord):
            for record in log.scan():
                if record.kind == Kind.CLOCK:
                    times.apply(record)
        return times

    def clear(self) -> None:
        self._set(())

    def apply(self, record: Record) -> None:
        """Apply a CLOCK record."""
        self._set(read_corrections(record))

    def to_clock(self, log_ms: int) -> int:
        """Return what the clock said when a record was written."""
        for one in reversed(self.corrections):
            if one.log_ms <= log_ms:
                return log_ms - one.offset_ms
        return log_ms

    def all_to_clock(self, log_ms: Int64s) -> Int64s:
        """Apply `to_clock` to an array."""
        if not self.corrections:
            return log_ms
        starts, offsets = np.array(self.corrections, np.int64).T
        each: Int64s = np.insert(offsets, 0, 0)[starts.searchsorted(log_ms, side="right")]
        return log_ms - each

    def column_to_clock(self, column: bytes | memoryview) -> memoryview:
        """Apply `to_clock` to a column of i64."""
        return memoryview(self.all_to_clock(np.frombuffer(column, np.int64)).tobytes())

    def to_log(self, clock_ms: int) -> int:
        """Convert a clock time that bounds a search to log time.

        Records that a wrong clock wrote count as written when that clock was corrected.
        """
        if clock_ms > MAX_TIME_MS:  # It stands for no bound.
            return clock_ms
        passed = (one for one in self.corrections if one.log_ms - one.offset_ms < clock_ms)
        return clock_ms + max((one.offset_ms for one in passed), default=0)

    def before(self, clock_ms: int) -> int:
        """Return a log time below which all records were written before `clock_ms` on the clock.

        This is for deleting. Unlike `to_log`, it is safe even if a correction was itself wrong.
        """
        offset_ms = 0
        for one in self.corrections:
            if clock_ms + offset_ms < one.log_ms:
                break
            offset_ms = one.offset_ms
        return clock_ms + offset_ms

    def peak_ms(self, log_ms: int) -> int:
        """Return the highest time that the clock has shown, in a log that ends at `log_ms`."""
        return max(self._corrected_peak_ms, log_ms - self.offset_ms)

    def load(self, _lsn: int, /) -> None:
        if (saved := self._store.get(b"")) is not None:
            self._set(_decode(saved))

    def begin_checkpoint(self, _cut: Cut, /) -> Changes:
        return Changes(
            [(b"", msgspec.msgpack.encode(self.corrections))] if self.corrections else ()
        )

    def _set(self, corrections: tuple[Correction, ...]) -> None:
        #: Invariant: both fields ascend.
        self.corrections = corrections
        #: The offset of new records.
        self.offset_ms = corrections[-1].offset_ms if corrections else 0
        peaks = (self.to_clock(one.log_ms - 1) for one in corrections)
        self._corrected_peak_ms = max(peaks, default=0)
