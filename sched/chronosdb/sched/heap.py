"""A min-heap of distinct items with cheap removal."""

import heapq


class LazyHeap[T: (int, tuple[int, int])]:
    """A min-heap with lazy deletion.

    A discarded item leaves the heap when it reaches the top, or when discarded items outnumber live
    ones. Operations are O(log n) amortised, and memory is proportional to the live items.
    """

    __slots__ = ("_heap", "_held")

    def __init__(self) -> None:
        self._held: dict[T, None] = {}  # An empty set is three times as large.
        # Invariant: contains every live item, possibly twice, and may contain discarded ones.
        self._heap: list[T] = []

    def __len__(self) -> int:
        return len(self._held)

    def add(self, item: T) -> None:
        """Add `item` unless it is present."""
        if item not in self._held:
            self._held[item] = None
            heapq.heappush(self._heap, item)

    def discard(self, item: T) -> None:
        """Remove `item` if it is present."""
        self._held.pop(item, None)
        if len(self._heap) > 2 * len(self._held) + 64:
            self._heap = sorted(self._held)

    def min(self) -> T | None:
        """Return the smallest item, or None if the heap is empty."""
        while self._heap and self._heap[0] not in self._held:
            heapq.heappop(self._heap)
        return self._heap[0] if self._heap else None

    def pop(self) -> T:
        """Remove and return the smallest item. The heap must not be empty."""
        item = self.min()
        assert item is not None
        heapq.heappop(self._heap)
        del self._held[item]
        return item
