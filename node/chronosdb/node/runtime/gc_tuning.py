"""Garbage collector tuning for a node's large, long-lived heap.

With a thousand partitions a full collection takes a third of a second, during which nothing runs
and no heartbeat is sent. Reference counting frees nearly all of a node's garbage anyway.
"""

from __future__ import annotations

import gc
from typing import Final

#: Allocations per young collection, then younger collections per older one.
_THRESHOLDS: Final = (10_000, 20, 20)


def collect_rarely() -> None:
    """Raise the garbage collection thresholds for the whole process."""
    gc.set_threshold(*_THRESHOLDS)


def freeze_heap() -> None:
    """Exclude all existing objects from garbage collection. Call this once the node has started."""
    gc.freeze()
