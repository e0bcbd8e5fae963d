"""The speed and the state of the disk, as one writer sees them."""

import logging
from collections.abc import Callable
from math import inf
from typing import Final

import trio

from chronosdb.node.partition.writing.counters import DiskCounters

logger = logging.getLogger(__name__)

_SLOW_S: Final = 1.0
#: The minimum time between two warnings about slow fsyncs.
_WARN_INTERVAL_S: Final = 60.0


def timed(sync: Callable[[], None]) -> Callable[[], float]:
    """Return a function for a thread, which calls `sync` and returns the seconds that it took."""
    now_s = trio.lowlevel.current_clock().current_time

    def call() -> float:
        began_s = now_s()
        sync()
        return now_s() - began_s

    return call


class DiskMonitor:
    """Counts fsyncs and logs changes in disk state. Use it only on the event loop."""

    def __init__(self, writer: str, counters: DiskCounters) -> None:
        self._writer = writer
        self._counters = counters
        #: When a slow fsync was last logged.
        self._warned_s = -inf
        self._is_full = False

    def synced(self, took_s: float) -> None:
        """Count an fsync, and warn if it was slow."""
        self._counters.sync_s.add(took_s)
        if took_s > _SLOW_S and (now_s := trio.current_time()) - self._warned_s >= _WARN_INTERVAL_S:
            self._warned_s = now_s
            logger.warning(
                "%s: an fsync took %.1f s, delaying acks. Is the disk failing or shared?",
                self._writer,
                took_s,
            )

    def full(self) -> None:
        """Log once that the disk is full."""
        if not self._is_full:
            self._is_full = True
            logger.warning(
                "%s: the disk is full; refusing publishes, but not consumer acks", self._writer
            )

    def stored(self) -> None:
        """Log that the disk has space again, if it was last reported as full."""
        if self._is_full:
            self._is_full = False
            logger.info("%s: there is disk space again", self._writer)
