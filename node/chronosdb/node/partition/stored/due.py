"""A batch of event offsets and their due times, stored as two parallel arrays."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

Int64s = NDArray[np.int64]
#: Up to this many events, a loop in Python is faster than numpy's fixed cost per call.
FEW: Final = 8


def earliest_ms(due_ms: memoryview) -> int:
    """Return the lowest time in a batch's column of due times."""
    if len(due_ms) <= FEW:
        return min(due_ms)
    times = np.frombuffer(due_ms, np.int64)
    return times.item(times.argmin())  # `min` has four times the fixed cost.


class Due(Struct, frozen=True, gc=False):
    """A batch of timers, as two parallel arrays: due times and event offsets."""

    #: Epoch milliseconds.
    due_ms: Int64s
    offsets: Int64s

    def __iter__(self) -> Iterator[Int64s]:
        return iter((self.due_ms, self.offsets))

    @property
    def size(self) -> int:
        """The number of (due time, event offset) pairs in this batch."""
        return len(self.offsets)

    def where(self, chosen: NDArray[np.bool_] | NDArray[np.intp]) -> Due:
        """Return the (due time, offset) pairs selected by a boolean mask or an index array."""
        return Due(self.due_ms[chosen], self.offsets[chosen])

    def ordered(self) -> Due:
        """Return the timers sorted by (due time, offset)."""
        if len(self.offsets) < 2:
            return self
        order = np.lexsort((self.offsets, self.due_ms))
        return Due(self.due_ms[order], self.offsets[order])


NOTHING: Final = Due(np.empty(0, np.int64), np.empty(0, np.int64))


def joined(dues: Sequence[Due]) -> Due:
    """Concatenate batches of timers."""
    if len(dues) == 1:
        return dues[0]
    if not dues:
        return NOTHING
    return Due(
        np.concatenate([due.due_ms for due in dues]),
        np.concatenate([due.offsets for due in dues]),
    )
