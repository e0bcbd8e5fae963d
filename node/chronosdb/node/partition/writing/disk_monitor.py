"""The speed and the state of the disk, as one writer sees them."""

from __future__ import annotations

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
#: The disk is fast while about a fifth of its fsyncs take less than this. A thread's other readings
#: mostly measure its wait for the interpreter.
_FAST_S: Final = 0.001
#: The steps by which an estimate of that quantile follows the readings.
_UP: Final = 1 / 64
_DOWN: Final = 1 / 16
#: After one fsync this slow, the disk does not count as fast for `_DISTRUST_S`.
_STALL_S: Final = 0.1
_DISTRUST_S: Final = 60.0


class DiskMonitor:
    """Times fsyncs and logs changes in disk state. Not safe for concurrent use."""

    def __init__(self, writer: str, counters: DiskCounters) -> None:
        self._writer = writer
        self._counters = counters
        #: How long the last fsync took, until that is counted.
        self._took_s: float | None = None
        #: Starts high, so that the disk has to prove fast in about a dozen fsyncs.
        self._typical_s = 2 * _FAST_S
        self._stalled_s = -inf
        #: When a slow fsync was last logged.
        self._warned_s = -inf
        self._is_full = False

    def is_fast(self) -> bool:
        """Tell whether an fsync is expected to take less time than two thread switches."""
        return self._typical_s < _FAST_S and trio.current_time() >= self._stalled_s + _DISTRUST_S

    def sync(self, sync: Callable[[], None], monotonic_s: Callable[[], float]) -> None:
        """Call `sync`, time it with `monotonic_s`, and warn if it was slow. Any thread."""
        began_s = monotonic_s()
        sync()
        now_s = monotonic_s()
        self._took_s = took_s = now_s - began_s
        self._typical_s *= 1 + _UP if took_s > self._typical_s else 1 - _DOWN
        self._typical_s = min(max(self._typical_s, _FAST_S / 2), 2 * _FAST_S)
        if took_s > _STALL_S:
            self._stalled_s = now_s
        if took_s > _SLOW_S and now_s - self._warned_s >= _WARN_INTERVAL_S:
            self._warned_s = now_s
            logger.warning(
                "%s: an fsync took %.1f s, delaying acks. Is the disk failing or shared?",
                self._writer,
                took_s,
            )

    def count(self) -> None:
        """Record the time of the last fsync in the shared counters. Event loop only."""
        if self._took_s is not None:
            self._counters.sync_s.add(self._took_s)
            self._took_s = None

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
