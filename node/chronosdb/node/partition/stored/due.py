"""Due: offsets and the times at which they are to fire, as two columns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

Int64s = NDArray[np.int64]


class Due(NamedTuple):
    """A batch of timers, as two parallel arrays: due times and event offsets."""

    #: Epoch milliseconds.
    due_ms: Int64s
    offsets: Int64s

    @property
    def size(self) -> int:
        """The number of timers."""
        return len(self.offsets)

    def where(self, chosen: NDArray[np.bool_] | NDArray[np.intp]) -> Due:
        """Select timers by a mask or an array of indices."""
        return Due(self.due_ms[chosen], self.offsets[chosen])

    def ordered(self) -> Due:
        """Return the timers sorted by (due time, offset)."""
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
