"""A node's memory budget for its dedup indexes: Bloom filters, and ids awaiting a checkpoint."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Final

#: Unsaved ids on a node, at about 170 bytes each, above which checkpoints begin early.
_UNSAVED_MAX: Final = 400_000
#: A partition with fewer is not worth an early checkpoint.
_UNSAVED_MIN: Final = 1024


class DedupMemory:
    """Divides the budget among partitions. Any thread may use it."""

    def __init__(self, nbytes: int = 256 * 1024 * 1024) -> None:
        self._nbytes = nbytes
        self._used: dict[bytes, int] = {}
        self._unsaved: dict[bytes, int] = {}

    def reserve(self, log_id: bytes, sizes: Sequence[int]) -> int:
        """Reserve memory for a partition's filters; return how many of the first `sizes` fit.

        A partition may use whatever the others leave, and always an equal share. The total can
        exceed the budget until those above their share reach their next checkpoint.
        """
        others = (self._used | {log_id: 0}).values()
        limit = max(self._nbytes - sum(others), self._nbytes // len(others))
        totals = [total for total in accumulate(sizes) if total <= limit]
        self._used[log_id] = max(totals, default=0)
        return len(totals)

    def must_save(self, log_id: bytes, unsaved: int) -> bool:
        """Record a partition's number of unsaved ids, and tell whether it should save them now.

        It should if the node as a whole has too many, and this partition has at least the average.
        """
        if unsaved < _UNSAVED_MIN:
            self._unsaved.pop(log_id, None)
            return False
        self._unsaved[log_id] = unsaved
        return _UNSAVED_MAX < sum(self._unsaved.values()) <= unsaved * len(self._unsaved)

    def release(self, log_id: bytes) -> None:
        """Release a partition's reservation, if it has one."""
        self._used.pop(log_id, None)
        self._unsaved.pop(log_id, None)
