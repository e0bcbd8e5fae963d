"""The memory and threads that all readers of a node share."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np
import trio

from chronosdb.node.partition.index.indexer import Indexers
from chronosdb.node.partition.stored.due import Due, Int64s
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import RecordCache

#: The most reads in progress. The other worker threads stay free for commits and for the metadata.
_THREADS: Final = 16
#: A delivery that waits may read this much even when no memory is free.
_READ_BYTES_MIN: Final = 32 * 1024
#: Such reads may exceed the limit by this much before the oldest buffers are emptied.
_OVERDRAFT_BYTES: Final = 16 * 1024 * 1024
#: A buffer that was last filled this long ago belongs to a slow consumer, and yields to others.
_STALE_S: Final = 5.0
#: Memory of a buffered event besides its bytes in the batch.
_EVENT_OVERHEAD: Final = 40


class ReadResources:
    """A node's record cache and read threads. Read-ahead may borrow half of the cache's memory."""

    def __init__(self, cache_bytes: int) -> None:
        self.cache = RecordCache(cache_bytes)
        self.indexers = Indexers()
        self.threads = trio.Semaphore(_THREADS)
        #: Held while a backlog is read from a part of a log that is not indexed yet. That is slow
        #: Python code, and many such threads would starve the event loop and the indexer.
        self.scanning = trio.Lock()
        self._limit = cache_bytes // 2
        #: When each non-empty buffer was last filled, oldest first.
        self._filled_s: dict[PageBuffer, float] = {}

    def share(self) -> int:
        """Return the byte limit for the next read: half of the free read-ahead memory.

        If memory is short, this first empties the buffers that were filled longest ago.
        """
        stale_s = trio.current_time() - _STALE_S
        while self._filled_s and 2 * self.cache.lent > self._limit:
            buffer, filled_s = next(iter(self._filled_s.items()))
            if filled_s > stale_s and self.cache.lent <= self._limit + _OVERDRAFT_BYTES:
                break
            buffer.clear()
        return max(0, self._limit - self.cache.lent) // 2

    @contextmanager
    def reserve(self, wanted: int) -> Iterator[int]:
        """Reserve memory for a disk read during the `with` block; yield the bytes reserved."""
        granted = max(_READ_BYTES_MIN, min(wanted, self.share()))
        self.cache.lend(granted)
        try:
            yield granted
        finally:
            self.cache.lend(-granted)

    def resized(self, buffer: PageBuffer, nbytes: int) -> None:
        """Record that a read-ahead buffer grew by `nbytes` bytes, or shrank if negative."""
        self.cache.lend(nbytes)
        if nbytes > 0 or not buffer.pages:
            self._filled_s.pop(buffer, None)
        if nbytes > 0:
            self.share()
            self._filled_s[buffer] = trio.current_time()


class BufferedPage:
    """A batch of events read ahead of delivery, searchable by delivery position or by offset."""

    __slots__ = ("_order", "due", "keys", "nbytes", "page")

    def __init__(self, page: Page, due: Due, keys: Int64s) -> None:
        self.page = page
        self.due = due
        self.keys = keys
        self.nbytes = len(page.batch.blob) + _EVENT_OVERHEAD * len(keys)
        self._order: Int64s | None = None

    def rows(self, keys: Int64s) -> Int64s:
        """Return the index in this batch of the event with each given lookup key.

        A key that is not in the batch gets a negative index. Adjacent missing keys get consecutive
        indices, so callers can treat them as one range.
        """
        if self._order is None:
            self._order = self.keys.argsort(kind="stable")
        rows = self._order.take(self.keys.searchsorted(keys, sorter=self._order), mode="clip")
        held = self.keys[rows]
        if held.tobytes() == keys.tobytes():
            return rows
        return np.where(held == keys, rows, np.arange(-len(keys) - 1, -1))


class PageBuffer:
    """A queue of read-ahead event batches. It may be emptied when another buffer needs memory."""

    __slots__ = ("_resources", "pages")

    def __init__(self, resources: ReadResources) -> None:
        self._resources = resources
        #: Not a deque, which is ten times larger when empty: each open cursor has two buffers.
        self.pages: list[BufferedPage] = []

    def extend(self, pages: Iterable[Page], due: Due, keys: Int64s) -> int:
        """Buffer batches of events with their due times; return the number of events added."""
        start = nbytes = 0
        for page in pages:
            span = slice(start, start + page.batch.count)
            own = Due(due.due_ms[span].copy(), due.offsets[span].copy())
            self.pages.append(BufferedPage(page, own, keys[span].copy()))
            nbytes += self.pages[-1].nbytes
            start = span.stop
        self._resources.resized(self, nbytes)
        return start

    def drop_first(self) -> None:
        """Free the oldest buffered batch of events."""
        self._resources.resized(self, -self.pages.pop(0).nbytes)

    def clear(self) -> None:
        """Free all buffered batches of events."""
        while self.pages:
            self.drop_first()
