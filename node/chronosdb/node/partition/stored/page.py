"""Pages: events that were read from anywhere in the log, as one batch in the order requested."""

from bisect import bisect_right
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.wire import BatchBuilder, EventBatch

#: Bytes of a batch's count, and of each event's fixed columns.
COUNT_BYTES: Final = 4
ROW_BYTES: Final = 20


class Page(NamedTuple):
    """A batch of events read from the log. Its due times do not reflect later rescheduling."""

    batch: EventBatch
    published_ms: Int64s

    def published_column(self, start: int, stop: int) -> bytes:
        """Return the publish times of the events in `[start, stop)` as packed 64-bit integers."""
        return self.published_ms[start:stop].tobytes()

    def published_at(self, i: int) -> int:
        """Return the publish time of event `i`."""
        return int(self.published_ms[i])

    def part(self, start: int, stop: int) -> Page:
        """Return events `start` … `stop` - 1."""
        if (start, stop) == (0, self.batch.count):
            return self
        builder = BatchBuilder()
        builder.add(self.batch, start, stop)
        return Page(EventBatch(builder.build()), self.published_ms[start:stop])

    def select(self, rows: list[int]) -> Page:
        """Return the events with these indices."""
        return Page(self.batch.select(rows), self.published_ms[rows])

    def with_key(self, key: bytes) -> list[int]:
        """Return the indices of the events that have `key`."""
        candidates = np.flatnonzero(np.frombuffer(self.batch.key_len, np.uint16) == len(key))
        return [i for i in candidates.tolist() if self.batch.key(i) == key]


def size_of(batch: EventBatch, start: int, stop: int) -> int:
    """Return the encoded size in bytes of a batch's events `start` … `stop` - 1."""
    ids = batch.id_ends
    bodies = batch.body_ends
    return ROW_BYTES * (stop - start) + ids[stop] - ids[start] + bodies[stop] - bodies[start]


def fitting(batch: EventBatch, start: int, stop: int, nbytes: int) -> int:
    """Return the index at which to cut a range of events so that it fits in `nbytes` bytes.

    The first event is always included, even if it is too large.
    """
    if len(batch.blob) <= nbytes:
        return stop
    fits = bisect_right(range(start + 1, stop + 1), nbytes, key=partial(size_of, batch, start))
    return start + max(1, fits)


def streaks(numbers: list[int]) -> list[tuple[int, int]]:
    """Split a non-empty list into index ranges in which each number is the previous one plus 1."""
    first = numbers[0]
    count = len(numbers)
    if numbers[-1] - first == count - 1 and numbers == list(range(first, first + count)):
        return [(0, count)]
    breaks = [i for i in range(1, count) if numbers[i] != numbers[i - 1] + 1]
    return list(pairwise([0, *breaks, count]))
