"""The progress of applying the log that a replica had when it was opened."""

import logging
from typing import Final, final

logger = logging.getLogger(__name__)

#: A shorter rebuild is over before anybody could use a report.
_REPORTED_BYTES: Final = 1024 * 1024
_LOGGED_BYTES: Final = 16 * 1024 * 1024


@final
class Rebuild:
    """Covers the log from the last checkpoint, or after a restore all of it."""

    __slots__ = ("_logged_lsn", "_name", "_start_lsn", "_stop_lsn")

    def __init__(self, name: str, start_lsn: int, stop_lsn: int) -> None:
        self._name = name
        self._start_lsn = self._logged_lsn = start_lsn
        self._stop_lsn = stop_lsn

    def percent(self, applied_lsn: int, end_lsn: int) -> int | None:
        """Return how far it is, or None if it is short or over. The log may have been truncated."""
        total = min(self._stop_lsn, end_lsn) - self._start_lsn
        done = applied_lsn - self._start_lsn
        return 100 * done // total if total >= _REPORTED_BYTES and done < total else None

    def log(self, applied_lsn: int) -> None:
        """Log the progress, at most at each tenth."""
        step = max(_LOGGED_BYTES, (self._stop_lsn - self._start_lsn) // 10)
        if self._logged_lsn + step <= applied_lsn < self._stop_lsn:
            self._logged_lsn = applied_lsn
            percent = self.percent(applied_lsn, self._stop_lsn)
            logger.info("partition %s: rebuilding its views, %s%% done", self._name, percent)
