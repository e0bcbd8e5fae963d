"""A node's memory budget for timing wheels, shared equally among its partitions."""

from typing import Final

from chronosdb.node.partition.views.dedup_memory import DedupMemory
from chronosdb.sched.level import SLOTS, TIMER_BYTES

#: A smaller wheel would be refilled constantly.
_MIN_TIMERS: Final = 4


class TimerMemory:
    """Limits the number of timers that each partition keeps in memory."""

    def __init__(
        self,
        nbytes: int = 64 * 1024 * 1024,
        dedup: DedupMemory | None = None,
        *,
        wheel_size: int = SLOTS,
    ) -> None:
        #: The number of slots in each level of a wheel.
        self.wheel_size = wheel_size
        #: The separate budget of the same partitions' dedup indexes.
        self.dedup = dedup or DedupMemory()
        self._nbytes = nbytes
        self._partitions: set[str] = set()
        #: The number of timers that each partition may keep in memory.
        self.share = self._share()

    def join(self, partition: str) -> None:
        """Give a partition an equal share of the node's memory for timers."""
        self._partitions.add(partition)
        self.share = self._share()

    def leave(self, partition: str) -> None:
        """Release a partition's share of the node's memory for timers, if it has one."""
        self._partitions.discard(partition)
        self.share = self._share()

    def _share(self) -> int:
        each = self._nbytes // TIMER_BYTES // max(1, len(self._partitions))
        return max(_MIN_TIMERS, each)
