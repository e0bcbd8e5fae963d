"""The rule for committing on the event loop instead of in a worker thread.

Handing a write to a thread and back takes longer than the fsync of a fast disk. But an inline write
blocks the whole node, and no measurement predicts a disk's first stall. Cluster nodes, which must
keep renewing their lease, therefore never write inline.
"""

from __future__ import annotations

from math import inf
from typing import Final

#: Larger groups gain more from overlapping the write with the next requests.
INLINE_BYTES: Final = 64 * 1024
#: The disk is fast while the moving average of its fsync times is below this.
_FAST_S: Final = 0.001
_WEIGHT: Final = 1 / 16
#: After one write this slow, threads are used for `_DISTRUST_S`.
_STALL_S: Final = 0.1
_DISTRUST_S: Final = 60.0
#: Partitions that write within this time of each other use threads, so that their fsyncs overlap.
_ALONE_S: Final = 0.001


class InlineCommits:
    """The recent writes of all partitions of a node. Times are monotonic. Event loop only."""

    def __init__(self) -> None:
        #: Starts high, so that the disk has to prove fast in about a dozen fsyncs.
        self._average_s = 2 * _FAST_S
        self._distrusted_until_s = -inf
        self._writing = 0
        self._last_partition = ""
        self._last_end_s = -inf

    def begin(self, partition: str, now_s: float) -> bool:
        """Note the start of a write, and return whether it may run on the event loop."""
        self._writing += 1
        return (
            self._writing == 1
            and self._average_s < _FAST_S
            and now_s >= self._distrusted_until_s
            and (partition == self._last_partition or now_s - self._last_end_s >= _ALONE_S)
        )

    def end(self, partition: str, now_s: float, took_s: float | None) -> None:
        """Note the end of a write, and the time that it waited for the disk, if that is known."""
        self._writing -= 1
        self._last_partition, self._last_end_s = partition, now_s
        if took_s is not None:
            self._average_s += (took_s - self._average_s) * _WEIGHT
            if took_s > _STALL_S:
                self._distrusted_until_s = now_s + _DISTRUST_S
