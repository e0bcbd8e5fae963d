"""A node's memory budget for the Bloom filters of its dedup indexes."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate


class FilterMemory:
    """Decides how many filters each partition keeps in memory. Any thread may use it.

    A partition may use whatever the others leave, and always an equal share. The total can exceed
    the budget until those above their share reach their next checkpoint.
    """

    def __init__(self, nbytes: int = 256 * 1024 * 1024) -> None:
        self._nbytes = nbytes
        self._used: dict[bytes, int] = {}

    def reserve(self, log_id: bytes, sizes: Sequence[int]) -> int:
        """Replace a partition's reservation; return how many of the first `sizes` fit in it."""
        others = (self._used | {log_id: 0}).values()
        limit = max(self._nbytes - sum(others), self._nbytes // len(others))
        totals = [total for total in accumulate(sizes) if total <= limit]
        self._used[log_id] = max(totals, default=0)
        return len(totals)

    def release(self, log_id: bytes) -> None:
        """Release a partition's reservation, if it has one."""
        self._used.pop(log_id, None)
