"""Gives new records their log time; see `stored/log_time.py`."""

from typing import Final

from msgspec.structs import replace

from chronosdb.node.partition.stored.log_time import Correction, LogTime, clock_record
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.wal import Draft, Log

#: Log time that is ahead by less stands still until the clock has caught up.
_CORRECTED_MS: Final = 2000


class Stamper:
    """Relates one log's time to the clock of its leader."""

    def __init__(self, clock: Clock, log: Log, times: LogTime, created_ms: int) -> None:
        self._clock = clock
        self._log = log
        self._times = times
        #: When the topic was created.
        self._created_ms = created_ms

    @property
    def last_ms(self) -> int:
        """The time of the newest record, on the clock."""
        return self._log.last_ts_ms - self._times.offset_ms

    def reached_ms(self, now_ms: int) -> int:
        """Return the time by which events expire. A clock that is behind must not revive them."""
        last_ms = self._log.last_ts_ms - self._times.offset_ms
        if last_ms <= now_ms or self._clock.refutes(last_ms, self._created_ms):
            return now_ms
        return last_ms

    def needs_correction(self, now_ms: int) -> bool:
        """Tell whether the newest record was written by a clock that was ahead."""
        return self.last_ms > self.reached_ms(now_ms) + _CORRECTED_MS

    def correction(self, now_ms: int, epoch: int) -> Draft:
        """Build the record from which log time runs with the clock again."""
        log_ms = self._log.last_ts_ms + 1
        corrections = *self._times.corrections, Correction(log_ms, log_ms - now_ms)
        return clock_record(corrections, log_ms, epoch)

    def stamped(self, draft: Draft, now_ms: int) -> Draft:
        """Convert the time of a write group's first record. The log raises the others' to it."""
        log_ms = max(now_ms, self._clock.floor_ms) + self._times.offset_ms
        return replace(draft, ts_ms=log_ms) if draft.ts_ms < log_ms else draft
