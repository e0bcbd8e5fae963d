"""Log messages about a partition's disk being slow, full or usable again."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.wal import Log

logger = logging.getLogger(__name__)

_SLOW_S: Final = 1.0
#: The minimum time between two warnings about slow fsyncs.
_WARN_INTERVAL_S: Final = 60.0


class DiskMonitor:
    """Times fsyncs and logs changes in disk state. Not safe for concurrent use."""

    def __init__(self, name: str, log: Log, counters: DiskCounters) -> None:
        self._name = name
        self._log = log
        self._counters = counters
        #: How long the last fsync took, until that is counted.
        self.took_s: float | None = None
        #: When a slow fsync was last logged.
        self._warned_s: float | None = None
        self._is_full = False

    def sync(self, monotonic_s: Callable[[], float]) -> None:
        """Sync the log, time it with `monotonic_s`, and warn if it was slow."""
        began_s = monotonic_s()
        self._log.sync()
        now_s = monotonic_s()
        self.took_s = now_s - began_s
        if now_s - began_s > _SLOW_S and not self._warned_recently(now_s):
            self._warned_s = now_s
            logger.warning(
                "partition %s: an fsync took %.1f s, delaying acks. Is the disk failing or shared?",
                self._name,
                now_s - began_s,
            )

    def count(self, nbytes: int) -> None:
        """Record a write's size and fsync time in the shared counters. Event loop only."""
        if nbytes:
            self._counters.group_bytes.add(nbytes)
        if self.took_s is not None:
            self._counters.sync_s.add(self.took_s)
            self.took_s = None

    def full(self) -> None:
        """Log once that the disk is full."""
        if not self._is_full:
            self._is_full = True
            logger.warning(
                "partition %s: the disk is full; refusing publishes, but not consumer acks",
                self._name,
            )

    def stored(self) -> None:
        """Log that the disk has space again, if it was last reported as full."""
        if self._is_full:
            self._is_full = False
            logger.info("partition %s: there is disk space again", self._name)

    def _warned_recently(self, now_s: float) -> bool:
        return self._warned_s is not None and now_s - self._warned_s < _WARN_INTERVAL_S
