"""A batch of event offsets and their due times, stored as two parallel arrays."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

Int64s = NDArray[np.int64]
#: Up to this many events, a loop in Python is faster than numpy's fixed cost per call.
FEW: Final = 8
#: From this many timers on, it pays to sort both columns as one.
_MANY: Final = 256

#: Before all times, and after all of them.
BEGINNING_MS: Final = -(1 << 63)
NEVER_MS: Final = (1 << 63) - 1
#: A place in the order of timers: a due time and an offset.
Mark: TypeAlias = tuple[int, int]
BEGINNING: Final[Mark] = (BEGINNING_MS, 0)
NEVER: Final[Mark] = (NEVER_MS, 0)


def after(mark: Mark) -> Mark:
    """Return the place that directly follows `mark`."""
    return mark[0], mark[1] + 1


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

    def where(self, chosen: NDArray[np.bool_] | NDArray[np.intp] | slice) -> Due:
        """Return the (due time, offset) pairs selected by a mask, an index array or a slice."""
        return Due(self.due_ms[chosen], self.offsets[chosen])

    def ordered(self) -> Due:
        """Return the timers sorted by (due time, offset)."""
        if len(self.offsets) < 2:
            return self
        if len(self.offsets) >= _MANY:
            first_ms = int(self.due_ms.min())
            lowest = int(self.offsets.min())
            bits = (int(self.offsets.max()) - lowest).bit_length()
            if (int(self.due_ms.max()) - first_ms + 1) << bits <= NEVER_MS:
                both = (self.due_ms - first_ms) << bits | (self.offsets - lowest)
                both.sort()  # Ten times as fast as `lexsort`.
                return Due((both >> bits) + first_ms, (both & (1 << bits) - 1) + lowest)
        order = np.lexsort((self.offsets, self.due_ms))
        return Due(self.due_ms[order], self.offsets[order])

    def distinct(self) -> Due:
        """Return the timers in order, each of them once."""
        if len(self.offsets) < 2:
            return self
        due_ms, offsets = due = self.ordered()
        repeats = (offsets[1:] == offsets[:-1]) & (due_ms[1:] == due_ms[:-1])
        return due.where(~np.append(False, repeats)) if repeats.any() else due

    def mark(self, index: int) -> Mark:
        """Return the place of one timer."""
        return self.due_ms.item(index), self.offsets.item(index)

    def between(self, start: Mark, stop: Mark) -> Due:
        """Return the timers in [start, stop). They must be in order."""
        return self.where(slice(self._rank(start), self._rank(stop)))

    def before(self, stop: Mark) -> Due:
        """Return the timers before `stop`. They must be in order."""
        return self.where(slice(self._rank(stop)))

    def _rank(self, mark: Mark) -> int:
        # numpy's search would release the GIL, which a busy thread does not give back at once.
        due_ms = self.due_ms.data
        first = bisect_left(due_ms, mark[0])
        return bisect_left(self.offsets.data, mark[1], first, bisect_right(due_ms, mark[0], first))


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
